"""Counts a server's requests and batches for its metrics, its event log and `coterie top`."""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

# The upper bounds of the histogram's buckets. A final bucket holds all longer latencies.
LATENCY_LIMITS_S = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
MAX_RECENT = 100_000  # latencies between two events


@dataclass
class ServingFigures:
    """Totals since the server started. Only its event loop changes them."""

    num_by_status: Counter[int] = field(default_factory=Counter)
    latency_counts: list[int] = field(default_factory=lambda: [0] * (len(LATENCY_LIMITS_S) + 1))
    latency_sum_s: float = 0.0
    recent_latencies_s: list[float] = field(default_factory=list)
    num_batches: int = 0
    num_rows: int = 0
    model_s: float = 0.0  # time spent in the model
    num_waiting_rows: int = 0
    version: str = ""  # the version of the served weights, if it is known

    def add_response(self, latency_s: float) -> None:
        """Count a successful request, timed from its last byte to its response."""
        self.num_by_status[200] += 1
        self.latency_counts[bisect_left(LATENCY_LIMITS_S, latency_s)] += 1
        self.latency_sum_s += latency_s
        if len(self.recent_latencies_s) < MAX_RECENT:
            self.recent_latencies_s.append(latency_s)

    def add_batch(self, num_rows: int, seconds: float) -> None:
        """Count a batch that the model has computed."""
        self.num_batches += 1
        self.num_rows += num_rows
        self.model_s += seconds
        self.num_waiting_rows -= num_rows


def quantile(values: Sequence[float], fraction: float) -> float | None:
    """Return a quantile of the values, or None if there are none.

    >>> quantile([3.0, 1.0, 2.0], 0.5)
    2.0
    """
    return sorted(values)[int(fraction * (len(values) - 1) + 0.5)] if values else None


@dataclass
class FiguresReport:
    """Turns the totals into event fields that cover the time since the previous event."""

    figures: ServingFigures
    _last: dict[str, float] = field(default_factory=dict)

    def fields(self, seconds: float, even_if_idle: bool = False) -> dict[str, Any] | None:
        """Return the fields for the last `seconds`, or None if no request arrived."""
        figures = self.figures
        totals = {
            "answered": figures.num_by_status[200],
            "refused": figures.num_by_status.total() - figures.num_by_status[200],
            "overloaded": figures.num_by_status[503],
            "batches": figures.num_batches,
            "rows": figures.num_rows,
        }
        since = {name: total - self._last.get(name, 0) for name, total in totals.items()}
        self._last = dict(totals)
        latencies_s, figures.recent_latencies_s = figures.recent_latencies_s, []
        if not since["answered"] + since["refused"] and not even_if_idle:
            return None
        return {
            **since,
            **({"version": figures.version} if figures.version else {}),
            "per_s": since["answered"] / seconds,
            "median_s": quantile(latencies_s, 0.5),
            "p99_s": quantile(latencies_s, 0.99),
            "batch": since["rows"] / since["batches"] if since["batches"] else None,
            "waiting": figures.num_waiting_rows,
        }
