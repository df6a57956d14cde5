"""Builds a task from the `task` section of a job, and validates it on two samples."""

from __future__ import annotations

import dataclasses
import functools
import json
import sys
from collections.abc import Callable, Collection
from contextlib import redirect_stdout
from typing import Any, TypeVar, cast

from pydantic import BaseModel
from torch import Tensor, nn

from coterie.config.fields import CallableRef
from coterie.config.hub_specs import DetectionSpec, Seq2SeqSpec
from coterie.config.images_spec import ImagesSpec
from coterie.config.job import Job
from coterie.config.language_model import LanguageModelSpec
from coterie.config.reinforcement_specs import EnvironmentRef, ReinforcementSpec
from coterie.config.table_spec import TableSpec
from coterie.config.task_specs import (
    BUDGETS,
    PATIENCE,
    AnySpec,
    AutoencoderSpec,
    ClustersSpec,
    ContrastiveSpec,
    HeadSpec,
    LightningSpec,
    MultiSpec,
    PrototypesSpec,
    SeparateSpec,
    TaskSpec,
)
from coterie.errors import JobError, UserCodeError, quoted
from coterie.machine.compute.torch_device import fork_random_state
from coterie.tasks.base import HeadTask, IndexedTask, NamedTask
from coterie.tasks.building.references import (
    import_module,
    instantiate,
    remedy_for,
    resolve,
    resolve_function,
)
from coterie.tasks.building.table_task import load_table_task, table_task
from coterie.tasks.collecting import collector_of
from coterie.tasks.datasets.columns import temporary_ray_client
from coterie.tasks.datasets.passes import seeded_rng
from coterie.tasks.environments.make import make_single
from coterie.tasks.fine_tuning import LanguageModel
from coterie.tasks.hub.detection import ObjectDetection
from coterie.tasks.hub.seq2seq import Seq2Seq
from coterie.tasks.images import images_task
from coterie.tasks.lightning import Lightning
from coterie.tasks.multi_task.task import MultiTask, UnfitTask
from coterie.tasks.multi_task.weighing import Balance, GradientConflictRule, LossWeighting
from coterie.tasks.prototypes import Prototypes
from coterie.tasks.reinforcement.base import ReinforcementTask, keep_environments
from coterie.tasks.sharing.loading import load_dataset
from coterie.tasks.supervised import Supervised
from coterie.tasks.unsupervised.autoencoder import Autoencoder
from coterie.tasks.unsupervised.clusters import Clusters
from coterie.tasks.unsupervised.contrastive import Contrastive

T = TypeVar("T", bound=NamedTask)
NOT_ARGUMENTS = ("kind", "use", "blocks", "stages")  # keys that a task's class does not take
DATASET_TASKS: dict[type[BaseModel], Callable[..., NamedTask]] = {
    TaskSpec: Supervised,
    AutoencoderSpec: Autoencoder,
    ContrastiveSpec: Contrastive,
    ClustersSpec: Clusters,
    LightningSpec: Lightning,
    PrototypesSpec: Prototypes,
}


def from_spec(
    name: str, spec: AnySpec, root: str, adapt: Callable[[NamedTask], NamedTask] = lambda task: task
) -> NamedTask:
    """Build and validate the task that a job describes.

    Args:
        name: The name of the task.
        spec: The `task` section of the job.
        root: The folder of the user's modules.
        adapt: A function that modifies the task before it is validated.

    Returns:
        The validated task.

    Raises:
        JobError: If a reference, a dataset or the loss would fail during training.

    >>> spec = TaskSpec(
    ...     model=CallableRef(call="coterie.tasks.digits:model", kwargs={"width": 2}),
    ...     train=CallableRef(call="coterie.tasks.digits:train_set"),
    ...     test=CallableRef(call="coterie.tasks.digits:test_set"),
    ... )
    >>> from_spec("digits", spec, ".").num_train
    1437
    """
    if isinstance(spec, LanguageModelSpec):  # it validates the model when it loads it
        return adapt(LanguageModel(name, spec, root))
    use = getattr(spec, "use", None)
    if use is not None and use.transform:
        resolve(use.transform, root)  # fail now instead of after training
    with temporary_ray_client():
        return validate_task(adapt(build_task(name, spec, root)))


def load_task_data(job: Job) -> None:
    """Load a job's data with the same calls and the same seed as an agent, but build no model."""
    assert job.task is not None
    specs = job.task.tasks if isinstance(job.task, SeparateSpec) else {job.name: job.task}
    for name, spec in specs.items():
        with seeded_rng(job.seed % 2**64), temporary_ray_client():
            if isinstance(spec, LanguageModelSpec):
                LanguageModel(name, spec, job.root)
            elif not isinstance(spec, ReinforcementSpec):
                build_task(name, spec, job.root)


