"""What a run waits for before it continues, and which agents it waits for."""

from __future__ import annotations

import math
from collections.abc import Callable, Generator, Iterable
from dataclasses import dataclass

from coterie.coordinator.state.membership import AgentRegistry
from coterie.coordinator.state.outbox import Outbox
from coterie.planner.listing import format_names
from coterie.runs import events

REPORT_AFTER_S = 10.0


@dataclass(frozen=True)
class Wait:
    """A condition that part of the lifecycle waits for."""

    condition: Callable[[], bool]
    reason: str  # completes "waiting for"
    missing: Callable[[], Iterable[str]] = tuple  # the agents that are awaited
    expected_s: float = 0.0  # how long it may take without being worth a report
    timeout_s: float = math.inf  # of silence: then the lifecycle continues all the same

    def describe(self) -> str:
        """What is awaited, and from which agents.

        >>> Wait(lambda: False, "members to measure their links", lambda: {"b", "a"}).describe()
        'waiting for members to measure their links: a, b'
        """
        names = sorted(self.missing())
        return f"waiting for {self.reason}" + (f": {format_names(names)}" if names else "")


Steps = Generator[Wait, None, None]


class WaitMonitor:
    """The wait in progress: whether it is over, and a report once it takes long.

    Time-outs count silence: while an awaited agent computes or sends heartbeats, it is only slow.

    >>> monitor = WaitMonitor(AgentRegistry(), outbox := Outbox())
    >>> monitor.begin(Wait(lambda: False, "a server", timeout_s=60.0), now_s=0.0)
    >>> monitor.report(now_s=11.0)
    >>> outbox.events
    [('waiting', {'text': 'waiting for a server', 'members': [], 'seconds': 11.0, 'over': False})]
    >>> monitor.is_over(now_s=60.0), monitor.is_over(now_s=61.0)
    (False, True)
    """

    def __init__(self, agents: AgentRegistry, outbox: Outbox) -> None:
        self._agents, self._outbox = agents, outbox
        self._wait = Wait(lambda: True, "the start")
        self._began_s = 0.0
        self._is_reported = False

    def begin(self, wait: Wait, now_s: float) -> None:
        """Wait for something else from now on."""
        self.end(now_s)
        self._wait, self._began_s = wait, now_s

    def end(self, now_s: float) -> None:
        """Report that the run continues, if its wait was reported."""
        if self._is_reported:
            self._is_reported = False
            seconds = now_s - self._began_s
            text = f"waited {seconds:.0f} s for {self._wait.reason}"
            self._outbox.log(events.Waiting(text=text, members=[], seconds=seconds, over=True))

    def is_over(self, now_s: float) -> bool:
        """Whether the condition holds, or all awaited agents have been silent for too long."""
        if self._wait.condition():
            return True
        if now_s <= self._began_s + self._wait.timeout_s:
            return False
        return now_s > self._agents.last_sign_s(*self._wait.missing()) + self._wait.timeout_s

    def report(self, now_s: float) -> None:
        """Log what is awaited, once that takes 10 s longer than expected."""
        seconds = now_s - self._began_s
        if self._is_reported or seconds <= REPORT_AFTER_S + self._wait.expected_s:
            return
        self._is_reported = True
        self._outbox.log(
            events.Waiting(
                text=self._wait.describe(),
                members=sorted(self._wait.missing()),
                seconds=seconds,
                over=False,
            )
        )
