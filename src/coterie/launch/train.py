"""`coterie.train`: starts a run from Python."""

from __future__ import annotations

import functools
import inspect
import os
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import asdict
from pathlib import Path
from typing import Any, Literal, TypedDict, Unpack

from rich.console import Console
from torch import nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from coterie.config.job import Job, parse_job
from coterie.config.named_code import THIS_PROCESS
from coterie.config.support import unsupported
from coterie.config.task_specs import SeparateSpec
from coterie.errors import JobError
from coterie.launch.choose_trainer import is_in_process, launch
from coterie.launch.result import RunResult
from coterie.machine.torch_device import best_device
from coterie.monitor.error_lines import print_error
from coterie.monitor.keras_callbacks import KerasCallbacks
from coterie.monitor.screen import choose_screen
from coterie.runs.event_text import EventCallback
from coterie.tasks.base import NamedTask
from coterie.tasks.keras import find_lower_is_better
from coterie.tasks.kinds import check_stop_conditions, validate_task
from coterie.tasks.multitask import MultiTask
from coterie.tasks.prototypes import Prototypes
from coterie.tasks.references import instantiate
from coterie.tasks.reinforcement.base import ReinforcementTask
from coterie.tasks.supervised import Supervised
from coterie.tasks.weighing import GradientConflictRule, LossWeighting
from coterie.training.learner import LearnerSetup

MakeOptimizer = Callable[..., Optimizer]
MakeScheduler = Callable[..., LRScheduler]


class TrainOptions(TypedDict, total=False):
    """Further arguments of `train`."""

    scheduler: MakeScheduler
    scheduler_every: Literal["epoch", "step"]
    agents: int | Mapping[str, Any]
    strategy: str
    seed: int
    runs: str | Path
    resume: str | Path
    listen: str
    checkpoint_every_s: float | Literal["auto"]
    deterministic: bool
    knowledge: Mapping[str, Any]  # of several tasks: how they share knowledge
    priority: Mapping[str, float]  # of several tasks: the weight of each, by its name
    engine: Mapping[str, Any]
    track: str | Sequence[str]  # experiment trackers
    show: EventCallback  # called with every event; a screen by default


