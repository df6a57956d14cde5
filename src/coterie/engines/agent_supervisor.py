"""The interface through which the coordinator's process starts and watches its agents."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple


class AgentExit(NamedTuple):
    """An agent that has ended, with its number of consecutive starts and its log."""

    name: str
    reason: str
    num_starts: int
    log: str

    @property
    def start_failure(self) -> str:
        """The error of a run that has not begun, or "" if the agent deserves another attempt."""
        text = f"{self.name} failed while starting: {self.reason.removesuffix('.')}."
        return f"{text} See {self.log}." if self.num_starts > 1 else ""


@dataclass(kw_only=True)
class AgentSupervisor(ABC):
    """Starts agents, reports those that end, and restarts them.

    Agents outlive the coordinator's process, so that a new coordinator can adopt them.
    """

    # The reason and the time at which each agent became unreachable.
    unreachable_agents: dict[str, tuple[str, float]] = field(default_factory=dict)
    startup_error: str = ""  # why no agent can be started anywhere
    fatal_error: str = ""  # why the results of its agents cannot be trusted

    @abstractmethod
    def start(self) -> None:
        """Start all agents."""

    @abstractmethod
    def adopt(self, pids: Mapping[str, int]) -> None:
        """Take over the agents that are already running, and start the others."""

    @abstractmethod
    def reap(self, now_s: float, restart_after_s: float) -> Iterator[AgentExit]:
        """Yield the agents that have ended since the last call, and restart those due."""

    @abstractmethod
    def kill(self, name: str) -> None:
        """Kill an agent with signal 9."""

    @abstractmethod
    def close(self) -> None:
        """End all agents."""

    @property
    def restart_after_s(self) -> float:
        """The default delay before an agent is restarted, during which the others recover."""
        return 1.0

    def adopt_namesake(self, name: str, pid: int) -> bool:
        """If process `pid` still runs the agent `name`, supervise it instead and return True."""
        return False

    def active_agents(self) -> set[str]:
        """Return the agents known to have used CPU time since the last call."""
        return set()

    def running_agents(self) -> set[str]:
        """Return the agents whose processes still run and will exit by themselves after the run."""
        return set()

    def check_results(self) -> None:  # noqa: B027
        """Bring `fatal_error` up to date, now that the agents have finished."""

    def apply_throttle(self, name: str) -> None:  # noqa: B027
        """Slow an agent down to the speed that the job asks for, if it asks for one."""

    def ensure_spares(self) -> None:  # noqa: B027
        """Keep as many spare processes ready as the job asks for."""
