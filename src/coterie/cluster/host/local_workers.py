"""Keeps one process running on this machine for each worker of a run or a server."""

from __future__ import annotations

import math
import time
from abc import abstractmethod
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import ClassVar

from coterie.cluster.host.supervisor import HostAddress, WorkerExit, WorkerSupervisor
from coterie.config.job import Job
from coterie.errors import EXIT_FAILED
from coterie.machine.limits.throttle import (
    Throttle,
    core_quotas,
    make_throttles,
    remove_orphan_groups,
)
from coterie.machine.processes.child_process import (
    EXIT_RELAUNCH,
    MAX_RESTARTS,
    ProcessHandle,
    RestartCounter,
    describe_exit,
    kill_with_descendants,
    last_log_line,
)
from coterie.runs.log.process_logs import LOG_SUFFIX

FIRST_PAUSE_S = 5.0  # before a worker is restarted that has used up its prompt restarts


def local_agent_names(job: Job) -> list[str]:
    """Return the names of the agents that are started on this machine."""
    num_agents = job.agents.local
    assert isinstance(num_agents, int)
    return [f"agent-{i}" for i in range(num_agents)]


def back_off_s(num_starts: int, longest_s: float) -> float:
    """Return the pause before a restart, given the number of quick exits in a row.

    A worker is never given up, because the cause of its exits may pass.

    >>> [back_off_s(num, longest_s=30.0) for num in (1, 3, 4, 5, 6, 9999)]
    [0.0, 0.0, 5.0, 10.0, 20.0, 30.0]
    """
    if num_starts <= MAX_RESTARTS:
        return 0.0
    num_doublings = min(num_starts - MAX_RESTARTS - 1, 10)
    return min(FIRST_PAUSE_S * 2.0**num_doublings, longest_s)


@dataclass
class WorkerProcess:
    """One worker's process and its restart state."""

    popen: ProcessHandle
    starts: RestartCounter = field(default_factory=lambda: RestartCounter(time.monotonic()))
    restart_at_s: float | None = None  # after it has ended; infinite if it is not restarted


@dataclass(kw_only=True)
class LocalWorkers(WorkerSupervisor):
    """Throttles, watches, restarts and ends local workers. A subclass says how one is started."""

    FINAL_EXIT_CODES: ClassVar[tuple[int, ...]] = ()  # after which a worker is not restarted
    LONGEST_PAUSE_S: ClassVar[float] = 30.0

    names: Sequence[str]
    speeds: Sequence[float] | None = None  # relative ones, to which the workers are throttled
    log_folder: Path | None = None  # Without it, the workers print to this terminal.
    processes: dict[str, WorkerProcess] = field(default_factory=dict)
    throttles: dict[str, Throttle] = field(default_factory=dict)
    address: HostAddress = field(init=False)

    @abstractmethod
    def _start_process(self, name: str) -> ProcessHandle:
        """Start a worker without waiting for it."""

    def _restart_process(self, name: str) -> ProcessHandle:
        return self._start_process(name)

    def start(self, address: HostAddress) -> None:
        self._prepare(address)
        for name in self.names:
            self.processes[name] = WorkerProcess(self._start_process(name))

    def _prepare(self, address: HostAddress) -> None:
        self.address = address
        quotas = dict(zip(self.names, core_quotas(self.speeds or ()), strict=False))
        self.throttles = {name: each for name, each in make_throttles(quotas).items() if each}

    def _duty_fraction(self, name: str) -> float:
        """Return the fraction of its time in which a worker computes if it throttles itself."""
        if name in self.throttles:
            return self.throttles[name].duty.fraction
        return 1.0

    def _log_path(self, name: str) -> Path | None:
        if self.log_folder is None:
            return None
        return self.log_folder / f"{name}{LOG_SUFFIX}"

    def apply_throttle(self, name: str) -> None:
        """Throttle a worker. This is called after it has imported its modules."""
        if name in self.throttles and name in self.processes:
            self.throttles[name].apply(self.processes[name].popen.pid)

    def running_workers(self) -> set[str]:
        return {name for name, process in self.processes.items() if process.popen.poll() is None}

    def kill(self, name: str) -> None:
        if name in self.processes:
            self.processes[name].popen.kill()

    def reap(self, now_s: float, restart_after_s: float) -> Iterator[WorkerExit]:
        for name, process in self.processes.items():
            if process.restart_at_s is None:
                exit_code = process.popen.poll()
                if exit_code == EXIT_RELAUNCH:  # It has asked for this, so it has not failed.
                    process.popen = self._start_process(name)
                elif exit_code is not None:
                    yield self._schedule_restart(name, exit_code, now_s, restart_after_s)
            elif now_s >= process.restart_at_s:
                yield from self._restart(name, now_s)

    def _restart(self, name: str, now_s: float) -> Iterator[WorkerExit]:
        """Start a worker again, or yield the failure to do so as another exit."""
        process = self.processes[name]
        process.starts.record_start(now_s)
        try:
            process.popen = self._restart_process(name)
        except OSError as error:  # A lack of memory or disk space must not end the other workers.
            ended = self._schedule_restart(name, EXIT_FAILED, now_s, FIRST_PAUSE_S)
            yield ended._replace(reason=f"could not be restarted: {error}", has_started=False)
            return
        process.restart_at_s = None

    def _schedule_restart(
        self, name: str, exit_code: int, now_s: float, restart_after_s: float
    ) -> WorkerExit:
        process = self.processes[name]
        process.starts.record_exit(now_s)
        num_starts = process.starts.num_starts
        pause_s = max(restart_after_s, back_off_s(num_starts, self.LONGEST_PAUSE_S))
        if exit_code in self.FINAL_EXIT_CODES:
            pause_s = math.inf
        process.restart_at_s = now_s + pause_s

        reason = describe_exit(exit_code)
        log = self._log_path(name)
        # The last line of a process that was killed has nothing to do with its end.
        if log is not None and exit_code > 0 and (last_line := last_log_line(log)):
            reason = f"{reason}: {last_line}"
        where = str(log) if log else "its output above"
        return WorkerExit(name, reason, num_starts, where, exit_code, pause_s)

    def close(self) -> None:
        """End all workers, and remove their control groups."""
        while self.processes:
            _, process = self.processes.popitem()
            kill_with_descendants(process.popen)
        while self.throttles:
            _, throttle = self.throttles.popitem()
            throttle.close()
        remove_orphan_groups()  # An earlier host's groups may have been in use until now.
