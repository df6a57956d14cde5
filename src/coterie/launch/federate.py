"""`coterie.federate`: simulates a federation from Python."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any, TypedDict, Unpack

from rich.console import Console

from coterie.config.installed import installed_trackers
from coterie.config.job import Job, parse_job
from coterie.errors import CoterieError, JobError
from coterie.federation.networked import NetworkLink
from coterie.federation.owner import OwnerAgent
from coterie.federation.schedule import MakeScheduler
from coterie.federation.server import FederatedRun, GuestLink
from coterie.federation.simulated import SimulatedLink, simulated_data
from coterie.launch.result import RunResult
from coterie.launch.train import MakeOptimizer, describe_job, reference_to
from coterie.monitor.error_lines import print_error
from coterie.monitor.screen import choose_screen
from coterie.runs import checkpoint
from coterie.runs.event_text import EventCallback
from coterie.runs.recorder import RunRecorder
from coterie.runs.run_folder import RunRefused, open_run_folder
from coterie.runs.tracker_processes import TrackerProcesses
from coterie.serving.raw_tables import federated_task, transform_of, with_transformed_tables
from coterie.tasks.base import NamedTask
from coterie.tasks.kinds import validate_task
from coterie.tasks.samples import resolve_dataset


class FederateOptions(TypedDict, total=False):
    """Further arguments of `federate`."""

    federation: Mapping[str, Any]  # as in a job file; `trusted` is the data set itself
    privacy: Mapping[str, Any]
    scheduler: MakeScheduler  # steps once in each round
    strategy: str  # compresses uploads
    seed: int
    score_every: int
    track: str | Sequence[str]  # experiment trackers
    runs: str | Path
    resume: str | Path
    show: EventCallback  # called with every event; a screen by default


def federate(
    task: NamedTask,
    optimizer: MakeOptimizer,
    batch: int,
    until: Mapping[str, float],
    guests: int | Sequence[str] | Mapping[str, Any],
    **options: Unpack[FederateOptions],
) -> RunResult:
    """Learn a task with simulated guests, until a metric or a number of rounds or minutes.

    `guests` are a number or names, among which the task's training data are split; or by name a
    data set, or a tuple (train, test). The model is scored on the task's test data. Raises
    CoterieError for bad input.

    >>> import tempfile, torch
    >>> from coterie.tasks import Supervised
    >>> pairs = torch.utils.data.TensorDataset(torch.eye(2), torch.tensor([0, 1]))
    >>> task = Supervised("eye", torch.nn.Linear(2, 2), pairs, pairs)
    >>> with tempfile.TemporaryDirectory() as runs:
    ...     result = federate(task, torch.optim.SGD, 1, {"rounds": 3}, 2, runs=runs, show=len)
    >>> result.exit_code, result.summary["rounds"]
    (0, 3)
    """
    if unknown := options.keys() - FederateOptions.__optional_keys__:
        raise JobError(
            f"expected one of {', '.join(FederateOptions.__annotations__)}, found {min(unknown)}; "
            "keys of the job's federation go into federation={...}"
        )
    settings = {**options.get("federation", {})}
    settings["guests"] = guests if isinstance(guests, int | str) else list(guests)
    if (trusted := settings.get("trusted")) is not None:
        settings["trusted"], trusted = reference_to(trusted), resolve_dataset("trusted", trusted)
    data = describe_job([task], optimizer, batch, until, {})
    del data["agents"]
    data |= {key: value for key, value in options.items() if key not in ("runs", "resume", "show")}
    if (scheduler := options.get("scheduler")) is not None:
        data["scheduler"] = reference_to(scheduler)
    job = parse_job({**data, "federation": settings}, "coterie.federate")
    task = with_transformed_tables(task, transform_of(job, task))
    owner = OwnerAgent(job, validate_task(task), optimizer, trusted, scheduler)
    link = SimulatedLink(
        owner, simulated_data(owner, guests if isinstance(guests, Mapping) else None)
    )
    runs = Path(options.get("runs", "runs"))
    resume = Path(options["resume"]) if "resume" in options else None
    if "show" in options:
        return run_federation(owner, link, runs, resume, options["show"])
    with closing(choose_screen(Console())) as screen:
        result = run_federation(owner, link, runs, resume, screen.show)
    if "error" in result.summary:
        print_error(str(result.summary["error"]))
    return result


def launch_federation(
    job: Job, is_simulated: bool, runs: Path, resume: Path | None, show: EventCallback
) -> RunResult:
    """Run a job with real guests, or with simulated ones; bad input raises a CoterieError."""
    owner = OwnerAgent(job, federated_task(job))
    link: GuestLink = (
        SimulatedLink(owner, simulated_data(owner, None))
        if is_simulated
        else NetworkLink(owner.terms(), owner.settings.names, job.listen, job.given_keys)
    )
    return run_federation(owner, link, runs, resume, show)


def run_federation(
    owner: OwnerAgent, link: GuestLink, runs: Path, resume: Path | None, show: EventCallback
) -> RunResult:
    """Run a federation in a new folder under `runs`, or resume one. Bad input raises an error."""
    job, trackers = owner.job, installed_trackers(owner.job.track)
    if owner.personal and not owner.has_train_data:
        raise JobError(
            "With `federation.personal`, the owner needs training data to fit its own personal "
            "parameters, but the job has only test data. Add `task.train`."
        )
    saved, warning = checkpoint.load_resumable(resume) if resume else (None, "")
    with (
        open_run_folder(job, runs, resume) as folder,
        closing(TrackerProcesses(folder, trackers)),
        RunRecorder(folder, job, show) as run,
    ):
        try:
            federation = FederatedRun(owner, link, run, saved)
        except CoterieError as error:
            raise RunRefused(str(error)) from None
        return RunResult(folder, *federation.train(warning))
