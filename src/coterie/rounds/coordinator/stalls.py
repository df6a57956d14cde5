"""Decides when a stall is reported, and when a run that is to stop no longer waits for it."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping

from coterie.runs.log import events
from coterie.runs.log.event_text import format_duration, join_some, printable

MIN_STALL_S = 30.0
STALL_FACTOR = 3.0  # times the usual gap between two steps
NUM_LONG_GAPS = 8  # that are remembered
SINGLE_GAP_MEMORY = 20.0  # A gap that has not recurred is usual for this many times its length.
STOP_TIMEOUT_S = 60.0
BUSY_STOP_TIMEOUT_S = 300.0  # for code that computes, if ending it would lose steps

Places = Mapping[str, str]  # where each awaited agent stands, or "" if that is unknown
SILENT = "(no response from its process)"  # It takes the place of an outdated one.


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
        self._step_s = now_s
        self._reported_s = 0.0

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
        step_s = self._step_s or 0.0
        gaps = self._long_gaps
        recent = [gap_s for gap_s, end_s in gaps if step_s - end_s < SINGLE_GAP_MEMORY * gap_s]
        return max([*recent, *sorted(gap_s for gap_s, _ in gaps)[:-1]], default=0.0)


class StallReporter:
    """Logs whom a stalled run is waiting for, and logs the end of a stall that it has reported."""

    def __init__(self, log: events.Log) -> None:
        self._log = log
        self._watch = StallWatch()
        self._progress: object = None
        self._progress_s = 0.0
        self._is_reported = False

    @property
    def usual_gap_s(self) -> float:
        """See `StallWatch`."""
        return self._watch.usual_gap_s

    def gap_s(self, now_s: float) -> float:
        """Return the time since the last progress."""
        return now_s - self._progress_s

    def check(
        self, now_s: float, progress: object, places: Callable[[], Places], step_s: float = 0.0
    ) -> None:
        """Log what is due. `progress` changes with each step, which should take `step_s`."""
        gap_s = self.gap_s(now_s)
        if progress != self._progress:
            if self._is_reported:
                text = f"The run continues after {format_duration(gap_s)}."
                self._log(events.Waiting(text=text, members=[], seconds=gap_s, over=True))
            self._progress = progress
            self._progress_s = now_s
            self._is_reported = False
            self._watch.record_step(now_s)
        elif gap_s > STALL_FACTOR * step_s and self._watch.due(now_s) and (awaited := places()):
            self._is_reported = True
            text = f"No step for {format_duration(gap_s)}. Waiting for {describe_places(awaited)}."
            self._log(events.Waiting(text=text, members=sorted(awaited), seconds=gap_s, over=False))


class StopDeadline:
    """Limits how long a run that is to stop waits without getting further.

    >>> deadline = StopDeadline()
    >>> [deadline.has_passed(now_s, progress=7) for now_s in (100.0, 160.0, 161.0)]
    [False, False, True]
    >>> deadline.has_passed(999.0, progress=7, is_saving=True)
    False
    """

    def __init__(self) -> None:
        self._progress: object = None
        self._progress_s = self._waited_s = 0.0

    def has_passed(
        self,
        now_s: float,
        progress: object,
        is_saving: bool = False,
        usual_gap_s: float = 0.0,
        timeout_s: float = STOP_TIMEOUT_S,
    ) -> bool:
        """Return whether to stop waiting. The time counts from the first call."""
        if is_saving or progress != self._progress:
            self._progress = progress
            self._progress_s = now_s
        self._waited_s = now_s - self._progress_s
        return self._waited_s > max(timeout_s, STALL_FACTOR * usual_gap_s)

    def explain(self, places: Places) -> str:
        """Return the warning with which the run stops waiting."""
        awaited = f" for {describe_places(places)}" if places else ""
        return f"The run stops waiting{awaited}, after {self._waited_s:.0f} s without progress."


def describe_places(places: Places) -> str:
    """Name agents with their places.

    >>> describe_places({"b": "", "a": "train.py:12 in __getitem__"})
    'a at train.py:12 in __getitem__, b'
    """
    texts = [
        f"{name} {place}".strip() if place in ("", SILENT) else f"{name} at {place}"
        for name, place in sorted(places.items())
    ]
    return printable(join_some(texts, ", "))
