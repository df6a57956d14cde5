"""Starts a run: checks the job, opens its folder, and trains in this process or in several."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import replace
from datetime import date
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from coterie.cluster.host.local_workers import local_agent_names
from coterie.cluster.received.from_pretrained import using_backup_models
from coterie.cluster.transport.control.admission import to_agent_name
from coterie.config.hidden_secrets import hide_values_in
from coterie.config.installed import check_installed
from coterie.config.job import Job, Script, load_job, parse_job
from coterie.config.language_model import LanguageModelSpec
from coterie.config.named_code import check_named_code
from coterie.config.overrides import with_overrides
from coterie.config.reinforcement_specs import ReinforcementSpec
from coterie.config.run_names import script_run_name
from coterie.config.support import unsupported
from coterie.config.task_section import PretrainedSpec
from coterie.config.task_specs import MultiSpec
from coterie.data.pretrained.base_files import check_base_files, store_base_files
from coterie.data.pretrained.base_model import pinned, with_pinned_teacher
from coterie.data.pretrained.task_model import pinned_pretrained
from coterie.errors import EXIT_FAILED, CoterieError, JobError
from coterie.launch.result import RunResult
from coterie.launch.start.caller_requests import CallerRequests, callers_functions, check_offered
from coterie.launch.start.changed_scores import comparable_scores
from coterie.launch.start.command_clock import note_group_start
from coterie.launch.start.coordinator_supervisor import supervise_run
from coterie.launch.start.earlier_split import earlier_split, recording_split
from coterie.launch.start.early_imports import fork_server_for, stop_fork_server, stop_split_standby
from coterie.launch.start.script_mode import pin_script_mode
from coterie.launch.start.starting_point import find_starting_point, parent_of, with_resumed_start
from coterie.launch.start.stretched_schedule import with_stretched_schedule
from coterie.launch.start.training_data import record_training_data
from coterie.machine.compute.devices import announce_device, may_use_gpu, visible_gpus
from coterie.machine.compute.memory_limit import limit_environment
from coterie.machine.console.terminal import outliving_terminal
from coterie.machine.dependencies.torch_import import import_torch, reuse_freed_memory
from coterie.machine.host.keep_awake import keep_awake
from coterie.machine.network.addresses import host_of, is_loopback
from coterie.migrations.ddp_scripts import migrate_script_meta
from coterie.runs.checkpoints import checkpoint
from coterie.runs.checkpoints.manifest import read_meta
from coterie.runs.folder.backup_job import portable_job
from coterie.runs.folder.find_run import EVENTS_FILE
from coterie.runs.folder.run_folder import (
    ResumePoint,
    RunRefused,
    find_resume_point,
    open_run_folder,
)
from coterie.runs.log.event_log import StoredEvents
from coterie.runs.log.event_text import EventCallback
from coterie.runs.recorder import RunEnd, RunRecorder
from coterie.runs.tracker_processes import TrackerProcesses
from coterie.split.run.choice import is_split
from coterie.sync.parser import parse
from coterie.tracebacks import is_of_user_code, traceback_of

if TYPE_CHECKING:
    from coterie.launch.in_process.single_device import SingleDeviceRun
    from coterie.training.learner import LearnerSetup, ModelLearner

SCRIPT_START_TIMEOUT_S = 300.0  # a script first imports its modules and loads its data
MODEL_LOAD_TIMEOUT_S = 900.0  # an agent may first have to download a language model
Setups = Mapping[str, "LearnerSetup"]  # by task
OnBuilt = Callable[["ModelLearner"], object]


@outliving_terminal()
@keep_awake()
def launch(
    job: Job,
    runs: Path,
    resume: Path | None,
    show: EventCallback,
    setups: Setups | None = None,
    reserved: Path | None = None,
    on_built: OnBuilt | None = None,
) -> RunResult:
    """Run a job in a new folder under `runs`, or resume the run or checkpoint at `resume`.

    `setups` are tasks that are already built, for a job that trains in this process. `reserved` is
    an existing folder for a new run. Bad input raises a CoterieError and leaves no folder behind.
    If one task trains in this process, `on_built` gets its learner before any checkpoint is loaded.
    """
    if start := None if resume else find_starting_point(job, runs):
        job = job.model_copy(update={"start_from": start.path})
    job, resume_point, has_shards = check_launch(job, resume)
    parent = None if resume else parent_of(job, start)
    if resume_point and not setups:
        job = with_stretched_schedule(job, resume_point.checkpoint_folder)
    origin = resume_point.checkpoint_folder.absolute().parent.parent if resume_point else None
    split = earlier_split(job, Path(parent.folder) if parent else origin, is_resumed=not parent)
    requests = CallerRequests() if callers_functions(job) else None
    setups = setups and with_space_versions(setups, job)
    with (
        _with_variables(_workspace_variables(job)),
        open_run_folder(job, runs, resume, reserved, parent) as run_folder,
        _hiding_secrets(run_folder),
        using_backup_models(run_folder),
        recording_split(job, run_folder, split),
        comparable_scores(job, run_folder, resume_point, setups),
        closing(TrackerProcesses(run_folder, job.track)) as trackers,
    ):
        keep_base_files(job, run_folder)
        record_training_data(job, run_folder)
        if start is not None and job.script is None:  # The coordinator gives a script its weights.
            from coterie.launch.start import first_weights

            on_built = partial(first_weights.load_into_learner, job, start)
            if has_shards or not is_in_process(job):
                first_weights.write_first_checkpoint(job, start, run_folder)
                resume = run_folder
        if has_shards:
            stop_fork_server()
            show = trackers.watching(show)
            return supervise_run(run_folder, resume, show, is_split=True, requests=requests)
        stop_split_standby()
        if not is_in_process(job):
            note_group_start()
            with fork_server_for(job) as server:
                return supervise_run(run_folder, resume, trackers.watching(show), server)
        stop_fork_server()
        import_torch()
        run_single = partial(_run_single_device, on_built=on_built)
        train = _run_separate_tasks if job.has_separate_tasks else run_single
        limit = limit_environment(job.agents.memory)
        with _with_variables(limit), RunRecorder(run_folder, job, show) as run:
            return RunResult(run_folder, *train(job, run, resume_point, setups))


def check_launch(job: Job, resume: Path | None) -> tuple[Job, ResumePoint | None, bool]:
    """Check a job, and return it as it runs, its checkpoint, and whether its model is split."""
    if job.federation is not None:
        raise JobError(unsupported("federation/train"))
    _announce_device(job)
    job = _resolve_auto_values(job)
    _check_backup(job)
    check_kafka(job)
    check_named_code(job)
    check_offered(job)
    check_installed(job)
    resume_point = find_resume_point(job, resume)
    checkpoint_folder = resume_point.checkpoint_folder if resume_point else None
    job = with_resumed_start(job, checkpoint_folder) if checkpoint_folder else job
    job = pin_base_model(pin_versions(job, checkpoint_folder), checkpoint_folder)
    job = pin_script_mode(job, _resumed_meta(resume, checkpoint_folder))
    if job.task is not None and job.task.kind == "language_model":
        from coterie.split.run.optimizer_bits import pin_optimizer_bits

        job = pin_optimizer_bits(job, checkpoint_folder)
    return job, resume_point, is_split(job, checkpoint_folder)


def _resumed_meta(resume: Path | None, checkpoint_folder: Path | None) -> Mapping[str, Any]:
    if checkpoint_folder is not None:
        log = checkpoint_folder.absolute().parent.parent / EVENTS_FILE
        events = StoredEvents(log) if log.is_file() else ()
        return migrate_script_meta(read_meta(checkpoint_folder)[1], events)
    if resume is None:
        return {}
    return {"job": load_job(resume / "job.yaml").model_dump(by_alias=True), "has_real_ranks": True}


def _announce_device(job: Job) -> None:
    if job.engine.kind != "local":
        return
    is_alone = job.agents.local in ("auto", 1) and not job.agents.remote and job.script is None
    if is_alone and may_use_gpu():  # It probably trains here, so no child needs to ask PyTorch.
        import_torch("coterie.machine.compute.torch_device")
    announce_device(num_agents=None if job.agents.local == "auto" else job.agents.local)


def check_kafka(job: Job) -> None:
    """Raise JobError if a job that must be encrypted sends its updates to a remote broker."""
    if job.encrypt and job.knowledge and job.knowledge.store and job.agents.num_requested != 1:
        brokers = job.knowledge.store.split("/")[2].split(",")
        if not all(is_loopback(host_of(each)) for each in brokers):
            raise JobError(
                "Knowledge updates cannot be encrypted on their way through Kafka. Remove "
                "`knowledge.store` from the job, or pass --no-encrypt if you trust the network."
            )


def _check_backup(job: Job) -> None:
    """Refuse a backup that no other machine could keep or resume."""
    if job.backup_on is None:
        return
    if job.backup_on in local_agent_names(job) or to_agent_name(job.backup_on) != job.backup_on:
        raise JobError(
            f"`backup_on` is {job.backup_on!r}, but no other machine can join with that name. Use "
            "the other machine's host name, or the --name with which it joins."
        )
    if is_in_process(job):
        raise JobError(
            f"{job.backup_on} cannot keep a backup, because no other machine can join this run. "
            "Add --invite, or remove `backup_on`."
        )
    portable_job(job, job.root, {})


def _workspace_variables(job: Job) -> dict[str, str]:
    if job.engine.kind != "ray" and (job.agents.in_pool or not job.engine.has_workspace):
        return {}
    if job.sends_workspace and not job.agents.ship:
        raise JobError(
            "--input, --env and --secret are sent with the job's code, which this run does not "
            "offer. Use --invite without `agents.ship=false`, or remove them."
        )
    from coterie.cluster.workspaces.project_offer import run_variables

    return run_variables(job)


@contextmanager
def _hiding_secrets(run_folder: Path) -> Iterator[None]:
    """Remove the values of `--secret` from the logs to which agents write directly."""
    try:
        yield
    finally:
        for log in run_folder.glob("*.log"):
            hide_values_in(log)


@contextmanager
def _with_variables(variables: Mapping[str, str]) -> Iterator[None]:
    """Set environment variables in this process until the block ends."""
    earlier = {name: os.environ[name] for name in variables if name in os.environ}
    os.environ.update(variables)
    try:
        yield
    finally:
        for name in variables:
            os.environ.pop(name, None)
        os.environ.update(earlier)


def is_in_process(job: Job) -> bool:
    """Return whether a job trains in this process: with one local agent and no script."""
    is_single = job.agents.num_requested == 1 and job.agents.remote == 0 and job.script is None
    return is_single and job.engine.kind == "local"


def script_job(
    path: Path, args: Sequence[str], settings: Mapping[str, Any], overrides: Sequence[str] = ()
) -> Job:
    """Return the job that runs a script, with `settings` and then `a.b=value` overrides.

    >>> job = script_job(Path(__file__), ["--lr", "0.1"], {"agents": 3})
    >>> job.name, job.agents.local, job.script.args
    ('choose_trainer', 3, ['--lr', '0.1'])
    """
    data: dict[str, Any] = {
        "name": script_run_name(path.stem),
        **{key: value for key, value in settings.items() if value is not None},
    }
    num_local = {} if settings.get("agents") is None else {"local": settings["agents"]}
    data["agents"] = {"join_timeout_s": SCRIPT_START_TIMEOUT_S, **num_local}
    data = with_overrides(data, overrides)
    data |= {
        "script": Script.from_path(path, args).model_dump(),
        "root": str(path.parent.resolve()),
    }
    return parse_job(data, " with --set ".join((str(path), *overrides)))


def _resolve_auto_values(job: Job) -> Job:
    """Replace each `auto` that is known before the run, and validate the job again."""
    if job.script is not None:  # the script may have been edited before a resume
        script = Script.from_path(Path(job.root, job.script.path), job.script.args)
        job = job.model_copy(update={"script": script})
    if job.strategy != "auto":
        _check_strategy(job)
    if job.script is not None and (job.batch != 1 or job.agents.spares):
        raise JobError(unsupported("script/batch" if job.batch != 1 else "script/agents.spares"))
    has_timeout = "join_timeout_s" in job.agents.model_fields_set
    if isinstance(job.task, LanguageModelSpec) and not has_timeout:
        agents = job.agents.model_copy(update={"join_timeout_s": MODEL_LOAD_TIMEOUT_S})
        job = job.model_copy(update={"agents": agents})
    if job.engine.kind == "ray":
        from coterie.engines.ray.cluster_probe import resolve_ray_job

        _workspace_variables(job)  # A missing one is reported before the cluster is contacted.
        return resolve_ray_job(job)
    num_local = max(1, len(visible_gpus())) if job.agents.local == "auto" else job.agents.local
    data = job.model_dump(by_alias=True, mode="json")
    data["agents"]["local"] = num_local
    resolved = parse_job(data)
    agent_names = local_agent_names(resolved)
    if job.drill is not None and job.drill.kill not in agent_names:
        known = ", ".join(agent_names) or "none"
        raise JobError(
            f"`drill.kill` is {job.drill.kill}, which is not an agent of this machine ({known}). "
            "Name one of these."
        )
    return resolved


def _check_strategy(job: Job) -> None:
    """Refuse an invalid strategy, or one that is not as deterministic or exact as the job asks."""
    from coterie.planner.deterministic import check_deterministic
    from coterie.planner.exact import check_exact

    strategy = parse(job.strategy)
    if job.deterministic:
        check_deterministic(strategy)
    if job.exact:
        check_exact(strategy)


def _run_single_device(
    job: Job,
    run: RunRecorder,
    resume_point: ResumePoint | None,
    setups: Setups | None,
    on_built: OnBuilt | None,
) -> RunEnd:
    from coterie.launch.in_process.single_device import SingleDeviceRun
    from coterie.machine.compute.torch_device import best_device
    from coterie.training.job_setup import setup_from_job

    reuse_freed_memory()
    try:
        (setup,) = setups.values() if setups else (setup_from_job(job, best_device()),)
        device_run = SingleDeviceRun(job, setup, run)
        if on_built is not None:
            on_built(device_run.learner)
        if resume_point is not None:
            device_run.restore(checkpoint.load(resume_point.checkpoint_folder))
    except CoterieError as error:
        raise RunRefused(f"{error}\n{traceback_of(error)}".strip()) from None
    try:
        return device_run.train(resume_point.skipped_warning if resume_point else "")
    except Exception as error:
        return _fail(device_run, error, reraises=bool(setups))


def _fail(device_run: SingleDeviceRun, error: Exception, reraises: bool) -> RunEnd:
    """End a run that an exception has interrupted.

    With `reraises`, an exception of the user's own code is raised again for the Python caller.
    """
    if not is_of_user_code(error):
        return device_run.run.fail(str(error))
    reason = device_run.fail_by(error).summary["error"]
    if reraises and not isinstance(error, CoterieError):
        error.add_note(reason)
        if argument := RunResult(device_run.run.folder, EXIT_FAILED, {}).resume_argument:
            error.add_note(f"to resume: coterie.train(..., {argument})")
        raise error
    text = f"{reason}\n{traceback_of(error)}"
    if not device_run.num_steps:
        raise RunRefused(text) from None
    return RunEnd(EXIT_FAILED, {"error": text})


def _run_separate_tasks(
    job: Job, run: RunRecorder, resume_point: ResumePoint | None, setups: Setups | None
) -> RunEnd:
    from coterie.launch.in_process.separate_tasks import train_separate_tasks

    return train_separate_tasks(job, run, local_agent_names(job), setups, resume_point)


def _stored_task(checkpoint_folder: Path | None) -> Mapping[str, Any] | None:
    """Return the `task` section in the checkpoint that is resumed, or None for a new run."""
    if checkpoint_folder is None:
        return None
    meta: Mapping[str, Any] = read_meta(checkpoint_folder)[1]
    return meta.get("job", {}).get("task") or {}


def pin_versions(job: Job, checkpoint_folder: Path | None) -> Job:
    """Give a job's task the checkpoint's versions of its rules, or else the newest."""
    if job.task is None:
        return job
    return job.model_copy(update={"task": job.task.pinned(_stored_task(checkpoint_folder))})


def pin_base_model(job: Job, checkpoint_folder: Path | None) -> Job:
    """Give a job the exact revision of its base model, or that of the checkpoint."""
    if job.base_model is None:
        return job
    resumed = _stored_task(checkpoint_folder)
    spec: PretrainedSpec | LanguageModelSpec
    if isinstance(job.task, PretrainedSpec):
        spec = pinned_pretrained(job.task, job.root, resumed)
    else:
        spec = _pinned_language_model(job, resumed)
    if checkpoint_folder is not None:
        check_base_files(spec, job.root, checkpoint_folder.absolute().parent.parent)
    return job.model_copy(update={"task": spec})


def keep_base_files(job: Job, run_folder: Path) -> None:
    """Store the small files of a job's base model in its run, or else refuse the run."""
    try:
        store_base_files(job.task, job.root, run_folder)
    except OSError as error:
        raise RunRefused(
            f"Cannot copy the configuration and tokenizer of the base model to {run_folder} "
            f"({error}). Free some space, or set --runs."
        ) from None
    except CoterieError as error:
        raise RunRefused(str(error)) from None


