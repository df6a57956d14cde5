"""Implements `coterie.train`, which turns Python objects into a job and runs it."""

from __future__ import annotations

import functools
import inspect
import operator
import os
import sys
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import asdict
from pathlib import Path
from typing import Any, Literal, TypedDict, Unpack

from torch import nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

import coterie
from coterie.config.federation import Federation
from coterie.config.job import Job, parse_job
from coterie.config.named_code import THIS_PROCESS
from coterie.config.support import unsupported
from coterie.errors import JobError
from coterie.launch.display.joining import showing_in_python
from coterie.launch.jobs.run_settings import RunSettings
from coterie.launch.options import check_names
from coterie.launch.result import RunResult
from coterie.launch.start.choose_trainer import is_in_process, launch
from coterie.launch.start.starting_point import StartingPoint
from coterie.machine.compute.torch_device import best_device
from coterie.machine.console.terminal import outliving_terminal
from coterie.monitor.error_lines import print_error
from coterie.monitor.keras_callbacks import KerasCallbacks
from coterie.runs.folder.job_runs import name_of_run
from coterie.runs.folder.run_argument import Run, name_of_argument
from coterie.runs.limits import BUDGET_KEYS
from coterie.runs.log.event_text import EventCallback
from coterie.tasks.base import NamedTask
from coterie.tasks.building.kinds import check_stop_conditions, validate_task
from coterie.tasks.building.references import instantiate
from coterie.tasks.keras import find_lower_is_better
from coterie.tasks.multi_task.task import MultiTask
from coterie.tasks.multi_task.weighing import GradientConflictRule, LossWeighting
from coterie.tasks.prototypes import Prototypes
from coterie.tasks.reinforcement.base import ReinforcementTask
from coterie.tasks.supervised import Supervised
from coterie.training.learner import LearnerSetup

MakeOptimizer = Callable[..., Optimizer]
MakeScheduler = Callable[..., LRScheduler]


class RunOptions(TypedDict, total=False):
    """The keyword arguments that `train` and `federate` share."""

    runs: str | Path
    resume: Run | None
    start_from: Run
    show: EventCallback | None
    scheduler: MakeScheduler | None
    # Keys of the job file.
    name: str
    seed: int
    strategy: str
    deterministic: bool
    checkpoint_every_s: float | Literal["auto"]
    keep_checkpoints: int
    score_every: int
    best: str | Mapping[str, str]
    track: str | Sequence[str]
    root: str


class TrainOptions(RunOptions, total=False):
    """The keyword arguments of `train`."""

    scheduler_every: Literal["epoch", "step"]
    priority: Mapping[str, float]
    invite: bool
    # Keys of the job file.
    agents: int | Mapping[str, Any]
    exact: bool
    trade_quality: bool
    engine: Mapping[str, Any]
    listen: str
    keys_folder: str
    share_data: bool
    keep_samples: bool
    data_cache: int | str
    encrypt: bool
    backup_on: str
    knowledge: Mapping[str, Any]
    baselines: Sequence[str]
    drill: Mapping[str, Any]