def from_spec_on(name: str, spec: AnySpec, root: str, train: Any, test: Any) -> NamedTask:
    """Build a task that guests can train, on the given datasets instead of the job's."""
    if isinstance(spec, TableSpec):
        return table_task(name, spec, root, train, test)
    assert isinstance(spec, TaskSpec | AutoencoderSpec)
    return _build_on_datasets(name, spec, root, lambda ref, _: train if ref is spec.train else test)


def build_task(name: str, spec: AnySpec, root: str) -> NamedTask:
    """Create a task and load its datasets. Unlike `from_spec`, this does not test its model."""
    match spec:
        case MultiSpec():
            return _build_multitask(name, spec, root)
        case TableSpec():
            return load_table_task(name, spec, root)
        case ReinforcementSpec():
            return reinforcement_task(name, spec, root)
        case Seq2SeqSpec():
            return Seq2Seq(name, spec, root)
        case DetectionSpec():
            return ObjectDetection(name, spec, root)
        case ImagesSpec():
            return images_task(name, spec, root)
        case SeparateSpec():
            raise JobError(
                f"{name}: This needs a single task, but the job has separate tasks with their own "
                "models."
            )
    return _build_on_datasets(name, spec, root, functools.partial(_load, root))


def _load(root: str, ref: CallableRef, key: str) -> Any:
    return load_dataset(key, functools.partial(instantiate, ref, root))


def _build_on_datasets(
    name: str, spec: AnySpec, root: str, load: Callable[[CallableRef, str], Any]
) -> NamedTask:
    """Build a task whose arguments have the same names as the keys of its section."""

    def argument(key: str, value: Any) -> Any:
        match key:
            case "model" if isinstance(spec, ClustersSpec):  # It is called with initial samples.
                return functools.partial(instantiate, value, root)
            case "model" | "head":
                return model_source(value, root)
            case "train" | "test":
                return load(value, f"the {key} set of {name}")
            case "anomalies" | "labelled":
                return _load(root, value, f"the {key} set of {name}")
            case "metrics" if isinstance(spec, TaskSpec):
                return {metric: resolve_function(ref, root) for metric, ref in value.items()}
        return resolve_function(value, root) if isinstance(value, CallableRef) else value

    section = next(each for each in DATASET_TASKS if isinstance(spec, each))
    values = {key: getattr(spec, key) for key in section.model_fields if key not in NOT_ARGUMENTS}
    arguments = {key: argument(key, value) for key, value in values.items() if value is not None}
    return DATASET_TASKS[section](name, **arguments)


def reinforcement_task(name: str, spec: ReinforcementSpec, root: str) -> ReinforcementTask:
    """Build a reinforcement learning task without the trial steps that `from_spec` takes."""
    environment = spec.environment
    model = spec.model
    task: object = instantiate(
        spec.algorithm,
        root,
        environment if isinstance(environment, str) else _call(environment, root),
        None if model is None else model_source(model, root),
    )
    if isinstance(task, ReinforcementTask):
        version = min(task.space_version, spec.space_version or task.space_version)
        return dataclasses.replace(task, name=name, space_version=version)
    raise JobError(
        f"`task.algorithm` created an object of type {type(task).__name__}, which is not an "
        "algorithm. Use a built-in one such as ppo, dqn or sac, or a subclass of "
        "`coterie.tasks.reinforcement.Algorithm`."
    )


def _call(ref: CallableRef, root: str) -> Callable[[], Any]:
    """Resolve a reference and bind its arguments, without calling it."""
    if isinstance(ref, EnvironmentRef):
        with redirect_stdout(sys.stderr):  # A simulator's banner would corrupt --json.
            import_module(ref.call.partition(":")[0], root)
        return functools.partial(make_single, ref.call, **ref.kwargs)
    return functools.partial(resolve(ref, root), **ref.kwargs)


def _build_multitask(name: str, spec: MultiSpec, root: str) -> MultiTask:
    cache: dict[str, Any] = {}

    def instantiate_once(ref: CallableRef, label: str) -> Any:  # tasks may share one table
        key = json.dumps([ref.call, ref.kwargs], sort_keys=True)
        return cache[key] if key in cache else cache.setdefault(key, _load(root, ref, label))

    def build_head(each: str, part: HeadSpec) -> HeadTask | UnfitTask:
        try:
            return cast("HeadTask", _build_on_datasets(each, part, root, instantiate_once))
        except JobError as error:
            return UnfitTask(each, str(error))

    tasks = [build_head(task_name, head_spec) for task_name, head_spec in spec.tasks.items()]
    trunk = model_source(spec.trunk, root)
    balance = _build_balance(spec, root)
    task = MultiTask(name, trunk, tasks, balance, spec.place, spec.priority)
    return task.with_balance_version(spec.balance_version)


