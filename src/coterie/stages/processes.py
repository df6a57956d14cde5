"""Runs replicas and stages as local processes, and restarts them when they exit."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import ExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import IO, Any

from coterie.errors import EXIT_REFUSED, JobError
from coterie.machine.compute.devices import gpu_environment, visible_gpus
from coterie.machine.limits.resources import granted_cores
from coterie.machine.processes.child_process import (
    ProcessHandle,
    RestartCounter,
    describe_exit,
    start_process,
)
from coterie.machine.processes.parent_process import die_with_parent
from coterie.machine.processes.python_command import module_command
from coterie.machine.processes.standby import Standby
from coterie.transport.control.keys import JoinKey

MAX_PAUSE_S = 30.0  # the longest delay before a restart
EXIT_POLL_S = 0.05
AGENT_COMMAND = module_command("coterie.launch.processes.stage_agent")
STAGE_MODULES = (
    "coterie.stages.measure",
    "coterie.stages.training.stage",
    "transformers.modeling_utils",
    "transformers.models.auto.modeling_auto",
    "peft",  # comes last, because it may be missing
)
STANDBYS: list[Standby] = []  # that wait to become the agents of this process's next pool


@dataclass(frozen=True)
class ReplicaCommand:
    """The arguments, standard input and environment with which a replica starts."""

    arguments: Sequence[str]
    standard_input: bytes
    environment: Mapping[str, str]
    log: Path | None = None  # receives its output in place of this process's terminal


@dataclass(frozen=True)
class AgentStart:
    """What an agent needs to work for a pool. A local agent reads it from standard input."""

    offer: Mapping[str, Any]
    key: JoinKey
    root: Path  # the folder of the user's code
    fetch_endpoint: str
    forwarder: str = ""  # the pool's public port, which only joined agents use
    duty: float = 1.0
    device: str = ""

    def for_child(self) -> bytes:
        """Return the standard input of a process that calls `read_parent`."""
        values = {**vars(self), "key": self.key.text(), "root": str(self.root)}
        return json.dumps([os.getpid(), values]).encode()


def read_parent() -> AgentStart:
    """Read this agent's settings from standard input.

    From then on, this process exits together with its parent, and ignores SIGINT and SIGTERM.
    """
    for number in (signal.SIGINT, signal.SIGTERM):
        # The parent needs this agent to finish its requests, or to save a checkpoint.
        signal.signal(number, signal.SIG_IGN)
    pid, values = json.load(sys.stdin)
    die_with_parent(pid)
    values.update(key=JoinKey.parse(values["key"]), root=Path(values["root"]))
    return AgentStart(**values)


def local_environments(num: int, device: str = "") -> list[dict[str, str]]:
    """Give each process an equal share of the CPU cores, and a GPU unless `device` names one."""
    gpus = () if ":" in device else visible_gpus()
    threads = {"OMP_NUM_THREADS": str(max(1, int(granted_cores()) // max(1, num)))}
    return [threads | (gpu_environment([gpus[n % len(gpus)]]) if gpus else {}) for n in range(num)]


def share_machine(
    commands: Mapping[str, ReplicaCommand], device: str = ""
) -> dict[str, ReplicaCommand]:
    """Add `local_environments` to the commands, whose own variables take precedence."""
    shares = zip(commands.items(), local_environments(len(commands), device), strict=True)
    return {
        name: replace(command, environment={**share, **command.environment})
        for (name, command), share in shares
    }


@dataclass(frozen=True)
class ReplicaProcesses:
    """Keeps one process running for each command.

    `report` is called with a replica's name and the reason for its exit. A process that keeps
    exiting is restarted indefinitely if `has_served()` is true, and is otherwise given up.
    """

    commands: Mapping[str, ReplicaCommand]
    report: Callable[[str, str], object]
    has_served: Callable[[], bool]

    @asynccontextmanager
    async def running(self) -> AsyncIterator[asyncio.Future[list[None]]]:
        """Run the processes. The future raises `JobError` if one cannot start."""
        begun = {name: _begin_standby(command) for name, command in self.commands.items()}
        while STANDBYS:
            STANDBYS.pop().close()
        tasks = [asyncio.create_task(self._keep(name, begun[name])) for name in self.commands]
        all_tasks = asyncio.gather(*tasks)
        try:
            yield all_tasks
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(all_tasks, *tasks, return_exceptions=True)

    async def _keep(self, name: str, standby: Standby | None) -> None:
        command = self.commands[name]
        starts = RestartCounter(time.monotonic())
        while True:
            exit_code = await (_watch(standby) if standby else _run(command))
            standby = None
            can_restart = starts.record_exit(time.monotonic()) and exit_code != EXIT_REFUSED
            if not can_restart and not self.has_served():
                raise JobError(
                    f"{name} {describe_exit(exit_code)} before it could open the model. See "
                    f"{command.log or 'its output above'} for the reason."
                )
            pause_s = restart_pause_s(starts.num_starts)
            again = f"in {pause_s:g} s" if pause_s else "now"
            self.report(name, f"{describe_exit(exit_code)}; restarting it {again}")
            await asyncio.sleep(pause_s)
            starts.record_start(time.monotonic())


def restart_pause_s(num_starts: int) -> float:
    """Return the delay before a restart, given the number of quick exits in a row.

    >>> [restart_pause_s(num) for num in (1, 2, 3, 4, 99)]
    [0.0, 1.0, 2.0, 4.0, 30.0]
    """
    return 0.0 if num_starts == 1 else min(2.0 ** min(num_starts - 2, 10), MAX_PAUSE_S)


def _begin_standby(command: ReplicaCommand) -> Standby | None:
    """Give a command to a process that was started for it in advance, if there is one."""
    *program, name = command.arguments
    for each in STANDBYS:
        if command.log and (each.command, each.variables) == (program, command.environment):
            STANDBYS.remove(each)
            with command.log.open("ab") as log:
                return each if each.begin([name], [log.fileno()], command.standard_input) else None
    return None


async def _watch(standby: Standby) -> int:
    """Wait for the exit code of a process that has begun, and kill it if this task is cancelled."""
    try:
        return await _exit_code(standby.process)
    finally:
        standby.close()


async def _run(command: ReplicaCommand) -> int:
    """Run a replica until it exits, and kill it if this task is cancelled."""
    with ExitStack() as stack:
        log = stack.enter_context(command.log.open("ab")) if command.log else None
        process = start_process(
            command.arguments,
            is_detached=True,
            stdin=subprocess.PIPE,
            stdout=log,
            stderr=log,
            env={**os.environ, **command.environment},
        )
    assert process.stdin is not None
    try:
        await asyncio.to_thread(_send_input, process.stdin, command.standard_input)
        return await _exit_code(process)
    finally:
        process.kill()
        await _exit_code(process)


def _send_input(pipe: IO[bytes], data: bytes) -> None:
    with suppress(OSError), pipe:  # The process may have ended already.
        pipe.write(data)


async def _exit_code(process: ProcessHandle) -> int:
    # On Windows, the event loop that can watch ZeroMQ's sockets cannot watch processes.
    while (exit_code := process.poll()) is None:
        await asyncio.sleep(EXIT_POLL_S)
    return exit_code