def train(
    task: NamedTask | Sequence[NamedTask],
    optimizer: MakeOptimizer | None = None,
    batch: int | None = None,
    until: Mapping[str, float] | None = None,
    **options: Unpack[TrainOptions],
) -> RunResult:
    """Train a task, and record the run in a run folder.

    By default, one agent trains in this process with a plain PyTorch loop, and the task may
    contain any objects. Several agents are separate processes that each build the task. The model,
    data sets, loss, metrics, optimizer and scheduler must then be functions or classes at the top
    level of a module, or a `functools.partial` of one with plain keyword values.

    Args:
        task: The task. Several tasks are trained separately, each with its own model.
        optimizer: A function that creates the optimizer from the model's parameters. Reinforcement
            learning tasks have a default.
        batch: The number of samples per step, over all agents. Reinforcement learning tasks have a
            default.
        until: The stop conditions, such as `{"epochs": 10, "accuracy": 0.95}`. The keys are
            `epochs`, `steps`, `minutes` and the task's metrics. The first one reached ends the run.
        **options: The keyword arguments below, and these keys of the job file: `name`, `seed`,
            `agents`, `strategy`, `exact`, `trade_quality`, `deterministic`, `score_every`, `best`,
            `checkpoint_every_s`, `keep_checkpoints`, `track`, `knowledge`, `engine`, `listen`,
            `keys_folder`, `share_data`, `keep_samples`, `data_cache`, `encrypt`, `backup_on`,
            `baselines`, `drill` and `root`. An option that is None has its default.

    Keyword Args:
        scheduler: A function that creates a learning-rate scheduler from the optimizer.
        scheduler_every: When the scheduler steps: after each "epoch" (the default) or "step".
        priority: The weight of each of several tasks, by name. The default is 1.
        invite: Whether to listen on the network and print a code for other machines, as `--invite`
            does. By default, only a resumed run that has invited before does that.
        runs: The folder in which the run folder is created. The default is "runs".
        resume: The result, run folder or checkpoint folder to resume from.
        start_from: The run from whose best weights the new run starts: its name, its folder or its
            result. A checkpoint's folder names other weights.
        show: A function that is called with each event, instead of showing progress on the screen.

    Returns:
        The run's folder, exit code and summary. Check `exit_code`, because a run that fails or is
        interrupted after it has started also returns a result.

    Raises:
        JobError: If an argument is invalid or unknown.
        CoterieError: If the run cannot start, for example because its checkpoint is damaged.
        Exception: Whatever the task's own code raises while one task trains in this process. The
            run is saved first.

    >>> import tempfile, torch
    >>> from coterie.tasks import Supervised
    >>> pairs = torch.utils.data.TensorDataset(torch.eye(2), torch.tensor([0, 1]))
    >>> task = Supervised("eye", lambda: nn.Linear(2, 2), pairs, pairs)
    >>> with tempfile.TemporaryDirectory() as runs:
    ...     sgd = functools.partial(torch.optim.SGD, lr=0.1)
    ...     result = train(task, sgd, 2, {"steps": 3}, runs=runs, show=lambda event: None)
    >>> result.exit_code, result.summary["steps"]
    (0, 3)
    """
    check_options("coterie.train", options, TrainOptions.__optional_keys__)
    tasks = _check_tasks(task)
    data = describe_job(tasks, optimizer, batch, until, options)
    job = _job_with_invitation(data, options)
    setups = None
    if not is_in_process(job):
        parts = {key: data.get(key, {}) for key in ("optimizer", "scheduler")}
        _check_importable({**data["task"], **parts})
    if isinstance(show := options.get("show"), KerasCallbacks):
        show.prepare(job, find_lower_is_better(_metrics_of(tasks[0])), is_in_process(job))
    if is_in_process(job):
        setups = _build_setups(job, tasks, optimizer or _optimizer_of(job), options)
    start = functools.partial(launch, job, setups=setups)
    screen = showing_in_python(job, options.get("invite"), show)
    return start_with_options("coterie.train", start, options, screen)


def _job_with_invitation(data: Mapping[str, Any], options: TrainOptions) -> Job:
    """Return the job of a call, opened to other machines if the call or its resumed run invites."""
    invite = options.get("invite")
    if invite is not None and not isinstance(invite, bool):
        raise JobError(f"`invite` is {invite!r:.60}. Pass True or False.")
    agents = data.get("agents", 1)
    given_keys = [key for key in data if key in options]
    if isinstance(agents, Mapping):
        given_keys += [f"agents.{key}" for key in agents]
    settings = RunSettings(invite=invite)
    if invite and agents == 0:  # A job without agents is invalid until it has remote ones.
        settings = RunSettings(invite=True, agents=0)
        agents = 1
    job = settings.with_invitation(
        parse_job({**data, "agents": agents}, "coterie.train"), given_keys
    )
    return settings.with_earlier_invitation(job, resumed_path(options), given_keys)


