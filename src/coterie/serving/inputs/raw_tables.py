"""Applies `task.use.transform` to the datasets of `read_table`, as guests do with their files.

Any other dataset is assumed to hold model inputs already, and so is a table that the user's code
has changed since it was read. Nothing is transformed twice.
"""

from __future__ import annotations

import copy
import functools
import operator
from collections.abc import Callable, Sized
from typing import Any

import torch
from torch import Tensor
from torch.utils.data import ConcatDataset, Subset, TensorDataset

from coterie.config.job import Job
from coterie.data.samples.datasets import is_raw
from coterie.errors import UserCodeError, quoted
from coterie.tasks.base import NamedTask
from coterie.tasks.building.kinds import from_spec
from coterie.tasks.building.references import resolve_function

Transform = Callable[[Any], Any]


def transform_rows(inputs: Tensor, transform: Transform) -> Tensor:
    """Apply a transform to each row."""
    try:
        return torch.stack([torch.as_tensor(transform(row)) for row in inputs.clone()])
    except Exception as error:
        raise UserCodeError(
            f"The transform failed on a row of a table: {quoted(error).rstrip('.')}. It has to "
            "turn one row, given as a tensor, into one input of the model."
        ) from error


def transformed(dataset: Any, transform: Transform | None) -> Any:
    """Return a copy of a dataset with its raw rows transformed, or the original without any."""
    if transform is None:
        return dataset
    changes: dict[str, Any] = {}
    if type(dataset) is TensorDataset and is_raw(dataset.tensors[0]):
        inputs = transform_rows(raw := dataset.tensors[0], transform)
        if inputs.dtype == torch.float64 and raw.is_floating_point():  # from NumPy constants
            inputs = inputs.to(raw.dtype)
        changes["tensors"] = (inputs, *dataset.tensors[1:])
    elif type(dataset) is Subset:
        if (whole := transformed(dataset.dataset, transform)) is not dataset.dataset:
            changes["dataset"] = whole
    elif type(dataset) is ConcatDataset:
        parts = [transformed(each, transform) for each in dataset.datasets]
        if any(map(operator.is_not, parts, dataset.datasets)):
            changes["datasets"] = parts
    if changes:
        dataset = copy.copy(dataset)
        vars(dataset).update(changes)
    return dataset


def transform_of(job: Job, task: NamedTask | None = None) -> Transform | None:
    """Return the job's `task.use.transform`, or the function that a Python task holds."""
    given = (getattr(task, "use", None) or {}).get("transform")
    use = getattr(job.task, "use", None)
    if callable(given) and not isinstance(given, type):
        function: Transform = given
        return function
    return resolve_function(use.transform, job.root) if use and use.transform else None


def with_transformed_tables(task: NamedTask, transform: Transform | None) -> NamedTask:
    """Return the task with the transform applied to its `read_table` datasets."""
    changes = {}
    for role in ("train", "test", "anomalies") if transform else ():
        if (given := task.args.get(role)) is None:
            continue
        dataset = given() if callable(given) and not isinstance(given, Sized) else given
        if (changed := transformed(dataset, transform)) is not dataset:
            changes[role] = changed
    kind: Any = type(task)
    return kind(task.name, **{**task.args, **changes}) if changes else task


def federated_task(job: Job) -> NamedTask:
    """Build and validate the task of a job file, on transformed tables."""
    assert job.task is not None
    adapt = functools.partial(with_transformed_tables, transform=transform_of(job))
    return from_spec(job.name, job.task, job.root, adapt)
