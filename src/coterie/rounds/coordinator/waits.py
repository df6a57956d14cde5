"""Describes what a run is waiting for, and reports long waits."""

from __future__ import annotations

import math
from collections.abc import Callable, Generator, Iterable
from dataclasses import dataclass

from coterie.planner.listing import format_names
from coterie.rounds.coordinator.state.base_run import Outbox
from coterie.rounds.coordinator.state.membership import AgentRegistry
from coterie.runs.log import events

REPORT_AFTER_S = 10.0
REPORT_SILENCE_AFTER_S = 5.0  # of an awaited agent, however long the wait is expected to take


@dataclass(frozen=True)
class Wait:
    """A condition that a stage of the run waits for."""

    condition: Callable[[], bool]
    reason: str  # completes "waiting for"
    missing: Callable[[], Iterable[str]] = tuple  # the agents that are awaited
    expected_s: float = 0.0  # the normal duration, which is not reported
    timeout_s: float = math.inf  # the wait ends after this much silence
    is_group_work: bool = False  # whether some member must be computing or sending meanwhile
    get_note: Callable[[], str] = str  # returns what `missing` cannot name

    def describe(self) -> str:
        """Describe what the run is waiting for, and from which agents.

        >>> Wait(lambda: False, "agents to measure their links", lambda: {"b", "a"}).describe()
        'waiting for agents to measure their links: a, b'
        """
        names = sorted(self.missing())
        text = f"waiting for {self.reason}" + (f": {format_names(names)}" if names else "")
        return f"{text} ({note})" if (note := self.get_note()) else text


Steps = Generator[Wait]


class WaitMonitor:
    """Tracks the current wait, and logs it if it takes long.

    Timeouts measure silence. An agent that is computing or sending heartbeats is only slow.

    >>> monitor = WaitMonitor(AgentRegistry(), outbox := Outbox())
    >>> monitor.begin(Wait(lambda: False, "a server", timeout_s=60.0), now_s=0.0)
    >>> monitor.report(now_s=11.0)
    >>> outbox.events
    [('waiting', {'members': [], 'over': False, 'seconds': 11.0, 'text': 'waiting for a server'})]
    >>> monitor.is_over(now_s=60.0), monitor.is_over(now_s=61.0)
    (False, True)
    """

    def __init__(self, agents: AgentRegistry, outbox: Outbox) -> None:
        self._agents = agents
        self._outbox = outbox
        self._wait = Wait(lambda: True, "the start")
        self._began_s = self._progress_s = self._step_s = 0.0
        self._is_reported = False

    def begin(self, wait: Wait, now_s: float) -> None:
        """End the current wait and start another one."""
        self.end(now_s)
        self._wait = wait
        self._began_s = now_s

    def end(self, now_s: float) -> None:
        """Log the end of the current wait if its start was logged."""
        if self._is_reported:
            self._is_reported = False
            seconds = now_s - self._began_s
            text = f"waited {seconds:.0f} s for {self._wait.reason}"
            self._outbox.log(events.Waiting(text=text, members=[], seconds=seconds, over=True))

    def record_progress(self, now_s: float) -> None:
        """Record a step. A wait for many steps is reported only if they stop."""
        self._step_s = now_s - max(self._began_s, self._progress_s)
        self._progress_s = now_s
        if self._wait.is_group_work and not self._silent_names(now_s):
            self.end(now_s)

    def awaited(self) -> list[str]:
        """Return the agents that the run is waiting for."""
        return sorted(self._wait.missing())

    def group_work_s(self, now_s: float) -> float:
        """Return how long the run has waited for its group's work, beyond the expected time."""
        wait = self._wait
        return now_s - self._began_s - wait.expected_s if wait.is_group_work else 0.0

    def is_over(self, now_s: float) -> bool:
        """Return whether the condition holds, or all awaited agents have been silent too long."""
        if self._wait.condition():
            return True
        if now_s <= self._began_s + self._wait.timeout_s:
            return False
        return now_s > self._agents.last_sign_s(*self._wait.missing()) + self._wait.timeout_s

    def report(self, now_s: float) -> None:
        """Log the current wait once it takes 10 s longer than expected, or an agent is silent."""
        seconds = now_s - self._began_s
        if self._is_reported or seconds <= REPORT_SILENCE_AFTER_S:
            return
        silent = self._silent_names(now_s)
        stalled_s = now_s - max(self._began_s, self._progress_s)
        usual_s = max(self._wait.expected_s, 2 * self._step_s * self._wait.is_group_work)
        if not silent and stalled_s <= REPORT_AFTER_S + usual_s:
            return
        self._is_reported = True
        note = f" (no response from {format_names(silent)})" if silent else ""
        self._outbox.log(
            events.Waiting(
                text=self._wait.describe() + note,
                members=sorted(self._wait.missing()),
                seconds=seconds,
                over=False,
            )
        )

    def _silent_names(self, now_s: float) -> list[str]:
        return sorted(name for name in self._wait.missing() if self._is_silent(name, now_s))

    def _is_silent(self, name: str, now_s: float) -> bool:
        is_connected = self._agents.find(name) is not None
        return is_connected and now_s > self._agents.last_sign_s(name) + REPORT_SILENCE_AFTER_S
