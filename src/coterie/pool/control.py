"""Finds, stops, cancels, resumes and accepts jobs, for the commands, the dashboard and the API."""

from __future__ import annotations

import os
import time
from collections.abc import Sequence
from pathlib import Path

from coterie.errors import CoterieError, JobError
from coterie.pool import job_process
from coterie.pool.queue import Entry, Queue
from coterie.pool.run_claim import claim_again, is_superseded
from coterie.pool.time_limit import forget_used_time
from coterie.pool.versions import pool_problem
from coterie.runs.folder.find_run import CLAIM_FILE, EVENTS_FILE, find_run, is_run
from coterie.runs.folder.run_lock import check_unused


def resolve(queue: Queue, name: str, runs: Path) -> list[Entry] | Path:
    """Return the jobs that an ID, a name or a folder refers to, or the folder of a direct run."""
    if not queue.path.exists():
        return find_run(name, runs)
    # A waiting or running sweep that was given this name takes precedence over an earlier run.
    own = [e for e in queue.active() if e.submission.folder == os.getcwd()]
    if name and any(e.submission.sweep_alias == name for e in own):
        return queue.find(name)
    if is_run(name, runs) or Path(name, CLAIM_FILE).is_file():
        folder = find_run(name, runs) if is_run(name, runs) else Path(name)
        newest = jobs_in(queue, folder)[-1:]
        return newest if newest and not is_superseded(newest[0]) else folder
    return queue.find(name)


def jobs_in(queue: Queue, folder: Path) -> list[Entry]:
    """Return the jobs that have had this run folder."""
    entries = queue.entries() if queue.path.exists() else []
    return [each for each in entries if each.submission.run_path.resolve() == folder.resolve()]


def cancel(queue: Queue, entries: Sequence[Entry]) -> None:
    for entry in reversed(entries):  # Otherwise a later trial could start.
        job_process.cancel(queue, entry)


def stop(queue: Queue, entries: Sequence[Entry]) -> None:
    """Have jobs save and give up their devices. They stay in the queue until they are resumed."""
    if pool_problem(queue):
        raise JobError(
            "The pool runs another release of Coterie, which might start the job again. Restart "
            "the pool first."
        )
    for entry in reversed(entries):
        queue.update(entry.id, {"ended_s": None}, is_held=True)
        job_process.enforce(queue, entry)


def resume(queue: Queue, entries: Sequence[Entry]) -> list[Entry]:
    """Queue stopped, failed and cancelled jobs again, and the jobs that have failed with them.

    Raises:
        JobError: If a job cannot be resumed. The others have then been resumed.
    """
    ids = {each.id for each in entries}
    refusals = []
    for entry in queue.entries():
        earlier = entry.submission.dependencies
        follows = entry.state == "failed" and not entry.started_s and ids.intersection(earlier)
        if follows and not any(each.is_aborted for each in queue.existing(earlier)):
            ids.add(entry.id)
        if entry.id not in ids:
            continue
        try:
            with job_process.ending_lock(queue, entry):
                if (current := queue.get(entry.id)).is_aborted:
                    _retry(queue, current)
                elif current.is_held:
                    changes = {"is_held": False, "reason": "", "waiting_since_s": time.time()}
                    queue.update(entry.id, {"ended_s": None, "is_cancelled": False}, **changes)
        except (CoterieError, OSError) as error:
            refusals.append(f"Cannot resume {entry.name}. {error}")
    if refusals:
        raise JobError("\n".join(refusals))
    return queue.existing(ids)


def accept(queue: Queue, entries: Sequence[Entry]) -> list[Entry]:
    """Deliver the files of jobs that have failed only because they differ from a direct run.

    The jobs that have failed with them return to the queue.

    Raises:
        JobError: If none of the jobs has such a result.
    """
    from coterie.pool import hosting

    accepted = []
    for entry in entries:
        with job_process.ending_lock(queue, entry):
            state = hosting.home_of(entry).state
            is_rejected = state.is_void and state.result and not state.result[0]
            if not (is_rejected and queue.get(entry.id).state == "failed"):
                continue
            try:
                verdict = hosting.deliver_files(queue, entry, is_accepted=True)
            except OSError as error:
                raise JobError(f"Cannot deliver the files of {entry.name}: {error}") from None
            reason = f"Its result was accepted. {verdict.text}".strip()
            queue.update(entry.id, {"state": "failed"}, state="done", reason=reason)
            hosting.clean_up(queue, queue.get(entry.id))
            accepted.append(entry)
    if not accepted:
        raise JobError(
            f"{entries[0].name} has no result that waits to be accepted. If it has failed or was "
            f"cancelled, run: coterie resume {entries[0].name}"
        )
    return resume(queue, accepted)


def _retry(queue: Queue, entry: Entry) -> None:
    from coterie.pool.hosting import reopen
    from coterie.pool.sweeps.search import check_settings

    _check_retry(queue, entry)
    check_settings(entry)
    reopen(entry)
    claim_again(entry.submission)
    forget_used_time(queue.job_folder(entry.id))
    cleared = dict.fromkeys(("is_cancelled", "is_stopping", "is_held", "is_reported"), False)
    queue.update(
        entry.id,
        {"ended_s": entry.ended_s},
        state="queued",
        ended_s=None,
        stop_cause=None,
        reason="",
        num_crashes=0,
        num_retries=entry.num_retries + 1,
        waiting_since_s=time.time(),
        **cleared,
    )


def _check_retry(queue: Queue, entry: Entry) -> None:
    submission = entry.submission
    log = submission.run_path / EVENTS_FILE
    for earlier in queue.existing(submission.dependencies):
        if earlier.is_aborted:
            raise JobError(f"It runs after {earlier.name}, which has not finished. Resume that.")
    for path in (submission.folder, submission.root, log if submission.num_events else ""):
        if path and not os.path.exists(path):
            raise JobError(f"{path} is missing. Bring it back, or submit the job again.")
    if is_superseded(entry):
        raise JobError(f"Another run has used {submission.run_path}. Submit the job again.")
    check_unused(submission.run_path)
