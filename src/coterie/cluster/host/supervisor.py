"""The interface through which a run host starts and watches its workers."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from coterie.cluster.transport.control.keys import JoinKey


class HostAddress(NamedTuple):
    """Where the host listens, and the key of the workers that it starts itself."""

    endpoint: str
    own_key: JoinKey


class WorkerExit(NamedTuple):
    """A worker that has ended, with its number of consecutive starts and its log."""

    name: str
    reason: str
    num_starts: int
    log: str
    exit_code: int | None = None  # Ray reports only the reason.
    pause_s: float = 0.0  # until it is restarted
    has_started: bool = True  # If not, the system has refused to create its process.

    @property
    def start_failure(self) -> str:
        """The error of a run that has not begun, or "" if the worker deserves another attempt."""
        if self.num_starts == 1:
            return ""
        reason = self.reason.removesuffix(".")
        return f"{self.name} failed while starting: {reason}. See {self.log}."


@dataclass(kw_only=True)
class WorkerSupervisor(ABC):
    """Starts workers, reports those that end, and restarts them."""

    # The reason and the time at which each worker became unreachable.
    unreachable: dict[str, tuple[str, float]] = field(default_factory=dict)
    startup_error: str = ""  # why the workers cannot be started
    fatal_error: str = ""  # why their results cannot be trusted

    @abstractmethod
    def start(self, address: HostAddress) -> None:
        """Start all workers."""

    @abstractmethod
    def reap(self, now_s: float, restart_after_s: float) -> Iterator[WorkerExit]:
        """Yield the workers that have ended since the last call, and restart those due."""

    @abstractmethod
    def kill(self, name: str) -> None:
        """Kill a worker with signal 9."""

    @abstractmethod
    def close(self) -> None:
        """End all workers. Calling it again does nothing."""

    @property
    def restart_after_s(self) -> float:
        """The default delay before a worker is restarted, during which the others recover."""
        return 1.0

    def check(self, has_begun: bool) -> str:
        """Return why the work cannot go on, or "". Once it has begun, failed starts are excused."""
        if has_begun:
            self.startup_error = ""
        return self.fatal_error or self.startup_error

    def adopt(self, address: HostAddress, pids: Mapping[str, int]) -> None:
        """Take over the workers that have outlived an earlier host, and start the others."""
        self.start(address)

    def adopt_namesake(self, name: str, pid: int) -> bool:
        """If process `pid` still runs the worker `name`, supervise it instead and return True."""
        return False

    def active_workers(self) -> set[str]:
        """Return the workers known to have used CPU time since the last call."""
        return set()

    def running_workers(self) -> set[str]:
        """Return the workers that still run, and will exit by themselves after the run."""
        return set()

    def check_results(self, has_finished: Callable[[str], bool]) -> None:  # noqa: B027
        """Bring `fatal_error` up to date at the end, for the workers that have finished the run."""

    def apply_throttle(self, name: str) -> None:  # noqa: B027
        """Slow a worker down to the speed that the job asks for, if it asks for one."""

    def ensure_spares(self) -> None:  # noqa: B027
        """Keep as many spare processes ready as the job asks for."""
