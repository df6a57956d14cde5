"""Starts or resumes the run of a queued job, within the job's process."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from coterie.cluster.workspaces.plan import Plan, place_in
from coterie.cluster.workspaces.tree import path_of
from coterie.config.engine import Engine
from coterie.config.hidden_secrets import hide_secrets
from coterie.config.job import Job, dump_job, load_job, parse_queued_job
from coterie.config.language_model import LanguageModelSpec
from coterie.errors import CoterieError, JobError
from coterie.launch.finetuning import show_logged_comparison
from coterie.launch.start.choose_trainer import launch
from coterie.machine.processes.child_process import EXIT_INTERRUPTED
from coterie.pool.queue import Entry
from coterie.pool.repeats import set_run_aside
from coterie.pool.run_claim import renew_claim
from coterie.pool.submission import in_pool
from coterie.runs.folder.find_run import EVENTS_FILE
from coterie.runs.folder.overview import delete_run, overview_of
from coterie.runs.folder.run_folder import (
    finished_summary,
    is_resumable,
    prepare_folder,
    write_job_file,
)
from coterie.runs.limits import INTERRUPTED
from coterie.runs.log.event_log import StoredEvents, count_events
from coterie.runs.recorder import RunRecorder

POOL_KEYS = ("agents", "listen", "keys_folder", "share_data", "engine")


def train(entry: Entry, listen: str, keys: Path, engine: Engine | None) -> tuple[int, str]:
    """Train until the run ends or is stopped, and return its exit code and its error or verdict.

    Call this each time that the pool starts the job. The run resumes if it can, and otherwise
    starts from the beginning. A run that has finished since the job was submitted is not repeated.
    """
    submitted = parse_queued_job(entry.submission.job, entry.name)
    folder = _run_folder(entry)
    has_started = count_events(folder / EVENTS_FILE) > entry.submission.num_events
    if has_started and finished_summary(folder, submitted) is not None:
        return 0, _verdict(submitted, folder)  # Its process has died just after the end.
    job = in_pool(submitted, entry.num_awaited)
    job = job.model_copy(update={"listen": listen, "keys_folder": str(keys)})
    if engine is not None:  # The job starts its agents itself.
        engine = _with_consent(engine, entry.submission.plan)
        agents = job.agents.model_copy(update={"local": entry.num_awaited, "remote": 0})
        job = job.model_copy(update={"agents": agents, "engine": engine, "keys_folder": None})
    try:
        result = launch(job, folder.parent, _prepare(entry), lambda event: None, reserved=folder)
    finally:
        _restore_keys(folder, submitted)
    if result.exit_code == EXIT_INTERRUPTED:
        _record_interruption(folder)
    if result.exit_code:
        return result.exit_code, hide_secrets(str(result.summary.get("error", "")))
    return 0, _verdict(submitted, folder)


def _with_consent(engine: Engine, plan: Plan) -> Engine:
    """Let Ray's nodes receive the job's inputs, also where its frozen code finds them."""
    inputs = [*map(plan.relative, plan.inputs)]
    if plan.snapshot:
        inputs += [str(place_in(path_of(plan.snapshot), plan.top, name)) for name in plan.inputs]
    values = {"inputs": [*filter(os.path.exists, inputs)], "env": plan.passed}
    return engine.model_copy(update=values)


def _record_interruption(folder: Path) -> None:
    """End the log of a run that was stopped between two coordinators, as after a pause."""
    with suppress(CoterieError, OSError):
        if overview_of(folder).state == "cut short":
            with RunRecorder(folder) as run:
                run.finish(INTERRUPTED)


def _run_folder(entry: Entry) -> Path:
    submission = entry.submission
    if submission.plan.roots:  # The job's working folder is its workspace.
        return submission.run_path
    return Path(submission.run_folder)


def _verdict(job: Job, folder: Path) -> str:
    """Return the conclusion with which a fine-tuning ends, or ""."""
    lines: list[str] = []
    if isinstance(job.task, LanguageModelSpec):
        show_logged_comparison(job, lambda _, more: lines.extend(more), folder)
    return lines[-1] if lines else ""


def _prepare(entry: Entry) -> Path | None:
    """Return the folder if it can be resumed, and otherwise make it ready for a new run."""
    folder = _run_folder(entry)
    if is_resumable(folder):
        return folder
    if (folder / EVENTS_FILE).exists():
        if not _has_results(folder, entry.submission.is_script):
            delete_run(folder)
        elif entry.submission.plan.is_script:
            set_run_aside(entry)
        else:
            prepare_folder(folder)
    renew_claim(entry.submission)
    return None


def _has_results(folder: Path, is_script: bool) -> bool:
    """Return whether a run has taken steps or saved weights, or its script has printed anything."""
    for event in StoredEvents(folder / EVENTS_FILE):
        if event["kind"] == "best" or (event["kind"] == "progress" and event.get("steps")):
            return True
        if is_script and event["kind"] == "said":
            return True
    return False


def _restore_keys(folder: Path, submitted: Job) -> None:
    """Give the run's job file the submitted agents back, so that it also resumes without a pool."""
    with suppress(JobError, OSError):
        stored = load_job(folder / "job.yaml")
        restored = stored.model_copy(update={key: getattr(submitted, key) for key in POOL_KEYS})
        write_job_file(folder, dump_job(restored))
