"""Tracks how each agent spends its time: computing, synchronising, or waiting for others."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from statistics import median_high

MAX_INTERVALS = 96  # This must be even.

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