def train(
    task: NamedTask | Sequence[NamedTask],
    optimizer: MakeOptimizer | None = None,
    batch: int | None = None,
    until: Mapping[str, float] | None = None,
    **options: Unpack[TrainOptions],
) -> RunResult:
    """Train a task until a metric, or a number of steps, epochs or minutes, is reached.

    Tasks of reinforcement learning have an optimizer and a batch of their own, others need both.

    One agent, the default, trains in this process with a plain torch loop, and takes any objects.
    Several agents are processes of their own that build the task: model, data sets, loss, metrics,
    optimizer and scheduler must then be functions or classes at the top of a module (or a
    `functools.partial` of one with plain keyword values). `optimizer` is called with the
    parameters. Several tasks are trained separately, each with its own model, and share knowledge
    as `knowledge` says. Raises CoterieError for bad input.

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
    tasks = _check_tasks(task)
    runs = Path(options.get("runs", "runs"))
    resume = Path(options["resume"]) if "resume" in options else None
    data = describe_job(tasks, optimizer, batch, until, options)
    job = parse_job(data, "coterie.train")
    if not is_in_process(job):
        _check_importable({**data["task"], "optimizer": data.get("optimizer", {})})
    if isinstance(show := options.get("show"), KerasCallbacks):
        show.prepare(job, find_lower_is_better(_metrics_of(tasks[0])), is_in_process(job))
    setups = None
    if is_in_process(job):
        setups = _build_setups(job, tasks, optimizer or _optimizer_of(job), options)
    if show is not None:
        return launch(job, runs, resume, show, setups)
    with closing(choose_screen(Console())) as screen:
        result = launch(job, runs, resume, screen.show, setups)
    if result.exit_code and result.resume_argument:
        print(f"to resume: coterie.train(..., {result.resume_argument})", file=sys.stderr)
    if "error" in result.summary:
        print_error(str(result.summary["error"]))
    return result


def _metrics_of(task: NamedTask) -> dict[str, Any]:
    """The metrics of a task by the names of their scores."""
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
    """The optimizer that a job names."""
    assert job.optimizer is not None
    return functools.partial(instantiate, job.optimizer, job.root)


def _build_setups(
    job: Job, tasks: Sequence[NamedTask], optimizer: MakeOptimizer, options: TrainOptions
) -> dict[str, LearnerSetup]:
    """What each task is trained with in this process, of the objects as they were given."""
    setups = {
        task.name: LearnerSetup(
            task=validate_task(task),
            optimizer=optimizer,
            scheduler=options.get("scheduler"),
            scheduler_every=options.get("scheduler_every", "epoch"),
            device=best_device(),
            seed=job.seed,
            batch=job.batch,
            until=job.until,
        )
        for task in tasks
    }
    if not isinstance(job.task, SeparateSpec):
        check_stop_conditions(job.until, job.task, setups[tasks[0].name].task)
    return setups


def _check_tasks(task: NamedTask | Sequence[NamedTask]) -> list[NamedTask]:
    """The tasks as a list; JobError if several cannot be trained separately."""
    tasks = list(task) if isinstance(task, Sequence) else [task]
    if not tasks:
        raise JobError("expected a task, found none; give one, or several")
    names = [each.name for each in tasks]
    if duplicates := sorted({name for name in names if names.count(name) > 1}):
        raise JobError(
            f"expected tasks with different names, found {duplicates[0]} twice; rename one"
        )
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
    options: TrainOptions,
) -> dict[str, Any]:
    """The values that a job file would have; objects without a name are `this.process:…`."""
    task_spec = (
        _task_spec(tasks[0])
        if len(tasks) == 1
        else _separate_spec(tasks, options.get("priority", {}))
    )
    agents = options.get("agents", 1)
    data: dict[str, Any] = {
        "name": tasks[0].name if len(tasks) == 1 else "apart",
        "task": task_spec,
        "until": {key: float(limit) for key, limit in (until or {}).items()},
        "agents": dict(agents) if isinstance(agents, Mapping) else agents,
        "root": str(Path(sys.argv[0]).resolve().parent if _has_main_file() else Path.cwd()),
    }
    data |= {"optimizer": reference_to(optimizer)} if optimizer is not None else {}
    data |= {"batch": batch} if batch is not None else {}
    if "scheduler" in options:
        every = options.get("scheduler_every", "epoch")
        data["scheduler"] = {**reference_to(options["scheduler"]), "every": every}
    data |= {"knowledge": options["knowledge"]} if "knowledge" in options else {}
    data |= {"track": options["track"]} if "track" in options else {}
    for key in ("strategy", "seed", "listen", "checkpoint_every_s", "deterministic", "engine"):
        if key in options:
            data[key] = options[key]
    return data


def _has_main_file() -> bool:
    """Whether Python runs a file: not in a notebook, nor at its prompt."""
    return os.path.isfile(getattr(sys.modules["__main__"], "__file__", None) or "")


def _check_importable(section: Mapping[str, Any]) -> None:
    """Raise JobError for parts of a task that other processes cannot import, and say where to."""
    own = {
        key: reference.partition(":")[2]
        for key, reference in _iter_references(section)
        if reference.startswith(f"{THIS_PROCESS}:")
    }
    if not own:
        return
    keys_by_name = {name: [k for k, other in own.items() if other == name] for name in own.values()}
    found = ", ".join(f"{name} ({', '.join(keys)})" for name, keys in keys_by_name.items())
    expected = (
        f"expected {next(iter(own))} to be a function or class at the top of a module, which "
        f"several agents import, found {found}"
    )
    main = vars(sys.modules["__main__"])
    nameless = {  # objects, of which only the class has a name, and lambdas
        name: ", ".join(keys)
        for name, keys in keys_by_name.items()
        if getattr(main.get(name), "__module__", "") != "__main__"
    }
    advice = f"; write functions for {', '.join(nameless.values())}" if nameless else ""
    if _has_main_file():
        raise JobError(
            f"{expected} that only this process has{advice}; move it to the top of a module"
        )
    path = Path.cwd() / "my_task.py"
    raise JobError(
        f"{expected} defined in this notebook{advice}; move that with its imports to {path} (a "
        f"cell that begins with %%writefile {path.name}), and write here: "
        f"from {path.stem} import {', '.join(nameless.get(name, name) for name in keys_by_name)}"
    )


SEPARATE_TASK_TYPES = (Supervised, Prototypes, ReinforcementTask)


def _task_spec(task: NamedTask) -> dict[str, Any]:
    """The task section of the job file for a task."""
    settings = {key: _as_job_value(value) for key, value in task.args.items() if value is not None}
    return {"kind": task.kind, **settings}


def _separate_spec(tasks: Sequence[NamedTask], priority: Mapping[str, float]) -> dict[str, Any]:
    """The task section of the job file for several tasks, each with its own model."""
    if unknown := sorted(priority.keys() - {task.name for task in tasks}):
        raise JobError(
            f"expected priorities of tasks that are given, found one of {unknown[0]}; rename it"
        )
    task_specs = {
        task.name: {**_task_spec(task), "priority": priority.get(task.name, 1.0)} for task in tasks
    }
    return {"kind": "separate", "tasks": task_specs}


def _as_job_value(value: Any) -> Any:
    """An argument of a task as a job file holds it: plain values as they are, others by name."""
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
    """All references in a part of a job, each with its key."""
    if isinstance(section.get("call"), str):
        yield key_name, section["call"]
        return
    for key, subsection in section.items():
        if isinstance(subsection, Mapping):
            yield from _iter_references(subsection, key)


def reference_to(target: Any) -> dict[str, Any]:
    """An object's name in a job file; `this.process:…` if it has none."""
    kwargs: dict[str, Any] = {}
    if isinstance(target, functools.partial) and not target.args:
        target, kwargs = target.func, dict(target.keywords)
    name, module = getattr(target, "__qualname__", None), getattr(target, "__module__", None)
    if isinstance(target, nn.Module) or name is None or module is None or "<" in name:
        return {"call": f"{THIS_PROCESS}:{type(target).__name__}"}
    if module == "__main__" and not _has_main_file():
        return {"call": f"{THIS_PROCESS}:{name}"}
    if module == "__main__":
        module = inspect.getmodulename(sys.argv[0]) or module
    return {"call": f"{module}:{name}", "with": kwargs}
