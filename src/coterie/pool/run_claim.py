"""Marks a run folder as that of a queued job.

While a job waits, its folder may be deleted and its name given to another run. Without a mark, the
job would resume that run, or take its results for its own.
"""

from __future__ import annotations

import secrets
from contextlib import suppress
from pathlib import Path

from coterie.errors import JobError
from coterie.machine.files.atomic_file import atomic_write
from coterie.pool.queue import Entry, Submission
from coterie.runs.folder.find_run import CLAIM_FILE, EVENTS_FILE, reserve_folder
from coterie.runs.log.event_log import FREQUENT_KINDS, StoredEvents


def reserve_run(runs: Path, name: str, resumed: Path | None = None) -> tuple[Path, str]:
    """Return a new or resumed run folder, and the token with which it is now marked."""
    claim = secrets.token_hex(8)
    try:
        folder = resumed or reserve_folder(runs, name)
        _write(folder, claim)
    except OSError as error:
        raise JobError(f"Cannot write to {runs}: {error.strerror}. Set --runs.") from None
    return folder, claim


def renew_claim(submission: Submission) -> None:
    """Create a job's folder again if it is gone. Raise JobError if another run has taken it."""
    folder = submission.run_path
    if (found := _read(folder)) == submission.claim:
        return
    if found or (folder / EVENTS_FILE).exists():
        raise JobError(f"Another run has taken the folder {folder}. Submit the job again.")
    try:
        folder.mkdir(parents=True, exist_ok=True)
        _write(folder, submission.claim)
    except OSError as error:
        raise JobError(f"Cannot write to {folder}: {error.strerror}. Make it writable.") from None


def is_superseded(entry: Entry) -> bool:
    """Return whether another job or a direct run has used a job's folder since that job ended."""
    folder = entry.submission.run_path
    if not entry.ended_s:
        return False
    if _read(folder) not in ("", entry.submission.claim):
        return True
    log = folder / EVENTS_FILE
    return log.is_file() and any(
        each["kind"] == "run" and each["time_s"] > entry.ended_s
        for each in StoredEvents(log, FREQUENT_KINDS)
    )


def is_claimed(submission: Submission) -> bool:
    """Return whether a job's folder still has that job's mark."""
    return _read(submission.run_path) == submission.claim


def claim_again(submission: Submission) -> None:
    submission.run_path.mkdir(parents=True, exist_ok=True)
    _write(submission.run_path, submission.claim)


def release_claim(submission: Submission) -> None:
    """Remove the mark of a job that has ended, and its folder if the job has never started."""
    if is_claimed(submission):
        with suppress(OSError):
            (submission.run_path / CLAIM_FILE).unlink()
            submission.run_path.rmdir()


def _write(folder: Path, claim: str) -> None:
    with atomic_write(folder / CLAIM_FILE) as partial:
        partial.write_text(claim, "utf-8")


def _read(folder: Path) -> str:
    with suppress(OSError, ValueError):
        return (folder / CLAIM_FILE).read_text("utf-8")
    return ""
