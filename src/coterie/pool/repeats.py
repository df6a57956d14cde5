"""Lets a job start anew if its result would differ from that of a direct run."""

from __future__ import annotations

from dataclasses import replace

from coterie.cluster.workspaces.delivery import drop_kept_copies
from coterie.cluster.workspaces.home import HomeWorkspace
from coterie.cluster.workspaces.tree import JOB_MARK
from coterie.cluster.workspaces.verdict import Circumstances, Verdict
from coterie.errors import JobError
from coterie.pool.decision.eligibility import Site
from coterie.pool.queue import Entry, Queue
from coterie.pool.rivals import store_rivals
from coterie.pool.run_claim import renew_claim
from coterie.runs.folder.find_run import EVENTS_FILE, reserve_folder
from coterie.runs.folder.run_lock import check_unused


def circumstances_of(queue: Queue, entry: Entry, home: HomeWorkspace) -> Circumstances:
    submission = entry.submission
    own = [each for each in queue.devices() if each["is_own"]]
    return Circumstances(
        is_script=home.plan.is_script,
        is_trial=bool(submission.sweep),
        has_declared_inputs=bool(home.plan.inputs),
        may_go_home=any(Site(**d["site"]).is_chosen(d["name"], submission.on) for d in own),
        may_start_anew=not (submission.num_events or home.state.has_continued),
        tried=tuple(home.state.tried),
    )


def follow(queue: Queue, entry: Entry, home: HomeWorkspace, verdict: Verdict) -> Verdict:
    """Prepare the repairs that a verdict names, and return it with the text for the queue."""
    state = home.state
    if verdict.outcome == "done":
        repeated = state.repeated and f"It has run again, for this reason: {state.repeated}"
        return replace(verdict, text=f"{repeated} {verdict.text}".strip())
    # A job that is rejected needs the same repairs if the user resumes it.
    if "at home" in verdict.repairs and circumstances_of(queue, entry, home).may_go_home:
        state.obstacle = state.obstacle or verdict.text
    if "alone" in verdict.repairs:
        store_rivals(queue, entry, state.rivals)
    if verdict.outcome == "repeat":
        state.tried += verdict.repairs
        state.repeated = verdict.text
        state.result = None
        return verdict
    accepting = f"To accept them as they are, run: coterie queue accept {entry.name}"
    return replace(verdict, text=f"{verdict.text} Its files are in {home.shown_kept}. {accepting}")


def reopen(entry: Entry, home: HomeWorkspace) -> None:
    """Let a job whose files were not accepted start anew."""
    if entry.submission.num_events:
        raise JobError("It has continued an earlier run, so it cannot start anew. Submit it again.")
    home.state.result = None
    home.state.tried = []
    home.state.is_delivered = False
    home.save()


def discard_attempt(entry: Entry, home: HomeWorkspace) -> None:
    """Keep the next start from continuing what an attempt has saved."""
    drop_kept_copies(home)
    if home.plan.kind == "script" and (home.run / EVENTS_FILE).exists():
        set_run_aside(entry)


def set_run_aside(entry: Entry) -> None:
    """Move a script's run to the files of its interrupted attempts."""
    submission = entry.submission
    check_unused(submission.run_path)
    aside = reserve_folder(submission.files_path, ".interrupted-run")
    aside.rmdir()
    (aside.parent / JOB_MARK).touch()
    submission.run_path.rename(aside)
    renew_claim(submission)
