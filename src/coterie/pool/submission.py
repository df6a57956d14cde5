"""Checks a job for the queue, finds out what it needs, and reserves the folder of its run."""

from __future__ import annotations

import glob
import os
import shutil
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise
from pathlib import Path
from typing import Any

from coterie.cluster.offers.offer import RunOffer
from coterie.cluster.transport.fetch.shared_folder import name_files
from coterie.cluster.workspaces.consent import Consent
from coterie.cluster.workspaces.roles import CODE, is_code
from coterie.cluster.workspaces.snapshot import describe_missing_links
from coterie.cluster.workspaces.tree import path_of
from coterie.config.data_names import is_on_hub, split_part
from coterie.config.data_paths import data_paths
from coterie.config.installed import task_extras
from coterie.config.job import Job, dump_job, parse_job
from coterie.config.language_model import LanguageModelSpec
from coterie.config.named_code import check_named_code
from coterie.config.overrides import with_overrides
from coterie.config.run_names import run_name_like
from coterie.config.support import ignored_settings
from coterie.errors import JobError
from coterie.launch.jobs.open_job import can_ship
from coterie.launch.start.choose_trainer import check_launch
from coterie.launch.start.starting_point import find_starting_point
from coterie.machine.processes.python_command import module_command
from coterie.pool.freezing import Frozen, code_files, freeze
from coterie.pool.queue import Queue, Submission
from coterie.pool.refusals import why_not_on
from coterie.pool.run_claim import release_claim, reserve_run
from coterie.runs.folder.backup_job import portable_job
from coterie.runs.folder.find_run import EVENTS_FILE
from coterie.runs.folder.run_folder import is_resumable, resumed_run
from coterie.runs.log.event_log import WARNING_PREFIX, count_events
from coterie.runs.log.event_text import printable
from coterie.split.run.whole_model import least_whole_bytes


@dataclass(frozen=True)
class Request:
    """The options of `coterie submit` that apply to any job."""

    words: Sequence[str]
    runs: Path
    min_devices: int | None = None
    max_devices: int | None = None
    score_file: str = ""
    is_command: bool = False
    is_resumable: bool = False
    obstacle: str = ""  # why the job stays on this machine
    only_on: Sequence[Mapping[str, Any]] = ()  # the devices of --on, unless one is the pool's own
    awaits_jobs: bool = False  # which may have yet to write its data
    consent: Consent = field(default_factory=Consent)
    on_frozen: Callable[[Job, Frozen], object] = lambda job, frozen: None

    def freeze(self, jobs: Sequence[Job], name: str) -> Frozen:
        """Freeze the files and the environment of a job, or of the trials of a sweep."""
        if self.consent.inputs and jobs[0].share_data is False:
            raise JobError("--input sends files, which --no-share-data forbids. Remove one.")
        frozen = freeze(jobs, self.runs / f"{name}.code", self.consent, self.is_command)
        if self.obstacle:
            frozen = replace(
                frozen, plan=frozen.plan.model_copy(update={"obstacle": self.obstacle})
            )
        if self.only_on:
            problem = why_not_on(self.only_on, frozen)
            if problem:
                if frozen.plan.snapshot:
                    shutil.rmtree(path_of(frozen.plan.snapshot), ignore_errors=True)
                raise JobError(problem)
        self.on_frozen(jobs[0], frozen)
        return frozen.with_extras([*task_extras(jobs[0])])

    def device_range(self, least: int, most: int | None) -> dict[str, int | None]:
        """Combine the options with the numbers of devices that the job itself allows."""
        least = max(least, self.min_devices or 1)
        if self.max_devices:
            most = self.max_devices
        elif most:
            most = max(most, least)
        if most is not None and most < least:
            raise JobError(f"This job needs {least} devices. Raise --max-devices, which is {most}.")
        return {"min_devices": least, "max_devices": most}


