"""Builds a task from the `task` section of a job, and validates it on two samples."""

from __future__ import annotations

import pkgutil
from collections.abc import Callable, Collection, Iterable
from typing import TYPE_CHECKING, Any, NoReturn, cast

from torch import Tensor

from coterie.config.job import Job
from coterie.config.table_spec import TableSpec
from coterie.config.task_section import TaskSection
from coterie.config.task_specs import BUDGETS, PATIENCE, AnySpec, DatasetTaskSection, MultiSpec
from coterie.errors import JobError, UserCodeError, quoted
from coterie.machine.compute.torch_device import fork_random_state
from coterie.tasks.base import IndexedTask, NamedTask, ValidatingTask
from coterie.tasks.building.dataset_task import task_on_datasets
from coterie.tasks.building.references import remedy_for, resolve
from coterie.tasks.collecting import collector_of
from coterie.tasks.datasets.columns import temporary_ray_client
from coterie.tasks.datasets.passes import seeded_rng
from coterie.tasks.kept_environments import keep_environments
from coterie.tasks.type_checks import is_multi_task

if TYPE_CHECKING:
    from coterie.tasks.multi_task.task import MultiTask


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

    >>> from coterie.config.job import CallableRef, TaskSpec
    >>> spec = TaskSpec(
    ...     model=CallableRef(call="coterie.tasks.digits:model", kwargs={"width": 2}),
    ...     train=CallableRef(call="coterie.tasks.digits:train_set"),
    ...     test=CallableRef(call="coterie.tasks.digits:test_set"),
    ... )
    >>> from_spec("digits", spec, ".").num_train
    1437
    """
    import_kinds([spec, *spec.subtasks.values()])
    if spec.validates_itself:
        return adapt(build_task(name, spec, root))
    use = getattr(spec, "use", None)
    if use is not None and use.transform:
        resolve(use.transform, root)  # fail now instead of after training
    with temporary_ray_client():
        return validate_task(adapt(build_task(name, spec, root)))


def load_task_data(job: Job) -> None:
    """Load a job's data with the same calls and the same seed as an agent, but build no model."""
    for name, spec in job.named_tasks.items():
        if spec.has_datasets:
            with seeded_rng(job.seed % 2**64), temporary_ray_client():
                build_task(name or job.name, spec, job.root)


def import_kinds(specs: Iterable[TaskSection | type[TaskSection]]) -> None:
    """Import the code of these kinds, before a user's folder can hide the modules that it uses."""
    for spec in specs:
        for name in spec.code_names():
            pkgutil.resolve_name(name)


def from_spec_on(name: str, spec: AnySpec, root: str, train: Any, test: Any) -> NamedTask:
    """Build a task that guests can train, on the given datasets instead of the job's."""
    if isinstance(spec, TableSpec):
        from coterie.tasks.building.table_task import table_task

        return table_task(name, spec, root, train, test)
    assert isinstance(spec, DatasetTaskSection)
    return task_on_datasets(name, spec, root, lambda ref, _: train if ref is spec.train else test)


def build_task(name: str, spec: AnySpec, root: str) -> NamedTask:
    """Create a task and load its datasets. Unlike `from_spec`, this does not test its model."""
    task: NamedTask = pkgutil.resolve_name(spec.builder)(name, spec, root)
    return task


def refuse_separate_tasks(name: str, spec: AnySpec, root: str) -> NoReturn:
    """Raise JobError, because separate tasks can only be built one at a time."""
    raise JobError(
        f"{name}: This needs a single task, but the job has separate tasks with their own models."
    )


def validate_task[T: NamedTask](task: T) -> T:
    """Check a task by computing its loss on two samples with a temporary model.

    Args:
        task: The task. The tasks of a `MultiTask` are checked separately.

    Returns:
        The task, or for a `MultiTask` a copy without the tasks that failed.

    Raises:
        JobError: If the loss fails or has no gradient, or the model has nothing to train.

    >>> import torch
    >>> from coterie.tasks.supervised import Supervised
    >>> pairs = torch.utils.data.TensorDataset(torch.eye(2), torch.tensor([0, 1]))
    >>> validate_task(Supervised("eye", torch.nn.Linear(3, 2), pairs, pairs))
    Traceback (most recent call last):
    coterie.errors.UserCodeError: eye: The loss could not be computed on the first 2 samples: ...
    """
    if is_multi_task(task):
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
            if isinstance(task, ValidatingTask):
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
    if not isinstance(spec, MultiSpec) or not is_multi_task(task) or not task.left_out:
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
