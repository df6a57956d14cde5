"""Decides when the time since the last step is so unusual that the user should hear of it."""

from __future__ import annotations

from collections import deque

MIN_STALL_S = 30.0
STALL_FACTOR = 3.0  # times the usual gap between two steps
NUM_LONG_GAPS = 8  # that are remembered
SINGLE_GAP_MEMORY = 20.0  # A gap that has not recurred is usual for this many times its length.


class StallWatch:
    """Learns the usual gaps between steps, including those of regular evaluations.

    >>> watch = StallWatch()
    >>> watch.record_step(now_s=0.0)
    >>> [now_s for now_s in range(200) if watch.due(now_s)]
    [30, 60, 120]
    >>> watch.record_step(now_s=200.0)
    >>> watch.due(now_s=400.0), watch.due(now_s=800.0)
    (None, 600.0)
    """

    def __init__(self) -> None:
        self._step_s: float | None = None
        self._long_gaps = deque[tuple[float, float]](maxlen=NUM_LONG_GAPS)  # length and end
        self._reported_s = 0.0  # the length of the current gap at its last report

    def record_step(self, now_s: float) -> None:
        """Record that the run has got further. Nothing is due before the first call."""
        if self._step_s is not None and now_s - self._step_s > MIN_STALL_S / STALL_FACTOR:
            self._long_gaps.append((now_s - self._step_s, now_s))
        self._step_s, self._reported_s = now_s, 0.0

    def due(self, now_s: float) -> float | None:
        """Return the seconds without a step if a report is due, and again whenever they double."""
        if self._step_s is None:
            return None
        gap_s = now_s - self._step_s
        if gap_s < max(MIN_STALL_S, STALL_FACTOR * self.usual_gap_s, 2 * self._reported_s):
            return None
        self._reported_s = gap_s
        return gap_s

    @property
    def usual_gap_s(self) -> float:
        """The longest gap that is recent or has occurred twice, or 0 if all gaps were short."""
        step_s, gaps = self._step_s or 0.0, self._long_gaps
        recent = [gap_s for gap_s, end_s in gaps if step_s - end_s < SINGLE_GAP_MEMORY * gap_s]
        return max([*recent, *sorted(gap_s for gap_s, _ in gaps)[:-1]], default=0.0)