def _pinned_language_model(job: Job, resumed: Mapping[str, Any] | None) -> LanguageModelSpec:
    """Return a job's task with its revisions and LoRA targets, or with those of `resumed`."""
    assert isinstance(job.task, LanguageModelSpec)
    is_continued = resumed and resumed.get("kind") == job.task.kind
    before = LanguageModelSpec.model_validate(resumed) if is_continued else None
    spec = pinned(job.task, job.root, resumed).with_prompts(before, date.today())
    import_torch()
    from coterie.llm.quantization.quantized_model import check_base
    from coterie.llm.training.start_adapter import adapter_digest, find_adapter
    from coterie.llm.training.trained_weights import with_targets

    check_base(spec, job.root, is_resumed=bool(resumed))
    spec = with_pinned_teacher(spec, job.root, before)
    if spec.adapter:
        digest = adapter_digest(find_adapter(spec.adapter, spec.adapter_revision, job.root))
        spec = spec.model_copy(update={"adapter_revision": digest})
    if before is None and spec.objective is None:
        from coterie.launch.start.data_needs import fitted_to_data

        spec = fitted_to_data(spec, job.root, has_guests=job.federation is not None)
    if spec.lora and not spec.lora.targets:
        spec = with_targets(spec, job.root)
    return spec


def with_space_versions(setups: Setups, job: Job) -> dict[str, LearnerSetup]:
    """Update setups that were built before the job's versions were pinned."""
    changed = dict(setups)
    for name, setup in setups.items():
        spec = job.named_tasks.get(name, job.task)
        task = cast("Any", setup.task)
        if isinstance(spec, ReinforcementSpec) and spec.space_version != task.space_version:
            changed[name] = replace(setup, task=replace(task, space_version=spec.space_version))
        if isinstance(spec, MultiSpec) and spec.balance_version != task.balance_version:
            changed[name] = replace(setup, task=task.with_balance_version(spec.balance_version))
    return changed
