"""Finds the folder of a run by its name or path."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from coterie.errors import JobError

EVENTS_FILE = "events.jsonl"
DEFAULT_RUNS_FOLDER = Path("runs")
NUM_SUGGESTED = 5


def find_run(run: str, runs: Path, is_suggested: Callable[[Path], bool] = bool) -> Path:
    """Return the folder of a run, given its name or path. Raise JobError if there is none."""
    for folder in _folders_of(run, runs):
        return folder
    newest = ", ".join(
        folder.name for folder in [*filter(is_suggested, runs_in(runs))][:NUM_SUGGESTED]
    )
    raise JobError(
        f"{run!r} is neither a run folder nor the name of a run in {runs}."
        + (
            f" The newest runs there are {newest}."
            if newest
            else " There are no runs there. Set --runs."
        )
    )


def is_run(run: str, runs: Path) -> bool:
    """Return whether a name or path refers to a run."""
    return bool(_folders_of(run, runs))


def _folders_of(run: str, runs: Path) -> list[Path]:
    return [folder for folder in (Path(run), runs / run) if (folder / EVENTS_FILE).is_file()]


def runs_in(runs: Path) -> list[Path]:
    """Return the folders of all runs, the most recently active first."""
    logs = sorted(runs.glob(f"*/{EVENTS_FILE}"), key=lambda log: log.stat().st_mtime, reverse=True)
    return [log.parent for log in logs]
