"""The interface of experiment trackers."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Literal, Protocol

from coterie.monitor.settings import Settings

Outcome = Literal["finished", "interrupted", "failed"]


@dataclass(frozen=True)
class TrackedRun:
    """What a tracker needs to open a run."""

    folder: Path
    settings: Settings
    known_id: str  # The run's earlier ID in this tracker, or empty for a new run.

    @property
    def project(self) -> str:
        """The job's name, which all of its runs share."""
        return str(self.settings.get("name", self.folder.name))


@dataclass(frozen=True)
class Row:
    """The values of one event."""

    step: int
    time_s: float  # Unix time
    values: Mapping[str, float]


class Tracker(Protocol):
    """One run in an experiment tracker. The constructor logs the run's settings."""

    run_id: str  # If this differs from `known_id`, the run is sent from its start.

    def log(self, rows: Sequence[Row]) -> None:
        """Append values to the run's curves."""

    def finish(self, outcome: Outcome, weights: Mapping[str, Path]) -> None:
        """Upload the weight files under the given names, and end the run."""


def artifact_name(run_id: str) -> str:
    """Return a valid artifact name for the weights of a run.

    >>> artifact_name("digits (copy)")
    'model-digits-copy-'
    """
    return re.sub(r"[^A-Za-z0-9_.-]+", "-", f"model-{run_id}")
