"""Follows the event log of a job's run, and keeps what the pool's decisions need."""

from __future__ import annotations

from pathlib import Path

from coterie.pool.decision.inputs import Measurements
from coterie.runs.folder.overview import overview_of


class RunWatch:
    """Reads each event once. The log may be missing, compacted, or replaced by a new one."""

    def __init__(self, run_folder: Path) -> None:
        self._folder = run_folder
        self.measured = Measurements()
        self.stopped_unix_s = 0.0  # when the newest `stopped` event was logged

    def update(self) -> None:
        """Read the events that were logged since the last call."""
        if (self._folder / "events.jsonl").exists():
            progress = overview_of(self._folder).progress
            steps = progress.get("steps") or 0
            self.measured = Measurements(steps, progress.get("fraction"), progress.get("eta_s"))
