"""Logs to Trackio, which uses a local database unless its environment variables name a server."""

from __future__ import annotations

import os
import secrets
from collections.abc import Mapping, Sequence
from pathlib import Path

from coterie.monitor.trackers.base import Outcome, Row, TrackedRun, artifact_name


class Trackio:
    """A run in Trackio. Trackio resumes runs by name, so each name gets a random suffix."""

    def __init__(self, run: TrackedRun) -> None:
        import trackio

        self.run_id = run.known_id or f"{run.folder.name}-{secrets.token_hex(3)}"
        project = os.environ.get("TRACKIO_PROJECT") or run.project
        self._run = trackio.init(project, name=self.run_id, config=run.settings, resume="allow")

    def log(self, rows: Sequence[Row]) -> None:
        for row in rows:
            self._run.log(dict(row.values), step=row.step)

    def finish(self, outcome: Outcome, weights: Mapping[str, Path]) -> None:
        import trackio

        if weights:
            artifact = trackio.Artifact(artifact_name(self.run_id), type="model")
            for name, path in weights.items():
                artifact.add_file(path, name=name)
            self._run.log_artifact(artifact)
        trackio.finish()