@outliving_terminal()
def start_with_options(
    function: str,
    start: Callable[[Path, Path | None, EventCallback], RunResult],
    options: RunOptions,
    screen: AbstractContextManager[EventCallback],
) -> RunResult:
    """Call `start` with `runs`, `resume` and the screen. Without `show`, report a failure."""
    runs = Path(options.get("runs") or "runs")
    resume_path = resumed_path(options)
    with screen as on_event:
        result = start(runs, resume_path, on_event)
    if options.get("show") is not None:
        return result
    if result.exit_code and result.resume_argument:
        print(f"to resume: {function}(..., {result.resume_argument})", file=sys.stderr)
    if "error" in result.summary:
        print_error(str(result.summary["error"]))
    return result


def check_options(function: str, options: Mapping[str, object], known: Collection[str]) -> None:
    """Raise JobError for a keyword argument that `train` or `federate` cannot use."""
    advice = dict.fromkeys(
        ("federation", "privacy", "guests"), "Use coterie.federate() to train with guests."
    )
    if "federation" in known:
        advice |= {
            key: f"Pass federation={{{key!r}: ...}} instead." for key in Federation.model_fields
        }
    for key in ("lr", "learning_rate"):
        advice[key] = "Pass an optimizer such as functools.partial(torch.optim.Adam, lr=...)."
    advice |= {key: f"Pass until={{{key!r}: ...}} instead." for key in (*BUDGET_KEYS, "patience")}
    check_names(function, options, known, advice, ("batch", "optimizer", "until"))


def resumed_path(options: Mapping[str, object]) -> Path | None:
    """Return the path that the option `resume` names, or None for a new run."""
    if (resume := options.get("resume")) is None:
        return None
    return Path(name_of_argument(resume, "resume", may_have_failed=True))


def _metrics_of(task: NamedTask) -> dict[str, Any]:
    """Return a task's metrics by the names under which they are reported."""
    if not isinstance(task, MultiTask):
        return dict(task.metrics) if isinstance(task, Supervised) else {}
    by_task = {name: _metrics_of(part) for name, part in task.tasks.items()}
    means = {name: metric for metrics in by_task.values() for name, metric in metrics.items()}
    return means | {
        f"{part}/{name}": metric
        for part, metrics in by_task.items()
        for name, metric in metrics.items()
    }


def _optimizer_of(job: Job) -> MakeOptimizer:
    """Return a function that creates the optimizer that a job names."""
    assert job.optimizer is not None
    return functools.partial(instantiate, job.optimizer, job.root)


def _build_setups(
    job: Job, tasks: Sequence[NamedTask], optimizer: MakeOptimizer, options: TrainOptions
) -> dict[str, LearnerSetup]:
    """Return each task's setup for training in this process, from the user's own objects."""
    setups = {
        task.name: LearnerSetup(
            task=validate_task(task),
            optimizer=optimizer,
            scheduler=options.get("scheduler"),
            scheduler_every=options.get("scheduler_every") or "epoch",
            device=best_device(),
            seed=job.seed,
            batch=job.batch,
            until=job.until,
        )
        for task in tasks
    }
    if not job.has_separate_tasks:
        check_stop_conditions(job.until, job.task, setups[tasks[0].name].task)
    return setups


def _check_tasks(task: NamedTask | Sequence[NamedTask]) -> list[NamedTask]:
    """Return the tasks as a list. Raise JobError if they cannot be trained separately."""
    tasks = list(task) if isinstance(task, Sequence) else [task]
    if not tasks:
        raise JobError("The list of tasks is empty. Pass at least one task.")
    if unnamed := [each for each in tasks if not hasattr(each, "name")]:
        raise JobError(
            f"{unnamed[0]!r:.80} is not a task. Pass an object such as coterie.Supervised(...)."
        )
    names = [each.name for each in tasks]
    if duplicates := sorted({name for name in names if names.count(name) > 1}):
        raise JobError(f"Two tasks are called {duplicates[0]}. Rename one of them.")
    if others := [
        each for each in tasks if len(tasks) > 1 and not isinstance(each, SEPARATE_TASK_TYPES)
    ]:
        raise JobError(unsupported("separate/kind", type(others[0]).__name__))
    return tasks