def submit_training(job: Job, request: Request, resumed: Path | None = None) -> Submission:
    """Check a job as far as that is possible without running it, and freeze its code.

    This reserves the run's folder, but does not queue the job. Pass the result to `Queue.add`.
    Later edits of the project's code and configuration do not change the job.

    Args:
        job: The job as the command would run it directly.
        request: The options of `submit`.
        resumed: The folder of the run that the job continues, or None for a new run.

    Raises:
        JobError: If the job cannot be queued. Its claim on the run's folder is then released.
    """
    if start := None if resumed else find_starting_point(job, request.runs):
        job = job.model_copy(update={"start_from": start.path})
    job, needs = check_training(job, request, resumed)
    try_rewards(job)
    run_folder, claim = reserve_run(request.runs, job.name, resumed)
    needs = needs.model_copy(update={"run_folder": str(run_folder), "claim": claim})
    try:
        frozen = request.freeze([job], run_folder.name)
    except JobError:
        release_claim(needs)
        raise
    text = dump_job(job.model_copy(update={"root": frozen.root}))
    values = {"job": text, "root": frozen.root, "workspace": frozen.plan_for_job()}
    return needs.model_copy(update={**values, "num_events": count_events(run_folder / EVENTS_FILE)})


def submit_at_home(name: str, request: Request, queue: Queue) -> Submission:
    """Queue a command of Coterie that needs one device of the machine that has its model."""
    if queue.is_on_ray():
        raise JobError(f"A pool on Ray cannot run this `{request.words[0]}`. Run it directly.")
    job = command_job(module_command("coterie.cli", *request.words), [])
    at_home = replace(request, is_command=True, obstacle="Its model is here.")
    return submit_training(job.model_copy(update={"name": name}), at_home)


def command_job(words: Sequence[str], overrides: Sequence[str]) -> Job:
    """Describe a command as a job, whose script's arguments are the whole command line."""
    files = [Path(each).stem for each in words if CODE.search(each) and os.path.isfile(each)]
    modules = [module for flag, module in pairwise(words) if flag == "-m"]
    name = run_name_like([*files, *modules, Path(words[0]).stem][0])
    values = {
        "name": name,
        "script": {"path": ".", "args": words, "digest": ""},
        "root": os.getcwd(),
    }
    return parse_job(with_overrides(values, overrides), "The command")


def check_training(job: Job, request: Request, resumed: Path | None) -> tuple[Job, Submission]:
    """Return the job as it is queued, and a submission that still lacks its run and its code."""
    values: dict[str, object] = {"words": request.words, "folder": os.getcwd(), "run_folder": ""}
    values |= {"score_file": request.score_file, "is_script": job.script is not None}
    if request.is_command:
        least = request.device_range(1, None)["min_devices"]
        values |= {
            "is_command": True,
            "is_on_one_machine": True,
            "is_resumable": request.is_resumable,
        }
        return job, Submission.model_validate(values | {"min_devices": least, "max_devices": least})
    _check_keys(job)
    if not request.awaits_jobs:
        _check_data(job)
    code_files(job)
    check_named_code(job)
    if resumed is not None and not (resumed / EVENTS_FILE).is_file():
        raise JobError(
            f"A queued job resumes a whole run, and {resumed} is no run folder. Name one."
        )
    if resumed is not None and resumed_run(job, resumed) is None and is_resumable(resumed):
        raise JobError(f"A queued job resumes {resumed} under that run's own name. Remove --name.")
    num_agents = job.agents.num_requested
    if job.script is not None and num_agents:  # The world size decides the global batch size.
        job = job.model_copy(update={"ranks": job.ranks or num_agents})
    most: int | None
    if job.deterministic:
        most = 1
    else:
        most = num_agents or job.ranks
    devices = request.device_range(_least_devices(job), most)
    checked, _, is_split = check_launch(in_pool(job, devices["min_devices"] or 1), resumed)
    is_language_model = isinstance(job.task, LanguageModelSpec)
    has_ranks = (checked.ranks or 1) > 1
    has_device_count = any((num_agents, request.min_devices, request.max_devices))
    memory_bytes = 0
    if is_language_model and not is_split:
        memory_bytes = least_whole_bytes(checked)
    values |= {
        "is_language_model": is_language_model,
        "has_ranks": has_ranks,
        "is_on_one_machine": has_ranks and not has_device_count,
        "memory_bytes": memory_bytes,
    }
    pinned = job.model_copy(update={"task": checked.task, "ranks": checked.ranks})
    return pinned, Submission.model_validate(values | devices)


