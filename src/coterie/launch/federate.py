"""Starts federations, from Python with `coterie.federate` or from a job file."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any, Unpack

from coterie.config.installed import installed_trackers
from coterie.config.job import Job, load_run_job, parse_job
from coterie.config.named_code import THIS_PROCESS
from coterie.config.task_section import PretrainedSpec
from coterie.data.samples.split_record import SplitRecord, current_record, following
from coterie.errors import CoterieError, JobError
from coterie.federation.networked import NetworkLink
from coterie.federation.noise_forecast import check_guest_noise
from coterie.federation.owner import OwnerAgent, owner_task
from coterie.federation.server import FederatedRun, GuestLink
from coterie.federation.simulated import SimulatedLink, simulated_data, simulated_holdout
from coterie.federation.split_history import OwnerHistory
from coterie.launch.display.joining import python_screen
from coterie.launch.result import RunResult
from coterie.launch.start.choose_trainer import keep_base_files, pin_base_model, pin_versions
from coterie.launch.start.earlier_split import earlier_split, recording_split
from coterie.launch.start.first_weights import load_first_weights
from coterie.launch.start.starting_point import find_starting_point, parent_of, with_resumed_start
from coterie.launch.train import (
    MakeOptimizer,
    RunOptions,
    check_options,
    describe_job,
    reference_to,
    resumed_path,
    start_with_options,
)
from coterie.machine.console.terminal import outliving_terminal
from coterie.machine.host.keep_awake import keep_awake
from coterie.runs.checkpoints import checkpoint
from coterie.runs.checkpoints.manifest import read_meta
from coterie.runs.folder.run_folder import RunRefused, open_run_folder
from coterie.runs.log.event_text import EventCallback
from coterie.runs.recorder import RunRecorder
from coterie.runs.tracker_processes import TrackerProcesses
from coterie.serving.inputs.raw_tables import transform_of, with_transformed_tables
from coterie.tasks.base import NamedTask
from coterie.tasks.building.kinds import validate_task
from coterie.tasks.datasets.samples import resolve_dataset


class FederateOptions(RunOptions, total=False):
    """The keyword arguments of `federate`."""

    federation: Mapping[str, Any]
    privacy: Mapping[str, Any]


def federate(
    task: NamedTask,
    optimizer: MakeOptimizer,
    batch: int,
    until: Mapping[str, float],
    guests: int | Sequence[str] | Mapping[str, Any],
    **options: Unpack[FederateOptions],
) -> RunResult:
    """Train a task by federated learning with simulated guests, all in this process.

    The global model is evaluated on the task's test data.

    Args:
        task: The task.
        optimizer: A function that creates each guest's optimizer from the model's parameters.
        batch: The batch size of each guest.
        until: The stop conditions, such as `{"rounds": 50}`. The keys are `rounds`, `minutes` and
            the task's metrics. The first one reached ends the run.
        guests: A number of guests or their names, among which the task's training data is split.
            A mapping instead gives each guest its own data set, or a tuple of training and test
            data.
        **options: The keyword arguments below, and these keys of the job file: `name`, `seed`,
            `strategy`, `privacy`, `deterministic`, `score_every`, `best`, `checkpoint_every_s`,
            `keep_checkpoints`, `track` and `root`. An option that is None has its default.

    Keyword Args:
        federation: The `federation` section of a job file, without `guests`. Its key `trusted`
            takes the data set itself.
        scheduler: A function that creates a learning-rate scheduler from the optimizer. The
            scheduler steps once per round.
        runs: The folder in which the run folder is created. The default is "runs".
        resume: The result, run folder or checkpoint folder to resume from.
        start_from: The run from whose best weights the new run starts, as in `coterie.train`.
        show: A function that is called with each event, instead of showing progress on the screen.

    Returns:
        The run's folder, exit code and summary. Check `exit_code`, because a run that fails or is
        interrupted after it has started also returns a result.

    Raises:
        JobError: If an argument is invalid or unknown.
        CoterieError: If the run cannot start, for example because its checkpoint is damaged.

    >>> import tempfile, torch
    >>> from coterie.tasks import Supervised
    >>> pairs = torch.utils.data.TensorDataset(torch.eye(2), torch.tensor([0, 1]))
    >>> task = Supervised("eye", torch.nn.Linear(2, 2), pairs, pairs)
    >>> with tempfile.TemporaryDirectory() as runs:
    ...     result = federate(task, torch.optim.SGD, 1, {"rounds": 3}, 2, runs=runs, show=len)
    >>> result.exit_code, result.summary["rounds"]
    (0, 3)
    """
    check_options("coterie.federate", options, FederateOptions.__optional_keys__)
    settings = {**(options.get("federation") or {})}
    if "guests" in settings:
        raise JobError(
            "Pass the guests as the argument `guests`, and remove them from `federation`."
        )
    settings["guests"] = guests if isinstance(guests, int | str) else list(guests)
    if (trusted := settings.get("trusted")) is not None:
        settings["trusted"], trusted = reference_to(trusted), resolve_dataset("trusted", trusted)
    data = describe_job([task], optimizer, batch, until, options)
    job = parse_job({**data, "federation": settings}, "coterie.federate")
    saved = _checkpoint_of(resumed_path(options))
    origin = _origin(job, saved, Path(options.get("runs") or "runs"))
    job = _pin_split(job, saved, origin)
    history = _history_after(origin, job)
    task = with_transformed_tables(task, transform_of(job, task))
    owner = OwnerAgent(job, validate_task(task), optimizer, trusted, options.get("scheduler"))
    given = guests if isinstance(guests, Mapping) else None
    link = SimulatedLink(owner, simulated_data(owner, given, history))
    start = partial(run_federation, owner, link, history=history)
    screen = python_screen(options.get("show"))
    return start_with_options("coterie.federate", start, options, screen)


def launch_federation(
    job: Job, is_simulated: bool, runs: Path, resume: Path | None, show: EventCallback
) -> RunResult:
    """Run a job with real or simulated guests. Bad input raises a CoterieError."""
    saved = _checkpoint_of(resume)
    if isinstance(job.task, PretrainedSpec):  # The owner holds out a part of its table or folder.
        job = pin_versions(job, saved)
    origin = _origin(job, saved, runs)
    job = _pin_split(pin_base_model(job, saved), saved, origin)
    history = _history_after(origin, job)
    with following(earlier_split(job, origin, is_resumed=bool(saved))):
        owner = OwnerAgent(job, owner_task(job, history))
        split = current_record()
    if is_simulated:
        link: GuestLink = SimulatedLink(owner, simulated_data(owner, None, history))
    else:
        if saved is None:
            check_guest_noise(job, owner.layout.size)
        terms = owner.terms().model_copy(update={"lineage_id": history.lineage_id})
        link = NetworkLink(terms, owner.settings.names, job.listen, job.given_keys)
    own_split = split if len(split.trained) else None
    return run_federation(owner, link, runs, resume, show, own_split, history)


def _origin(job: Job, checkpoint_folder: Path | None, runs: Path) -> Path | None:
    """Return the folder of the run that a job resumes or starts from."""
    if checkpoint_folder is not None:
        return checkpoint_folder.absolute().parents[1]
    return start.folder if (start := find_starting_point(job, runs)) else None


def _job_in(run: Path | None) -> Job | None:
    return load_run_job(run) if run and (run / "job.yaml").is_file() else None


def _history_after(origin: Path | None, job: Job) -> OwnerHistory:
    if origin is None or (before := _job_in(origin)) is None:
        return OwnerHistory()
    history = OwnerHistory.after(origin)
    if before.federation is not None:
        is_unsplit = not simulated_holdout(before)
    else:
        train, earlier = (getattr(each.task, "train", "") for each in (job, before))
        is_named = train and not getattr(train, "call", "").startswith(THIS_PROCESS)
        assert job.federation is not None
        is_unsplit = bool(is_named and train == earlier and not job.federation.simulation.data)
    history.unsplit_run = origin if is_unsplit else None
    return history


def _checkpoint_of(resume: Path | None) -> Path | None:
    return checkpoint.load_resumable(resume, reads_files=False)[0].folder if resume else None


def _pin_split(job: Job, checkpoint_folder: Path | None, origin: Path | None) -> Job:
    """Give a job the split of its checkpoint or its parent, or else the default one."""
    assert job.federation is not None
    wanted = job.federation.split
    split: str | None = wanted or "content"
    if checkpoint_folder is not None:
        meta: Mapping[str, Any] = read_meta(checkpoint_folder)[1]
        stored = meta.get("job", {}).get("federation") or {}
        split = stored.get("split")  # Without this key, a run was split at random.
    elif (before := _job_in(origin)) and before.federation:
        split = before.federation.split
    if wanted not in (None, split or "random"):
        raise JobError(
            f"The run began with `federation.split: {split or 'random'}`, so another split "
            "would hold out samples that it has trained on. Remove the key, or start a new run."
        )
    return job.model_copy(update={"federation": job.federation.model_copy(update={"split": split})})


@keep_awake()
@outliving_terminal()
def run_federation(
    owner: OwnerAgent,
    link: GuestLink,
    runs: Path,
    resume: Path | None,
    show: EventCallback,
    split: SplitRecord | None = None,
    history: OwnerHistory | None = None,
) -> RunResult:
    """Run a federation in a new folder under `runs`, or resume one. Bad input raises an error.

    `split` is the record of the owner's table or images, and `history` that of all other splits.
    """
    job = owner.job
    if start := None if resume else find_starting_point(job, runs):
        job = job.model_copy(update={"start_from": start.path})
        owner.start_from(partial(load_first_weights, job, start))
    trackers = installed_trackers(owner.job.track)
    if owner.personal and not owner.has_train_data:
        raise JobError(
            "With `federation.personal`, the owner needs training data to fit its own personal "
            "parameters, but the job has only test data. Add `task.train`."
        )
    saved, warning = checkpoint.load_resumable(resume) if resume else (None, "")
    job = with_resumed_start(job, saved.folder) if saved else job
    owner.job = job
    with (
        open_run_folder(
            job, runs, resume, parent=None if resume else parent_of(job, start)
        ) as folder,
        recording_split(job, folder, split),
        closing(TrackerProcesses(folder, trackers)),
        RunRecorder(folder, job, show) as run,
    ):
        keep_base_files(job, folder)
        try:
            if history is not None:
                history.write(folder)
            federation = FederatedRun(owner, link, run, saved)
        except CoterieError as error:
            raise RunRefused(str(error)) from None
        return RunResult(folder, *federation.train(warning))