def describe_job(
    tasks: Sequence[NamedTask],
    optimizer: MakeOptimizer | None,
    batch: int | None,
    until: Mapping[str, float] | None,
    options: Mapping[str, Any],
) -> dict[str, Any]:
    """Return the content of the job file that corresponds to the arguments of a Python call."""
    given = {key: value for key, value in options.items() if value is not None}
    if "priority" in given and len(tasks) == 1:
        raise JobError("`priority` weighs several tasks, but there is only one. Remove it.")
    if "scheduler_every" in given and "scheduler" not in given:
        raise JobError("`scheduler_every` has no effect without `scheduler`. Add one or remove it.")
    is_single = len(tasks) == 1
    priority = given.get("priority", {})
    data: dict[str, Any] = {
        "name": tasks[0].name if is_single else "apart",
        "task": _task_spec(tasks[0]) if is_single else _separate_spec(tasks, priority),
        "until": {key: float(limit) for key, limit in (until or {}).items()},
        "root": str(Path(sys.argv[0]).resolve().parent if _has_main_file() else Path.cwd()),
    }
    for key in given.keys() & Job.model_fields.keys():
        data[key] = dict(given[key]) if isinstance(given[key], Mapping) else given[key]
    if (start := given.get("start_from")) is not None:
        start = name_of_argument(start, "start_from")
        data["start_from"] = StartingPoint.find(Path(start), Path(given.get("runs", "runs"))).path
    if (resumed := resumed_path(given)) and "name" not in given:
        data["name"] = name_of_run(resumed) or data["name"]
    data["root"] = str(Path(data["root"]).resolve())
    data |= {"optimizer": reference_to(optimizer)} if optimizer is not None else {}
    data |= {"batch": batch} if batch is not None else {}
    if "scheduler" in given:
        every = {"every": given["scheduler_every"]} if "scheduler_every" in given else {}
        data["scheduler"] = {**reference_to(given["scheduler"]), **every}
    return data


def _has_main_file() -> bool:
    """Return whether Python runs a file, as opposed to a notebook or a prompt."""
    return os.path.isfile(getattr(sys.modules["__main__"], "__file__", None) or "")


def _check_importable(section: Mapping[str, Any]) -> None:
    """Raise JobError if other processes could not import a part of the job."""
    own = {
        key: reference.partition(":")[2]
        for key, reference in _iter_references(section)
        if reference.startswith(f"{THIS_PROCESS}:")
    }
    if not own:
        return
    keys_by_name = {name: [k for k, other in own.items() if other == name] for name in own.values()}
    found = ", ".join(f"{name} ({', '.join(keys)})" for name, keys in keys_by_name.items())
    problem = (
        f"Several agents must import each part of the task, so {next(iter(own))} must be a "
        f"function or class at the top level of a module. They cannot import {found}"
    )
    main = vars(sys.modules["__main__"])
    nameless = {  # instances and lambdas, which have no importable name
        name: ", ".join(keys)
        for name, keys in keys_by_name.items()
        if getattr(main.get(name), "__module__", "") != "__main__"
    }
    advice = f" Write functions for {', '.join(nameless.values())}." if nameless else ""
    if _has_main_file():
        raise JobError(
            f"{problem}, which only this process has.{advice} Move the code to the top level of "
            "a module. A functools.partial must have only keyword arguments."
        )
    path = Path.cwd() / "my_task.py"
    raise JobError(
        f"{problem}, defined in this notebook.{advice} Move the code with its imports to {path} "
        f"(a cell that begins with %%writefile {path.name}), and write here: from {path.stem} "
        f"import {', '.join(nameless.get(name, name) for name in keys_by_name)}"
    )


