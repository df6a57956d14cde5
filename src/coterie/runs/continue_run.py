"""Finds how a job's one run goes on, after whatever has ended the command before."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from coterie.config.job import Job, load_job
from coterie.errors import JobError
from coterie.runs import checkpoint
from coterie.runs.event_log import StoredEvents
from coterie.runs.find_run import EVENTS_FILE
from coterie.runs.folders import reserve_folder
from coterie.runs.run_lock import check_unused


def finished_summary(folder: Path, job: Job) -> Mapping[str, Any] | None:
    """The summary of a run that has reached this job's limits; None if there is more to do."""
    if not (folder / EVENTS_FILE).is_file():
        return None
    last = {event["kind"]: event for event in StoredEvents(folder / EVENTS_FILE)}
    start, end = last.get("run", {}), last.get("stopped", {})
    if not end.get("ok") or end["seq"] < start.get("seq", 0):
        return None
    # The job file is replaced before a resumed run logs its start.
    until = start.get("until") or load_job(folder / "job.yaml").until
    return last.get("summary", {}) if until == job.until else None


def prepare_folder(folder: Path) -> Path | None:
    """The folder if it can be resumed; else its name is made free for a new run."""
    check_unused(folder)
    if checkpoint.run_checkpoints(folder):
        return folder
    if folder.exists():
        try:
            aside = reserve_folder(folder.parent, f"{folder.name}-unsaved")
            aside.rmdir()
            folder.rename(aside)
        except OSError as error:
            raise JobError(
                f"expected to set aside {folder}, which has no checkpoint, found "
                f"{error.strerror}; let this user write {folder.parent}, or set --runs"
            ) from None
    return None
