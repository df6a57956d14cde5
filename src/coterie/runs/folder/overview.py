"""Lists the runs of a folder, and deletes a run's own files."""

from __future__ import annotations

import json
import os
import re
import shutil
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from coterie.config.run_names import BASE_FILES_FOLDER
from coterie.errors import CoterieError
from coterie.machine.console.shell_commands import shell_words
from coterie.runs.checkpoints.best_weights import all_scores
from coterie.runs.folder.backup_folder import BACKUP_MARK, DATA, INCOMING, INPUTS, MODELS, OUTGOING
from coterie.runs.folder.find_run import EVENTS_FILE, OWN_FILES
from coterie.runs.folder.run_lock import find_user
from coterie.runs.folder.written_files import remove_records
from coterie.runs.limits import INTERRUPTED
from coterie.runs.log.event_text import json_numbers, run_metrics, text_of

TAIL_BYTES = 1 << 18  # how much of a log is searched for the end of the run


@dataclass(frozen=True)
class RunOverview:
    """A run's folder, size, state and metrics."""

    folder: Path
    num_bytes: int
    changed_s: float  # Unix time
    state: str
    scores: Mapping[str, float]
    are_best: bool = False  # whether `scores` belong to the best weights or to the last evaluation

    def as_dict(self) -> dict[str, Any]:
        """Return the overview as JSON values."""
        return {
            "name": self.folder.name,
            "folder": str(self.folder),
            "num_bytes": self.num_bytes,
            "changed_s": self.changed_s,
            "state": self.state,
            "scores": json_numbers(self.scores),
            "are_best": self.are_best,
        }


def overview_of(folder: Path) -> RunOverview:
    """Read the overview of a run."""
    log = folder / EVENTS_FILE
    events = _last_events(log)
    best = {_score_name(path, s.metric): s.value for path, s in all_scores(folder).items()}
    scores = best or next(filter(None, map(run_metrics, reversed(events))), {})
    num_bytes = _size_bytes(folder)
    state = _state(folder, events)
    return RunOverview(folder, num_bytes, log.stat().st_mtime, state, scores, bool(best))


def _size_bytes(folder: Path) -> int:
    total = 0
    for parent, _, names in os.walk(folder):
        for name in names:
            with suppress(OSError):  # A running run removes its old checkpoints.
                total += os.lstat(os.path.join(parent, name)).st_size
    return total


def _score_name(best_file: Path, metric: str) -> str:
    """Return METRIC, or TASK/METRIC for a separate task."""
    task = best_file.stem.partition("-")[2]
    return f"{task}/{metric}" if task else metric


def delete_run(folder: Path) -> list[Path]:
    """Delete a run's own files, and return the other files, which are kept.

    If the folder is a symbolic link, only the link is removed. A run in use raises CoterieError.
    """
    if (user := find_user(folder)) is not None:
        raise CoterieError(
            f"Cannot delete {folder}, because it is in use by process "
            f"{user.get('pid', 'unknown')}. To stop it, use `coterie stop {shell_words(folder)}`."
        )
    if folder.is_symlink():
        folder.unlink()
        return []
    remove_records(folder)
    for path in folder.iterdir():
        if path.is_symlink():
            continue
        if path.name == "checkpoints" and path.is_dir():
            _delete_checkpoints(path)
        elif path.name in (INCOMING, OUTGOING, BASE_FILES_FOLDER):
            shutil.rmtree(path, ignore_errors=True)
        elif path.name == INPUTS and not path.is_symlink():  # The user may have added files.
            for copied in (DATA, MODELS):
                shutil.rmtree(path / copied, ignore_errors=True)
            _remove_if_empty(path)
        elif path.is_file() and OWN_FILES.fullmatch(path.name):
            path.unlink()
    return _remove_if_empty(folder)


def _delete_checkpoints(folder: Path) -> None:
    for path in folder.iterdir():
        if re.fullmatch(r"\.?step-\d+(-kept(-\d+)?|\.\w+)?|\.latest\.\w+", path.name):
            if path.is_dir() and not path.is_symlink():
                shutil.rmtree(path)
            else:
                path.unlink()
    _remove_if_empty(folder)


def _remove_if_empty(folder: Path) -> list[Path]:
    if not (left := sorted(folder.iterdir())):
        folder.rmdir()
    return left


def _last_events(log: Path) -> list[dict[str, Any]]:
    """Return the events at the end of a log, skipping incomplete or damaged lines."""
    with log.open("rb") as file:
        file.seek(max(0, log.stat().st_size - TAIL_BYTES))
        lines = file.read().splitlines()
    events = []
    for line in lines:
        try:
            event = json.loads(line)
        except ValueError:
            continue
        if isinstance(event, dict):
            events.append(event)
    return events


def _state(folder: Path, events: Sequence[Mapping[str, Any]]) -> str:
    """Return "running", "backup", or how the run has ended."""
    if find_user(folder) is not None:
        return "running"
    if (folder / BACKUP_MARK).exists():
        return "backup"
    ends = [event for event in events if event.get("kind") in ("run", "stopped")]
    if not ends or ends[-1]["kind"] == "run":
        return "cut short"
    if ends[-1].get("ok"):
        return "done"
    return "interrupted" if text_of(ends[-1], "reason") == INTERRUPTED else "failed"


def has_state_of_job(folder: Path, job_state: str, ended_s: float | None) -> bool:
    """Check whether a run is shown in the state of its queued job, which its log does not know.

    The log of a job that waits or was cancelled says only that the run was interrupted. A log that
    has changed after the end of the job belongs to a direct resume.
    """
    if not ended_s:
        return True
    with suppress(OSError):
        return job_state == "cancelled" and (folder / EVENTS_FILE).stat().st_mtime <= ended_s
    return False
