"""Multi-task batches, which consist of one group of inputs and targets for each data source."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from itertools import accumulate
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from coterie.tasks.keras import keep_mask


class SourceBatch(NamedTuple):
    """The inputs from one source, with the targets of each task.

    `answers` maps each task to its labelled rows (None for all rows) and their targets.
    """

    inputs: Any
    answers: Mapping[str, tuple[Tensor | None, Any]]
    size: int  # training samples, without the support samples of `Prototypes`


class TaskLoss(NamedTuple):
    """A task's mean loss on a batch, and the factor that corrects for unequal dataset sizes."""

    loss: Tensor
    scale: float


def encode_separately(trunk: nn.Module, groups: Sequence[SourceBatch]) -> Sequence[Any]:
    """Compute the features of each group with its own forward pass of the trunk."""
    return [trunk(group.inputs) for group in groups]


def encode_jointly(trunk: nn.Module, groups: Sequence[SourceBatch]) -> Sequence[Any]:
    """Compute the features of all groups in one forward pass if their inputs are compatible."""
    inputs = [group.inputs for group in groups]
    input_kinds = {
        (tensor.dtype, tensor.shape[1:]) if isinstance(tensor, Tensor) else None
        for tensor in inputs
    }
    if len(groups) < 2 or None in input_kinds or len(input_kinds) > 1:
        return encode_separately(trunk, groups)
    encoded = trunk(torch.cat(inputs))
    ends = list(accumulate(len(tensor) for tensor in inputs))
    return [
        select_rows(encoded, slice(end - len(tensor), end))
        for tensor, end in zip(inputs, ends, strict=True)
    ]


def select_rows(encoded: Any, selection: Tensor | slice) -> Any:
    """Select samples from features, which may be a tensor or a tuple of tensors."""
    if isinstance(encoded, Tensor):
        return keep_mask(encoded, encoded[selection], lambda mask: mask[selection])
    return type(encoded)(select_rows(part, selection) for part in encoded)


def is_finite(group: SourceBatch) -> bool:
    """Return whether a group's inputs are finite. Only floating-point tensors are checked.

    >>> [is_finite(SourceBatch(torch.tensor([x]), {}, 1)) for x in (1.0, torch.nan)]
    [True, False]
    """
    inputs = group.inputs
    if not isinstance(inputs, Tensor) or not inputs.is_floating_point():
        return True
    return bool(inputs.sum().isfinite()) or bool(inputs.isfinite().all())


def has_single_sample(groups: Sequence[SourceBatch]) -> bool:
    """Return whether the trunk or a head may receive a batch of one sample.

    >>> answers = {"a": (None, torch.ones(3)), "b": (torch.tensor([2]), torch.ones(1))}
    >>> has_single_sample([SourceBatch(torch.ones(3), answers, 3)])
    True
    """
    return any(
        group.size == 1 or any(rows is not None and len(rows) == 1 for rows, _ in answers)
        for group in groups
        for answers in [group.answers.values()]
    )


def find_non_finite(losses: Mapping[str, TaskLoss]) -> list[str]:
    """Return the names of the tasks whose loss is not finite.

    >>> values = {"a": torch.tensor(1.0), "b": torch.tensor(torch.inf)}
    >>> find_non_finite({name: TaskLoss(value, 1) for name, value in values.items()})
    ['b']
    """
    if not losses:
        return []
    finite_M = torch.stack([task_loss.loss.detach() for task_loss in losses.values()]).isfinite()
    if bool(finite_M.all()):
        return []
    return [
        name
        for name, is_task_finite in zip(losses, finite_M.tolist(), strict=True)
        if not is_task_finite
    ]


def drop_answers(groups: Sequence[SourceBatch], names: Collection[str]) -> list[SourceBatch]:
    """Remove the targets of some tasks, and then the groups that have no targets left.

    >>> group = SourceBatch(torch.ones(1), {"a": (None, 1), "b": (None, 2)}, 1)
    >>> [list(each.answers) for each in drop_answers([group], ["b"])]
    [['a']]
    >>> drop_answers([group], ["a", "b"])
    []
    """
    remaining = [
        group._replace(
            answers={name: answer for name, answer in group.answers.items() if name not in names}
        )
        for group in groups
    ]
    return [group for group in remaining if group.answers]
