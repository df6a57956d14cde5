"""Leaves targets that are NaN out of a loss and of the metrics.

Shape suffixes: B is the number of samples, and V the number of values in each target.
"""

from __future__ import annotations

import copy
import inspect
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import Subset, TensorDataset

from coterie.errors import JobError
from coterie.machine.dependencies.signatures import signature_of
from coterie.tasks.multi_task.tables import TableColumn

Loss = Callable[[Any, Any], Tensor]
PROBE_VALUE = 0.5  # It is a valid probability, logit and number.


def incomplete_target(*datasets: object) -> Tensor | None:
    """Return a batch of one target that has a NaN, if these datasets hold one in a tensor."""
    for targets in (each for dataset in datasets for each in _target_tensors(dataset)):
        if targets.is_floating_point() and len(found := targets.isnan().nonzero()):
            return targets[found[:1, 0]]
    return None


def _target_tensors(dataset: object) -> Iterator[Tensor]:
    if isinstance(dataset, TableColumn):
        yield dataset.table.answers[dataset.name][dataset.table.answered_rows[dataset.name]]
    elif type(dataset) is TensorDataset and len(dataset.tensors) == 2:
        yield dataset.tensors[1]
    elif type(dataset) is Subset:
        yield from (each[[*dataset.indices]] for each in _target_tensors(dataset.dataset))


def unreduced_loss(loss: Loss, target: Tensor) -> Loss | None:
    """Return the form of a loss that gives one value for each value of a target, if it has one."""
    if isinstance(loss, nn.Module) and hasattr(loss, "reduction"):
        unreduced = copy.copy(loss)
        vars(unreduced)["reduction"] = "none"
        loss = unreduced
    elif inspect.isfunction(loss) or isinstance(loss, partial):
        if "reduction" not in signature_of(loss).parameters:
            return None
        reducible: Callable[..., Tensor] = loss
        loss = partial(reducible, reduction="none")
    else:
        return None
    probe = torch.full_like(target, PROBE_VALUE)
    with suppress(RuntimeError, ValueError), torch.no_grad():  # It needs other predictions.
        return loss if _on_cpu(loss)(probe, probe).shape == target.shape else None
    return None


def _on_cpu(loss: Loss) -> Loss:
    return copy.deepcopy(loss).cpu() if isinstance(loss, nn.Module) else loss


def check_own_masking(name: str, loss: Loss, target: Tensor) -> None:
    """Raise JobError if a loss that cannot be masked fails on missing values."""
    targets = torch.cat([target, target.nan_to_num(PROBE_VALUE)])
    is_nan = False
    with suppress(Exception), torch.no_grad():  # The loss may need predictions of another form.
        is_nan = bool(_on_cpu(loss)(torch.full_like(targets, PROBE_VALUE), targets).isnan())
    if is_nan:
        raise JobError(
            f"Some targets of {name} are NaN, and its `loss` cannot leave out missing values. "
            "Mask them in that function, or use an elementwise loss with a `reduction` argument."
        )


def masked_mean(unreduced: Loss, predictions: Tensor, targets: Tensor) -> Tensor:
    """Average each sample's known values, and then the samples that have any.

    Every sample keeps the same weight, so the result does not depend on how a batch is divided.
    """
    is_known_BV = ~targets.isnan().reshape(len(targets), -1)
    losses = unreduced(predictions, targets.masked_fill(targets.isnan(), PROBE_VALUE))
    losses_BV = losses.reshape(is_known_BV.shape).where(is_known_BV, 0)
    counts_B = is_known_BV.sum(1)
    return (losses_BV.sum(1) / counts_B.clamp(min=1)).sum() / (counts_B > 0).sum().clamp(min=1)


def known_values(predictions: Tensor, targets: Tensor) -> list[Tensor]:
    """Select the known targets and their predictions. Targets of several values are flattened."""
    is_known = ~targets.isnan()
    if targets[0].numel() == 1:
        return [predictions[is_known.flatten()], targets[is_known.flatten()]]
    return [predictions[is_known], targets[is_known]]


def num_answered(targets: Tensor) -> int:
    """Count the samples that have a known value."""
    return int((~targets.isnan()).reshape(len(targets), -1).any(1).sum())
