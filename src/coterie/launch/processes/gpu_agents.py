"""Joins a run with agents in child processes, such as one for each of this machine's GPUs."""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path

from coterie.cluster.transport.connection.locator import addresses_environment
from coterie.cluster.transport.control.admission import MAX_NAME_LENGTH
from coterie.cluster.transport.control.keys import JoinKey
from coterie.machine.compute.devices import gpu_environment
from coterie.machine.processes.child_process import (
    RELAUNCH_KEY_VARIABLE,
    shell_exit_code,
    start_process,
)
from coterie.machine.processes.python_command import module_command

JOIN_COMMAND = module_command("coterie.cli", "join")


def agent_names(name: str, num_gpus: int) -> list[str]:
    """Name the agents. The first keeps the machine's name, to which `backup_on` may refer.

    >>> agent_names("box", 3)
    ['box', 'box-gpu1', 'box-gpu2']
    """
    suffixes = (f"-gpu{number}" for number in range(1, num_gpus))
    return [name, *(name[: MAX_NAME_LENGTH - len(suffix)] + suffix for suffix in suffixes)]


def gpu_variables(name: str, gpus: Sequence[str]) -> dict[str, Mapping[str, str]]:
    """Return the variables that give each agent its GPU, by the agent's name."""
    names = agent_names(name, len(gpus))
    return {each: gpu_environment([gpu]) for each, gpu in zip(names, gpus, strict=True)}


def join_in_children(
    arguments: Sequence[str],
    key: Path | JoinKey,
    variables: Mapping[str, Mapping[str, str]],
    folder: Path | None = None,
) -> int:
    """Run `coterie join` for each name in `variables`, and return the first failure's code."""
    environment = {**os.environ, **addresses_environment()}
    if isinstance(key, Path):
        arguments = [*arguments, f"--key={key}"]
    else:
        environment[RELAUNCH_KEY_VARIABLE] = key.text()
    agents: list[subprocess.Popen[bytes]] = []
    received: list[int] = []

    def stop(number: int, frame: object) -> None:
        received.append(number)
        for agent in agents:
            agent.terminate()  # This lets an agent leave in order.

    earlier = {number: signal.signal(number, stop) for number in (signal.SIGINT, signal.SIGTERM)}
    try:
        for name, own in variables.items():
            agents.append(_start([*arguments, f"--name={name}"], {**environment, **own}, folder))
        if received:  # The signal has come before all agents were started.
            stop(received[0], None)
        codes = [agent.wait() for agent in agents]
    finally:
        for number, handler in earlier.items():
            signal.signal(number, handler)
    return next((shell_exit_code(code) for code in codes if code), 0)


def _start(
    arguments: Sequence[str], environment: Mapping[str, str], folder: Path | None
) -> subprocess.Popen[bytes]:
    command = [*JOIN_COMMAND, *arguments]
    return start_process(
        command, stops_with_parent=True, cwd=folder, env=environment, stdin=subprocess.DEVNULL
    )
