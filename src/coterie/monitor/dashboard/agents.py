"""Tracks each agent's state, speed, memory and use of time, and detects stragglers."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from statistics import median_high
from typing import Any

from coterie.monitor.screen_state import GONE_STATES, PRESENT_STATES

ABSENT_STATES = GONE_STATES | {"suspected", "set aside"}
HALF_LIFE_S = 2.0  # The half-life of a report's weight in the recent figures.
MAX_ABSENCES = 100  # The newest ones are kept for each agent.
STRAGGLER_DELAY = 0.25  # An agent straggles if it delays the others for this part of the time.
MAX_INTERVALS = 96  # This must be even.


@dataclass(slots=True)
class AgentRecord:
    """An agent's state, with the total and the recent sums of its work reports."""

    state: str = "ready"
    reason: str = ""
    share: float | None = None  # Its batch size, or None before a decision.
    memory_bytes: float | None = None
    available_bytes: float | None = None
    num_lost: int = 0
    absences: list[tuple[float, float | None]] = field(default_factory=list)  # start, end
    num_samples: float = 0.0
    compute_s: float = 0.0
    exchange_s: float = 0.0
    recent_samples: float = 0.0
    recent_compute_s: float = 0.0
    recent_exchange_s: float = 0.0

    def add_work(self, num_samples: float, compute_s: float, exchange_s: float) -> None:
        """Add a work report to the sums."""
        kept = 0.5 ** ((compute_s + exchange_s) / HALF_LIFE_S)
        self.num_samples += num_samples
        self.compute_s += compute_s
        self.exchange_s += exchange_s
        self.recent_samples = kept * self.recent_samples + num_samples
        self.recent_compute_s = kept * self.recent_compute_s + compute_s
        self.recent_exchange_s = kept * self.recent_exchange_s + exchange_s

    def change_state(self, state: str, reason: str, elapsed_s: float) -> None:
        """Record a new state. Being suspected and then lost counts as one failure."""
        if state in ABSENT_STATES and not self.is_absent:
            self.absences = [*self.absences, (elapsed_s, None)][-MAX_ABSENCES:]
            self.num_lost += state not in ("refused", "left")
        elif state not in ABSENT_STATES and self.is_absent:
            self.absences[-1] = self.absences[-1][0], elapsed_s
        self.state = state
        self.reason = reason
        if state in GONE_STATES or state == "ended":
            self.share = self.memory_bytes = None
            self.recent_samples = self.recent_compute_s = self.recent_exchange_s = 0.0

    @property
    def is_absent(self) -> bool:
        """Whether the agent has left, is lost, was refused, or is not responding."""
        return self.state in ABSENT_STATES

    @property
    def is_working(self) -> bool:
        """Whether the agent takes part and has reported work."""
        return not self.is_absent and self.share != 0 and self.recent_compute_s > 0

    @property
    def activity(self) -> str:
        """What the agent is doing now."""
        if self.is_working or (self.share and not self.is_absent):
            return "training"
        return "not used" if self.share == 0 and self.state in PRESENT_STATES else self.state


def agent_rows(agents: Mapping[str, AgentRecord]) -> dict[str, dict[str, Any]]:
    """Return the current figures of each agent.

    The ideal shares are proportional to compute speed, so that all agents would finish together.

    >>> fast, slow = AgentRecord(share=32), AgentRecord(share=32)
    >>> fast.add_work(32, 1.0, 2.0), slow.add_work(32, 3.0, 0.0)
    (None, None)
    >>> row = agent_rows({"fast": fast, "slow": slow})["slow"]
    >>> row["share"], row["ideal_share"], row["is_straggler"]
    (0.5, 0.25, True)
    """
    working = {name: agent for name, agent in agents.items() if agent.is_working}
    spent_s = {name: a.recent_compute_s + a.recent_exchange_s for name, a in working.items()}
    waiting = {name: a.recent_exchange_s / spent_s[name] for name, a in working.items()}
    ideal = _fractions({name: a.recent_samples / a.recent_compute_s for name, a in working.items()})
    shares = _fractions({name: a.share for name, a in agents.items() if a.share})
    delay = delays(waiting)
    return {
        name: {
            "state": agent.activity,
            "reason": agent.reason,
            "is_absent": agent.is_absent,
            "per_s": agent.recent_samples / spent_s[name] if name in working else None,
            "share": shares.get(name),
            "ideal_share": ideal.get(name),
            "is_straggler": delay.get(name, 0.0) >= STRAGGLER_DELAY,
            "memory_bytes": agent.memory_bytes,
            "available_bytes": agent.available_bytes,
            "num_lost": agent.num_lost,
        }
        for name, agent in agents.items()
    }


