"""Replicas of a model as processes of this machine, which are started again when they end."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass

from coterie.errors import EXIT_REFUSED, JobError
from coterie.machine.child_process import RestartCounter, describe_exit
from coterie.machine.resources import VISIBLE_GPUS_VARIABLE, granted_cores, visible_gpus
from coterie.transport.control.keys import JoinKey

MAX_PAUSE_S = 30.0  # before a replica that keeps ending is started again


@dataclass(frozen=True)
class ReplicaCommand:
    """How a replica is started: its command, the secret that it reads, and its environment."""

    arguments: Sequence[str]
    standard_input: bytes
    environment: Mapping[str, str]


def parent_line(address: str, key: JoinKey) -> bytes:
    """Return the line that a child process reads from standard input with `read_parent`."""
    return f"{os.getpid()} {address} {key.text()}\n".encode()


def share_machine(
    commands: Mapping[str, Sequence[str]], standard_input: bytes
) -> dict[str, ReplicaCommand]:
    """Processes that share this machine: each gets its part of the cores, and a GPU if any."""
    gpus, num_threads = visible_gpus(), max(1, int(granted_cores()) // len(commands))
    shared = {}
    for index, (name, arguments) in enumerate(commands.items()):
        environment = {"OMP_NUM_THREADS": str(num_threads)}
        if gpus:
            environment[VISIBLE_GPUS_VARIABLE] = gpus[index % len(gpus)]
        shared[name] = ReplicaCommand(arguments, standard_input, environment)
    return shared


@dataclass(frozen=True)
class ReplicaProcesses:
    """Keeps a process for each command; `report` gets a replica's name and what happened to it.

    `has_served` tells whether all was well once: a process that keeps ending is then started again
    and again, and otherwise given up.
    """

    commands: Mapping[str, ReplicaCommand]
    report: Callable[[str, str], object]
    has_served: Callable[[], bool]

    @asynccontextmanager
    async def running(self) -> AsyncIterator[asyncio.Future[list[None]]]:
        """Keep them running; the future raises JobError if one says that it never can."""
        tasks = [asyncio.create_task(self._keep(*each)) for each in self.commands.items()]
        all_tasks = asyncio.gather(*tasks)
        try:
            yield all_tasks
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(all_tasks, *tasks, return_exceptions=True)

    async def _keep(self, name: str, command: ReplicaCommand) -> None:
        starts = RestartCounter(time.monotonic())
        while True:
            exit_code = await _run(command)
            can_restart = starts.record_exit(time.monotonic()) and exit_code != EXIT_REFUSED
            if not can_restart and not self.has_served():
                raise JobError(
                    f"expected {name} to open the model, found that it {describe_exit(exit_code)}; "
                    "it has said why"
                )
            pause_s = restart_pause_s(starts.num_starts)
            again = f"in {pause_s:g} s" if pause_s else "now"
            self.report(name, f"{describe_exit(exit_code)}; it is started again {again}")
            await asyncio.sleep(pause_s)
            starts.record_start(time.monotonic())


def restart_pause_s(num_starts: int) -> float:
    """How long to wait after a replica has ended, by its number of quick ends in a row.

    >>> [restart_pause_s(num) for num in (1, 2, 3, 4, 99)]
    [0.0, 1.0, 2.0, 4.0, 30.0]
    """
    return 0.0 if num_starts == 1 else min(2.0 ** min(num_starts - 2, 10), MAX_PAUSE_S)


async def _run(command: ReplicaCommand) -> int:
    """Run a replica until it ends, or kill it when this is cancelled."""
    process = await asyncio.create_subprocess_exec(
        *command.arguments,
        stdin=asyncio.subprocess.PIPE,
        env={**os.environ, **command.environment},
        start_new_session=True,  # signals to this process's group are not for it
    )
    assert process.stdin is not None
    try:
        with suppress(OSError):  # it has ended already
            process.stdin.write(command.standard_input)
            await process.stdin.drain()
            process.stdin.close()
        return await process.wait()
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await process.wait()
