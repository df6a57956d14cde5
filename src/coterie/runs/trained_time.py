"""Counts the training time that `until.minutes` limits, across the starts of a run."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from coterie.config.job import Job
from coterie.runs.folder.find_run import EVENTS_FILE
from coterie.runs.log.event_log import FREQUENT_KINDS, StoredEvents


def earlier_training_s(job: Job, run_folder: Path) -> float | None:
    """Return the time that earlier coordinators have trained, or None if none has logged it.

    Unless the run is in a pool, only the time since its user last resumed it counts.
    """
    trained_s = None
    if "minutes" in job.until and (log := run_folder / EVENTS_FILE).is_file():
        for event in StoredEvents(log, FREQUENT_KINDS, keep_last=1):
            if event["kind"] == "progress":
                trained_s = event.get("trained_s")
            elif event["kind"] == "stopped" and not job.agents.in_pool:
                trained_s = None
    return trained_s


@dataclass
class TrainedTime:
    """The difference between a run's training time and the time that its coordinator measures.

    >>> trained = TrainedTime(offset_s=60.0)
    >>> for elapsed_s, is_waiting in [(5.0, False), (25.0, True), (30.0, False)]:
    ...     trained.follow(elapsed_s, is_waiting)
    >>> trained.total_s(30.0)
    70.0
    """

    offset_s: float = 0.0
    _followed_s: float | None = None

    def follow(self, elapsed_s: float, is_waiting: bool) -> None:
        """Leave out the time since the previous call if the run is waiting for agents."""
        if is_waiting and self._followed_s is not None:
            self.offset_s -= elapsed_s - self._followed_s
        self._followed_s = elapsed_s

    def total_s(self, elapsed_s: float) -> float:
        """Return the training time of all starts."""
        return self.offset_s + elapsed_s