def _fractions(values: Mapping[str, float]) -> dict[str, float]:
    total = sum(values.values())
    return {name: value / total for name, value in values.items() if total}


Interval = dict[str, tuple[float, float]]  # Compute and exchange seconds, by agent.


def delays(waiting: Mapping[str, float]) -> dict[str, float]:
    """Return the fraction of time in which each agent still computes while the median one waits.

    >>> delays({"fast": 0.75, "usual": 0.5, "slow": 0.0})
    {'fast': 0.0, 'usual': 0.0, 'slow': 0.5}
    """
    usual = median_high(waiting.values() or [0.0])
    return {name: max(0.0, usual - part) for name, part in waiting.items()}


@dataclass
class Timeline:
    """Equal intervals since training started, whose length doubles when there are too many."""

    interval_s: float = 1.0
    intervals: list[Interval] = field(default_factory=list)

    def extend_to(self, elapsed_s: float) -> None:
        """Add intervals up to this time."""
        while elapsed_s >= MAX_INTERVALS * self.interval_s:
            pairs = zip(self.intervals[::2], [*self.intervals[1::2], {}], strict=False)
            self.intervals = [_merged(first, second) for first, second in pairs]
            self.interval_s *= 2
        while len(self.intervals) * self.interval_s <= elapsed_s:
            self.intervals.append({})

    def add(self, name: str, end_s: float, compute_s: float, exchange_s: float) -> None:
        """Spread an agent's report evenly over the intervals that it covers."""
        within_s = end_s - (len(self.intervals) - 1) * self.interval_s
        if compute_s + exchange_s <= within_s < self.interval_s:  # The usual case in a long run.
            _add(self.intervals[-1], name, compute_s, exchange_s)
            return
        self.extend_to(end_s)
        first = int(max(0.0, end_s - compute_s - exchange_s) / self.interval_s)
        covered = self.intervals[first : int(end_s / self.interval_s) + 1]
        for interval in covered:
            _add(interval, name, compute_s / len(covered), exchange_s / len(covered))

    def delays(self) -> list[dict[str, float]]:
        """Return how much each agent delayed the others in each interval."""
        return [delays(_waiting(interval)) for interval in self.intervals]

    def seconds(self) -> dict[str, dict[str, float]]:
        """Return each agent's seconds by activity.

        Agents measure an exchange together with the wait before it. The last agent to arrive waits
        for nobody, so the smallest fraction in an interval is counted as the exchange itself.

        >>> timeline = Timeline()
        >>> timeline.add("fast", 0.0, 1.0, 3.0), timeline.add("slow", 0.0, 3.0, 1.0)
        (None, None)
        >>> timeline.seconds()["fast"]
        {'computing': 1.0, 'synchronising': 1.0, 'waiting': 2.0}
        """
        totals: dict[str, dict[str, float]] = {}
        for interval in self.intervals:
            least = min(_waiting(interval).values(), default=0.0)
            for name, (compute_s, exchange_s) in interval.items():
                total = totals.setdefault(name, {"computing": 0, "synchronising": 0, "waiting": 0})
                sync_s = min(exchange_s, least * (compute_s + exchange_s))
                total["computing"] += compute_s
                total["synchronising"] += sync_s
                total["waiting"] += exchange_s - sync_s
        return totals


def _waiting(interval: Interval) -> dict[str, float]:
    return {name: times_s[1] / sum(times_s) for name, times_s in interval.items() if any(times_s)}


def _add(interval: Interval, name: str, compute_s: float, exchange_s: float) -> None:
    before = interval.get(name, (0.0, 0.0))
    interval[name] = before[0] + compute_s, before[1] + exchange_s


def _merged(first: Interval, second: Interval) -> Interval:
    merged = dict(first)
    for name, times_s in second.items():
        _add(merged, name, *times_s)
    return merged
