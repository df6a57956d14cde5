"""Forwards a run's events to a tracker, and remembers which were sent."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from pathlib import Path

from coterie.machine.files.atomic_file import atomic_write
from coterie.monitor.curves import Position, scalars
from coterie.monitor.settings import read_settings
from coterie.monitor.trackers.backends import Outcome, Row, TrackedRun, Tracker
from coterie.runs.checkpoints.checkpoint import run_checkpoints
from coterie.runs.checkpoints.stored_weights import WEIGHTS_FILE
from coterie.runs.log.event_text import Event

MAX_ROWS = 200  # The number of rows that are sent at once.


class Forwarder:
    """Receives all events of a run from the start, and sends those that the tracker lacks.

    The tracker is opened only when training starts, so a rejected job leaves no trace there.
    """

    def __init__(
        self, folder: Path, name: str, open_tracker: Callable[[TrackedRun], Tracker]
    ) -> None:
        self._folder = folder
        self._open_tracker = open_tracker
        self._state_file = folder / f"tracker-{name}.json"
        self._tracker: Tracker | None = None
        self._position = Position()
        self._rows: dict[int, Row] = {}  # by the `seq` of their events
        self._sent_seq = -1
        self._outcome: Outcome = "failed"
        self._has_error = False

    def add(self, event: Event) -> None:
        """Queue the values of the next event."""
        self._position = self._position.after(event)
        match event["kind"]:
            case "run" | "error":
                self._outcome, self._has_error = "failed", event["kind"] == "error"
            case "stopped" if not self._has_error:
                self._outcome = "finished" if event.get("ok") else "interrupted"
        if self._tracker is None and self._position.time_s is not None:
            self._tracker = self._open()
            self._rows = {seq: row for seq, row in self._rows.items() if seq > self._sent_seq}
        if event["seq"] > self._sent_seq and (values := scalars(event)):
            self._rows[event["seq"]] = Row(self._position.step, event["time_s"], values)
        if len(self._rows) >= MAX_ROWS:
            self.flush()

    def flush(self, machine: Callable[[], Mapping[str, float]] = dict) -> None:
        """Send the queued rows, adding the values that `machine` returns to the last one."""
        if self._tracker is None or not self._rows:
            return
        *earlier, last = self._rows.values()
        self._tracker.log([*earlier, Row(last.step, last.time_s, {**last.values, **machine()})])
        self._rows, self._sent_seq = {}, max(self._rows)
        self._save(self._tracker)

    def finish(self) -> None:
        """Send the remaining rows and the weights, and end the tracker's run."""
        self.flush()
        if self._tracker is not None:
            self._tracker.finish(self._outcome, weight_files(self._folder))

    def _open(self) -> Tracker:
        try:
            state = json.loads(self._state_file.read_text())
            known_id, sent_seq = str(state["run_id"]), int(state["seq"])
        except FileNotFoundError, ValueError, LookupError, TypeError:
            known_id = ""
            sent_seq = -1
        settings = read_settings(self._folder)
        tracker = self._open_tracker(TrackedRun(self._folder, settings, known_id))
        self._sent_seq = sent_seq if tracker.run_id == known_id else -1
        self._save(tracker)
        return tracker

    def _save(self, tracker: Tracker) -> None:
        with atomic_write(self._state_file) as partial:
            partial.write_text(json.dumps({"run_id": tracker.run_id, "seq": self._sent_seq}))


def weight_files(folder: Path) -> dict[str, Path]:
    """Return the final and the best weight files, by the names that trackers store them under."""
    beside = [*folder.glob("best*.safetensors"), *folder.glob("final.safetensors")]
    return {path.name: path for path in beside} | {
        path.relative_to(newest).as_posix(): path
        for newest in run_checkpoints(folder)[:1]
        for path in (*newest.rglob(WEIGHTS_FILE), *newest.glob("shards/*.safetensors"))
    }
