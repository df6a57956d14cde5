"""Trackio: a database on this machine, unless its environment variables name a server."""

from __future__ import annotations

import os
import secrets
from collections.abc import Mapping, Sequence
from pathlib import Path

from coterie.monitor.trackers.base import Outcome, Row, TrackedRun, artifact_name


class Trackio:
    """A run in Trackio, which resumes by name; so a suffix tells runs of one name apart."""

    def __init__(self, run: TrackedRun) -> None:
        import trackio

        self.run_id = run.known_id or f"{run.folder.name}-{secrets.token_hex(3)}"
        project = os.environ.get("TRACKIO_PROJECT") or run.project
        self._run = trackio.init(project, name=self.run_id, config=run.settings, resume="allow")

    def log(self, rows: Sequence[Row]) -> None:
        """Add values to curves."""
        for row in rows:
            self._run.log(dict(row.values), step=row.step)

    def finish(self, outcome: Outcome, weights: Mapping[str, Path]) -> None:
        """Keep the weights as an artifact, and end the run."""
        import trackio

        if weights:
            artifact = trackio.Artifact(artifact_name(self.run_id), type="model")
            for name, path in weights.items():
                artifact.add_file(path, name=name)
            self._run.log_artifact(artifact)
        trackio.finish()