SEPARATE_TASK_TYPES = (Supervised, Prototypes, ReinforcementTask)


def _task_spec(task: NamedTask) -> dict[str, Any]:
    """Return the `task` section of the job file for one task."""
    settings = {key: _as_job_value(value) for key, value in task.args.items() if value is not None}
    return {"kind": task.kind, **settings}


def _separate_spec(tasks: Sequence[NamedTask], priority: Mapping[str, float]) -> dict[str, Any]:
    """Return the `task` section of the job file for separate tasks."""
    if unknown := sorted(priority.keys() - {task.name for task in tasks}):
        raise JobError(
            f"`priority` names {unknown[0]}, which is not one of the tasks. Correct the name."
        )
    task_specs = {
        task.name: {**_task_spec(task), "priority": priority.get(task.name, 1.0)} for task in tasks
    }
    return {"kind": "separate", "tasks": task_specs}


def _as_job_value(value: Any) -> Any:
    """Convert a task's argument for the job file. Objects become references."""
    match value:
        case dict() if all(isinstance(key, str) for key in value):  # not a data set
            return {name: _as_job_value(each) for name, each in value.items()}
        case int() | float() | str():
            return value
        case list() | tuple() if all(isinstance(each, str) for each in value):
            return list(value)
        case NamedTask():
            return _task_spec(value)
        case LossWeighting() | GradientConflictRule():
            return reference_to(functools.partial(type(value), **asdict(value)))
    return reference_to(value)


def _iter_references(section: Mapping[str, Any], key_name: str = "") -> Iterator[tuple[str, str]]:
    """Yield the key and the target of each reference in a part of a job."""
    if isinstance(section.get("call"), str):
        yield key_name, section["call"]
        return
    for key, subsection in section.items():
        if isinstance(subsection, Mapping):
            yield from _iter_references(subsection, key)


def reference_to(target: Any) -> dict[str, Any]:
    """Return a job file's reference to an object, or `this.process:…` if it has no name."""
    kwargs: dict[str, Any] = {}
    if isinstance(target, functools.partial) and not target.args:
        target, kwargs = target.func, dict(target.keywords)
    name = getattr(target, "__qualname__", None)
    module = getattr(target, "__module__", None)
    if inspect.ismethod(target) and inspect.isclass(owner := target.__self__):  # may be inherited
        name = f"{owner.__qualname__}.{target.__name__}"
        module = owner.__module__
    if isinstance(target, nn.Module) or name is None or module is None or "<" in name:
        return {"call": f"{THIS_PROCESS}:{type(target).__name__}"}
    if (module == "__main__" and not _has_main_file()) or _is_misnamed(target, module, name):
        return {"call": f"{THIS_PROCESS}:{name}"}
    if module == "__main__":
        module = inspect.getmodulename(sys.argv[0]) or module
    if module.startswith("coterie.") and getattr(coterie, name, None) is target:
        module = "coterie"  # The public name stays valid when the module moves.
    return {"call": f"{module}:{name}", "with": kwargs}


def _is_misnamed(target: Any, module: str, name: str) -> bool:
    """Return whether importing an object by its own name would fail or drop its decorator."""
    if module not in sys.modules:
        return False
    try:
        named = operator.attrgetter(name)(sys.modules[module])
    except AttributeError:
        return True
    if named is target or not inspect.isfunction(target):
        return False
    while inspect.isfunction(target) and target is not named and _keeps_value(target):
        target = vars(target)["__wrapped__"]
    return target is not named and inspect.unwrap(target) is inspect.unwrap(named)


def _keeps_value(wrapper: Any) -> bool:
    """Return whether a wrapper is one like `torch.no_grad` or `torch.compile`, unlike autocast."""
    origin = wrapper.__globals__.get("__name__", "")
    changes_value = "autocast" in origin or "functorch" in origin
    return origin.startswith("torch.") and not changes_value and hasattr(wrapper, "__wrapped__")
