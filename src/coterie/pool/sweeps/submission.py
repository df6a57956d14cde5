"""Checks the trials of a sweep, and reserves their folders and one copy of their code."""

from __future__ import annotations

import itertools
from collections.abc import Collection
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from coterie.config.installed import require_package
from coterie.config.job import Job, dump_job
from coterie.config.language_model import LanguageModelSpec
from coterie.data.pretrained.base_files import base_name
from coterie.errors import JobError
from coterie.pool.queue import Submission
from coterie.pool.run_claim import reserve_run
from coterie.pool.submission import Request, check_training, try_rewards
from coterie.pool.sweeps.comparable import check_comparable, ranking_metric
from coterie.pool.sweeps.space import Space

MAX_NAME_CHARS = 40  # This leaves room for the numbers of the sweep and the trial.


def submit_sweep(
    job: Job, space: Space, request: Request, taken_names: Collection[str]
) -> list[Submission]:
    """Return the submissions of all trials. Nothing is written unless all checks pass."""
    if space.num_searched:
        require_package("optuna", "a search with --trials")
    _check_score_file(job, request)
    best = ranking_metric(job)
    check_comparable(job, space, best)
    job = job.model_copy(update={"best": best})
    if request.is_command:
        request = replace(request, max_devices=request.max_devices or request.min_devices or 1)
    elif not job.exact:
        request = _on_one_device(job, request)
    all_settings = space.checked_settings()
    base = _pinned(job, space, request)
    trials = [space.trial_job(base, settings) for settings in all_settings]
    checked = [check_training(trial, request, None) for trial in trials]
    try_rewards(trials[0])
    if space.num_searched:
        needs = max((needs for _, needs in checked), key=lambda each: each.memory_bytes)
        needs = needs.model_copy(update={"search": space.model_dump_json()})
        checked = [(base, needs)] * space.num_searched
        all_settings = [{}] * space.num_searched
    sweep, first = _reserve_name(request.runs, job.name, taken_names)
    try:
        frozen = request.freeze(trials, sweep)
    except JobError:
        first.rmdir()
        raise
    submissions = []
    for number, ((trial, needs), settings) in enumerate(zip(checked, all_settings, strict=True), 1):
        folder, claim = reserve_run(
            request.runs, f"{sweep}-{number}", first if number == 1 else None
        )
        text = dump_job(trial.model_copy(update={"root": frozen.root, "name": folder.name}))
        values = {"run_folder": str(folder), "claim": claim, "job": text, "root": frozen.root}
        values["workspace"] = frozen.plan_for_job()
        submissions.append(needs.model_copy(update=values | {"sweep": sweep, "settings": settings}))
    return submissions


def _check_score_file(job: Job, request: Request) -> None:
    path = Path(request.score_file)
    if request.is_command and not request.score_file:
        raise JobError(
            "A command reports no metrics to its sweep. Name a JSON file that it writes and a key "
            "in it, as in: coterie submit --score-file metrics.json --best val.loss:min"
        )
    if request.score_file and job.script is None:
        raise JobError("This job reports its own metrics. Remove --score-file.")
    if path.anchor or ".." in path.parts:
        raise JobError("Give --score-file a relative path within the working folder.")


def _on_one_device(job: Job, request: Request) -> Request:
    stages = getattr(job.task, "stages", None)
    # A script's agents may be its ranks. For other jobs, their number is only an upper limit.
    num_ranks = job.agents.num_requested if job.script else None
    counts = (num_ranks, stages, request.min_devices, request.max_devices)
    if any((count or 1) > 1 for count in counts):
        raise JobError(
            "Trials on several devices could get different strategies, and would not be "
            "comparable. Add --exact to the job's command, or give each trial one agent."
        )
    return replace(request, max_devices=1)


def _pinned(job: Job, space: Space, request: Request) -> Job:
    """Fix what could otherwise differ between trials that start on different days."""
    job_with_values = space.trial_job(job, space.checked_settings()[0])
    checked, _ = check_training(job_with_values, request, None)
    compares_models = any(axis.key in ("task", "task.pretrained") for axis in space.axes)
    if isinstance(job.task, LanguageModelSpec):
        kept = {key: getattr(checked.task, key) for key in ("revision", "template_date")}
    elif job.task and base_name(job.task) and not compares_models:
        kept = {"revision": getattr(checked.task, "revision", None)}
    else:
        return job.model_copy(update={"ranks": checked.ranks})
    return job.model_copy(update={"task": job.task.model_copy(update=kept)})


def _reserve_name(runs: Path, name: str, taken_names: Collection[str]) -> tuple[str, Path]:
    """Return a new name for a sweep, which the folder of its first trial reserves."""
    for number in itertools.count(1):
        sweep = f"{name[:MAX_NAME_CHARS]}-sweep{number if number > 1 else ''}"
        if sweep not in taken_names and not any(runs.glob(f"{sweep}-*")):
            try:
                with suppress(FileExistsError):
                    (folder := runs / f"{sweep}-1").mkdir(parents=True)
                    break
            except OSError as error:
                raise JobError(f"Cannot write to {runs}: {error.strerror}. Set --runs.") from None
    return sweep, folder
