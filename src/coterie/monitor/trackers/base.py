"""What an experiment tracker gets, and what it has to do."""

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
    """A run as a tracker opens it."""

    folder: Path
    settings: Settings
    known_id: str  # under which the tracker had it before; empty if it is new

    @property
    def project(self) -> str:
        """The name that runs of one job share."""
        return str(self.settings.get("name", self.folder.name))


@dataclass(frozen=True)
class Row:
    """The numbers of one event."""

    step: int
    time_s: float  # Unix time
    values: Mapping[str, float]


class Tracker(Protocol):
    """One run in a tracker, which has its settings."""

    run_id: str  # if it is not the known one, the run is sent from its start

    def log(self, rows: Sequence[Row]) -> None:
        """Add values to curves."""

    def finish(self, outcome: Outcome, weights: Mapping[str, Path]) -> None:
        """Keep files of weights under their names, and end the run."""


def artifact_name(run_id: str) -> str:
    """What the weights of a run are called.

    >>> artifact_name("digits (copy)")
    'model-digits-copy-'
    """
    return re.sub(r"[^A-Za-z0-9_.-]+", "-", f"model-{run_id}")