def describe_offer(job: Job, frozen: Frozen) -> list[str]:
    """Say what was frozen, what other machines can receive, and what keeps the job from them."""
    plan = frozen.plan
    sent, withheld, needed = plan.divide(frozen.project)
    code = {name for name, item in sent.items() if is_code(name, item)}
    files = {name for name, item in sent.items() if item.kind != "folder"} - code
    phrases = ["the command, and the files that it writes"]
    if plan.kind != "command":
        phrases = replace(RunOffer.of(in_pool(job, 1)), ships_code=False).describe()
    listed = {
        "code": plan.shown(code),
        "inputs": plan.shown(files),
        "variables": name_files(plan.passed),
    }
    phrases += [f"the {kind}: {names}" for kind, names in listed.items() if names]
    lines = ["Other machines of the pool can receive:", *(f"  {each}" for each in phrases)]
    if plan.snapshot:
        snapshot = plan.relative(plan.snapshot)
        lines.insert(0, f"Its code and configuration are frozen in {snapshot}.")
    git = {f"{each}/.git" for each in plan.roots} & frozen.project.keys() - sent.keys()
    if plan.is_script:
        others = plan.shown((withheld.keys() - needed) | git)
        if others:
            lines.append(f"They do not get {others}.")
    if (job.ranks or 1) > 1:
        lines.append("Ranks on different machines need a barrier to read each other's files.")
    warnings = [plan.warning, *describe_missing_links(plan, frozen.project)]
    if plan.kind != "command":
        warnings += ignored_settings(in_pool(job, 1))
    lines += [f"{WARNING_PREFIX}{text}" for text in warnings if text]
    if plan.obstacle:
        lines.append(f"It stays on this machine. {plan.obstacle}")
    elif needed:
        lines.append(
            f"It runs only on machines that have the same {plan.shown(needed)}. {plan.how_to_send}"
        )
    elif plan.needed_variables:
        lines.append(
            f"It runs only on machines that have the same {name_files(plan.needed_variables)}. "
            "To send variables, name them with --env or --secret."
        )
    return [*map(printable, lines)]


def in_pool(job: Job, num_awaited: int) -> Job:
    """Return the job without agents of its own, and with what other machines need from it."""
    values = job.model_dump(by_alias=True)
    values["agents"] |= {"local": 0, "remote": num_awaited, "in_pool": True, "ship": can_ship(job)}
    return parse_job(values | {"share_data": job.share_data is not False}, "The queued job")


def _least_devices(job: Job) -> int:
    num_agents = portable_job(job, job.root, {}).agents.num_requested or 1
    teaching = getattr(job.task, "distillation", None)
    return max(num_agents, (teaching and teaching.teacher_stages) or 1)


def _check_keys(job: Job) -> None:
    if job.federation is not None:
        raise JobError("A federation cannot be queued. Start it with coterie federate.")
    chosen_by_pool = {
        "agents.speeds": job.agents.speeds,
        "agents.spares": job.agents.spares,
        "agents.key_minutes": job.agents.key_minutes,
        "backup_on": job.backup_on,
        "drill": job.drill,
        "engine": job.engine.kind != "local",
        "keys_folder": job.keys_folder,
    }
    for key, value in chosen_by_pool.items():
        if value:
            raise JobError(
                f"Queued jobs do not support `{key}`, because the pool provides their agents. "
                "Remove it from the job."
            )


def try_rewards(job: Job) -> None:
    """Load a job's rewards and tools, and call each reward once, as `--dry-run` does."""
    if isinstance(job.task, LanguageModelSpec) and job.task.online:
        from coterie.launch.jobs.post_training_job import check_functions

        check_functions(job.task, Path(job.root))


def _check_data(job: Job) -> None:
    for name in (name for names in data_paths(job).values() for name in names):
        paths = (Path(job.root, name), Path(job.root, split_part(name)[0]))
        is_found = any(path.exists() for path in paths) or glob.glob(name, root_dir=job.root)
        if not (is_on_hub(name) or is_found):
            raise JobError(f"The job's data {name} is not in {job.root}. Correct the path.")
