"""Finds the folder of a run by its name or path."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from coterie.errors import JobError

EVENTS_FILE = "events.jsonl"
DEFAULT_RUNS_FOLDER = Path("runs")
NUM_SUGGESTED = 5


def find_run(run: str, runs: Path, is_suggested: Callable[[Path], bool] = bool) -> Path:
    """The folder of a run, given its name or that folder."""
    for folder in _folders_of(run, runs):
        return folder
    newest = ", ".join(
        folder.name for folder in [*filter(is_suggested, runs_in(runs))][:NUM_SUGGESTED]
    )
    raise JobError(
        f"expected the folder of a run, or the name of one in {runs}, found {run!r}; "
        + (f"the newest there are {newest}" if newest else "there is none: set --runs")
    )


def is_run(run: str, runs: Path) -> bool:
    """Whether there is a run of this name, or in this folder."""
    return bool(_folders_of(run, runs))


def _folders_of(run: str, runs: Path) -> list[Path]:
    return [folder for folder in (Path(run), runs / run) if (folder / EVENTS_FILE).is_file()]


def runs_in(runs: Path) -> list[Path]:
    """The folders of all runs, the one with the newest event first."""
    logs = sorted(runs.glob(f"*/{EVENTS_FILE}"), key=lambda log: log.stat().st_mtime, reverse=True)
    return [log.parent for log in logs]