def _build_balance(spec: MultiSpec, root: str) -> str | dict[str, float] | Balance:
    if not isinstance(spec.balance, CallableRef):
        return spec.balance
    balance: object = instantiate(spec.balance, root)
    if isinstance(balance, LossWeighting | GradientConflictRule):
        return balance
    raise JobError(
        "`task.balance` must create a `LossWeighting` or `GradientConflictRule`, but created an "
        f"object of type {type(balance).__name__}. Use a class from "
        "`coterie.tasks.multi_task.weighing`, or a subclass of one."
    )


def model_source(ref: CallableRef, root: str) -> Any:
    """Return the module that a reference names, or a function that creates a new one."""
    model = resolve(ref, root)
    return model if isinstance(model, nn.Module) else functools.partial(instantiate, ref, root)


def validate_task(task: T) -> T:
    """Check a task by computing its loss on two samples with a temporary model.

    Args:
        task: The task. The tasks of a `MultiTask` are checked separately.

    Returns:
        The task, or for a `MultiTask` a copy without the tasks that failed.

    Raises:
        JobError: If the loss fails or has no gradient, or the model has nothing to train.

    >>> import torch
    >>> pairs = torch.utils.data.TensorDataset(torch.eye(2), torch.tensor([0, 1]))
    >>> validate_task(Supervised("eye", nn.Linear(3, 2), pairs, pairs))
    Traceback (most recent call last):
    coterie.errors.UserCodeError: eye: The loss could not be computed on the first 2 samples: ...
    """
    if isinstance(task, MultiTask):
        reasons = {name: reason for name in task.tasks if (reason := _find_problem(task, name))}
        return cast("T", task.without(reasons))
    keep_environments(task)
    with fork_random_state():  # validation must not change a seeded run
        model = task.build()
        try:
            collector = collector_of(task, model)
            first = (
                collector.example() if collector else task.fetch([0, min(1, task.num_train - 1)])
            )
            loss: object = task.loss(model, first)
            if isinstance(task, Lightning):
                task.try_validation(model)
        except JobError:
            raise
        except Exception as error:
            remedy = remedy_for(error) or "Check the model, the data and the loss."
            raise UserCodeError(
                f"{task.name}: The loss could not be computed on the first 2 samples: "
                f"{quoted(error).rstrip('.')}. {remedy}"
            ) from error
    if not any(parameter.requires_grad for parameter in model.parameters()):
        raise JobError(
            f"{task.name}: {type(model).__name__} has no trainable parameters. Unfreeze some, or "
            "add layers with weights."
        )
    if not isinstance(loss, Tensor) or loss.dim() or not loss.requires_grad:
        found = tuple(loss.shape) if isinstance(loss, Tensor) else type(loss).__name__
        without = " without one" if isinstance(loss, Tensor) and not loss.requires_grad else ""
        raise JobError(
            f"{task.name}: The loss must be a scalar tensor with a gradient, but is "
            f"{found}{without}. Return the mean over the batch."
        )
    return task


def check_stop_conditions(until: Collection[str], spec: AnySpec | None, task: IndexedTask) -> None:
    """Raise JobError if `until` names only metrics of tasks that were left out."""
    if not isinstance(spec, MultiSpec) or not isinstance(task, MultiTask) or not task.left_out:
        return
    remaining_spec = spec.model_copy(
        update={"tasks": {name: spec.tasks[name] for name in task.tasks}}
    )
    if not {*BUDGETS, *{PATIENCE} - {*spec.scores}, *remaining_spec.scores} & set(until):
        reasons = " ".join(
            f"{name} is left out: {reason}" for name, reason in task.left_out.items()
        )
        raise JobError(
            f"`until` names only metrics of tasks that are left out ({', '.join(until)}). Add a "
            f"metric of a remaining task, or another limit. {reasons}"
        )


def _find_problem(task: MultiTask, name: str) -> str:
    """Return why a task cannot be trained on the shared trunk, or "" if it can."""
    try:
        validate_task(task.alone(name))
    except JobError as error:
        return str(error).removeprefix(f"{name}: ")
    return ""
