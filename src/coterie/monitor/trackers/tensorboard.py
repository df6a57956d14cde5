"""Writes TensorBoard event files into the run folder, for `tensorboard --logdir runs`."""

from __future__ import annotations

import secrets
from collections.abc import Mapping, Sequence
from pathlib import Path

from coterie.monitor.trackers.base import Outcome, Row, TrackedRun


class TensorBoard:
    """A run in TensorBoard, with its settings as hyperparameters."""

    def __init__(self, run: TrackedRun) -> None:
        from tensorboard.compat.proto.event_pb2 import Event
        from tensorboard.plugins.hparams.summary_v2 import hparams_pb
        from tensorboard.summary.writer.event_file_writer import EventFileWriter

        is_known = run.known_id and any(run.folder.glob("events.out.tfevents.*"))
        self.run_id = run.known_id if is_known else secrets.token_hex(4)
        self._writer = EventFileWriter(str(run.folder))
        settings = hparams_pb(run.settings, trial_id=run.folder.name)
        self._writer.add_event(Event(summary=settings))

    def log(self, rows: Sequence[Row]) -> None:
        from tensorboard.compat.proto.event_pb2 import Event

        for row in rows:
            event = Event(wall_time=row.time_s, step=row.step)
            for name, value in row.values.items():
                event.summary.value.add(tag=name, simple_value=value)
            self._writer.add_event(event)
        self._writer.flush()

    def finish(self, outcome: Outcome, weights: Mapping[str, Path]) -> None:
        """Close the file. The weights are already in the same folder."""
        self._writer.close()
