"""Computes per-sample gradients that cannot depend on the other records of a batch.

Each record is collated alone, and passes through the model and the loss as a batch of one.
`torch.vmap` does that for many records at once. It keeps them apart by construction, and raises an
error for code that it cannot vectorise. Such code runs in a loop.

Shape suffixes: B records, N trained values.
"""

from __future__ import annotations

import inspect
import random
import secrets
import warnings
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from coterie.machine.torch_internals import has_gradient_hooks, tree_flatten, tree_unflatten
from coterie.machine.torch_modules import IGNORED, device_of
from coterie.tasks.base import IndexedTask, as_weighted
from coterie.tasks.datasets.samples import to_device
from coterie.tasks.keras import KerasParts, mean_weight
from coterie.tasks.loss_weights import has_class_weights
from coterie.tasks.supervised import Supervised, predict_pairs
from coterie.training.state_guard import StateGuard, task_functions
from coterie.types import Batch

_MAX_VALUES = 2**25  # of the records' gradients that are held at once
_SET_DATA = inspect.getattr_static(Tensor, "data").__set__


class _Record(NamedTuple):
    data: Any  # a batch of one
    weight: float  # the divisor of its loss
    leaves: list[Any]  # of `data`
    structure: Any


class RecordGradients:
    """Computes the gradients of a task's records, and leaves no trace of them in the model."""

    def __init__(self, task: IndexedTask) -> None:
        self._task = task
        self._weighted = as_weighted(task)
        self._functions = task_functions(task)
        self._fetching_functions = task_functions(task, "collate", "weight")
        self.is_vectorized = True  # until that has failed once

    def compute(self, model: nn.Module, indices: Sequence[int]) -> Iterator[Tensor]:
        """Yield the gradients of these records in chunks of shape (B, N), in no fixed order."""
        _seed_secretly(device_of(model))
        chunk_size = max(1, _MAX_VALUES // sum(p.numel() for p in trained_parameters(model)))
        guard = StateGuard(model, *self._functions)
        for start in range(0, len(indices), chunk_size):
            for group in _group_by_shape(self._fetch(model, indices[start : start + chunk_size])):
                gradients_BN = None
                if self.is_vectorized and len(group) > 1:
                    with guard:
                        gradients_BN = self._vectorized(model, group)
                    self.is_vectorized = gradients_BN is not None
                if gradients_BN is None:
                    gradients_BN = self._in_loop(model, group, guard)
                yield gradients_BN.detach().float().cpu()

    def of_batch(self, model: nn.Module, indices: Sequence[int]) -> Tensor:
        """Return the summed gradient of these records as one batch. It is not private."""
        with StateGuard(model, *self._functions):
            batch = self._task.fetch(indices)
            return self._backward(model, batch, self._weight(model, batch)).float().cpu()

    def _backward(self, model: nn.Module, batch: Batch, weight: float) -> Tensor:
        parameters = trained_parameters(model)
        for parameter in parameters:
            parameter.grad = None
        if (loss := self._summed_loss(model, batch, weight)).requires_grad:
            torch.autograd.backward(loss)
        parts = [torch.zeros_like(p) if p.grad is None else p.grad for p in parameters]
        for parameter in parameters:
            parameter.grad = None
        return torch.cat([part.to_dense().flatten() for part in parts])

    def _summed_loss(
        self, model: nn.Module, batch: Batch, weight: float | Tensor, is_vectorized: bool = False
    ) -> Tensor:
        """Return the loss multiplied by its divisor, so that its weights do not cancel."""
        with _RecordMode(not _states_weights(self._task), is_vectorized):
            loss = self._task.loss(model, batch)
        keras_weight = mean_weight(loss, None)
        return loss * (weight if keras_weight is None else keras_weight)

    def _weight(self, model: nn.Module, batch: Batch) -> float:
        return self._weighted.weight(model, batch) if self._weighted else batch.size

    def _fetch(self, model: nn.Module, indices: Sequence[int]) -> Iterator[_Record]:
        guard = StateGuard(*self._fetching_functions)
        for index in indices:
            with guard:
                batch = self._task.fetch([index])
                record = _Record(batch.data, self._weight(model, batch), *tree_flatten(batch.data))
            yield record

    def _in_loop(self, model: nn.Module, records: Sequence[_Record], guard: StateGuard) -> Tensor:
        keras_states = KerasParts(model).generator_states
        rows = []
        for record in records:
            with guard:
                for state in keras_states:  # restored states would repeat the same dropout mask
                    state.detach().copy_(torch.tensor([secrets.randbits(31), 0]))
                rows.append(self._backward(model, Batch(record.data, 1), record.weight))
        return torch.stack(rows)

    def _vectorized(self, model: nn.Module, records: Sequence[_Record]) -> Tensor | None:
        """Compute per-sample gradients with `vmap`, or return None if the loop is needed."""
        has_hooks = any(map(has_gradient_hooks, trained_parameters(model)))
        if has_hooks or KerasParts(model).generator_states:
            return None
        caller = _Caller(model, self._summed_loss)
        device = device_of(model)
        values = {name: p.detach() for name, p in caller.named_parameters() if p.requires_grad}
        columns = zip(*(record.leaves for record in records), strict=True)

        def loss_of(values: dict[str, Tensor], leaves: list[Tensor], weight: Tensor) -> Any:
            batch = Batch(tree_unflatten(leaves, records[0].structure), 1)
            return torch.func.functional_call(caller, values, (batch, weight))

        vectorized = torch.vmap(
            torch.func.grad_and_value(loss_of), (None, 0, 0), randomness="different"
        )
        random_state = _python_random_state()
        try:
            leaves = to_device([torch.stack(column) for column in columns], device)
            weights_B = torch.tensor([record.weight for record in records], device=device)
            with warnings.catch_warnings():
                warnings.filterwarnings("ignore", "There is a performance drop")
                gradients, losses_B = vectorized(values, leaves, weights_B)
        except Exception:  # an error of the task itself is raised again in the loop
            return None
        # The first shows a parameter that is used through a reference outside of the module tree,
        # whose gradient is missing. The second shows a random draw that all records have shared.
        if losses_B.requires_grad or _python_random_state() != random_state:
            return None
        return torch.cat([part.reshape(len(records), -1) for part in gradients.values()], dim=1)


def trained_parameters(model: nn.Module) -> list[nn.Parameter]:
    """Return the parameters whose gradients make up a row, in order."""
    return [parameter for parameter in model.parameters() if parameter.requires_grad]


class _Caller(nn.Module):
    """Lets `functional_call` replace a model's parameters while its loss is computed."""

    def __init__(self, model: nn.Module, loss: Callable[..., Tensor]) -> None:
        super().__init__()
        self.model = model
        self.loss = loss

    def forward(self, batch: Batch, weight: Tensor) -> Tensor:
        return self.loss(self.model, batch, weight, is_vectorized=True)


class _RecordMode(TorchFunctionMode):
    """Adapts torch's functions to a loss that is computed for a single record.

    A weighted mean over one record would cancel its weight. With `keeps_weights`, torch's losses
    therefore divide by the number of targets, and not by the sum of their weights.
    """

    def __init__(self, keeps_weights: bool, is_vectorized: bool) -> None:
        super().__init__()
        self._keeps_weights = keeps_weights
        self._is_vectorized = is_vectorized

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        options = kwargs or {}
        if self._is_vectorized and func == _SET_DATA:  # under vmap, it crashes the process
            raise NotImplementedError("An assignment to `.data` cannot be vectorised.")
        if func is F.l1_loss and "weight" not in options and (weight := _l1_weight()) is not None:
            options = {**options, "weight": weight}
        is_classification = func is F.cross_entropy or func is F.nll_loss
        is_loss = is_classification or func is F.mse_loss or func is F.l1_loss
        is_mean = is_loss and options.get("reduction") == "mean"
        if not (self._keeps_weights and is_mean and options.get("weight") is not None):
            return func(*args, **options)
        losses = func(*args, **{**options, "reduction": "none"})
        targets = args[1]
        if not is_classification or targets.is_floating_point():
            return losses.mean()
        return losses.sum() / (targets != options.get("ignore_index", IGNORED)).sum().clamp(min=1)


def _l1_weight() -> Any:
    """Return the `weight` of the running `F.l1_loss`, which torch 2.13 hides from a mode."""
    frame = inspect.currentframe()
    while frame is not None and frame.f_code is not F.l1_loss.__code__:
        frame = frame.f_back
    return None if frame is None else frame.f_locals.get("weight")


def _states_weights(task: IndexedTask) -> bool:
    """Return whether `task.weight` includes the weights by which the loss divides."""
    if not isinstance(task, Supervised):
        return False
    reads_targets = task.predict is predict_pairs and has_class_weights(task.criterion)
    return task.get_weight is not None or reads_targets


def _group_by_shape(records: Iterator[_Record]) -> list[list[_Record]]:
    """Group the records that can be stacked. Padding would make one depend on the others."""
    groups: dict[object, list[_Record]] = {}
    structures: list[object] = []
    for record in records:
        if not structures or record.structure != structures[-1]:
            structures.append(record.structure)
        shapes = ((x.shape, x.dtype) if type(x) is Tensor else object() for x in record.leaves)
        groups.setdefault((len(structures), *shapes), []).append(record)
    return list(groups.values())


def _seed_secretly(device: torch.device) -> None:
    """Seed secretly. With a known seed, one record would shift the dropout masks of later ones."""
    seed = torch.default_generator.manual_seed if device.type == "cpu" else torch.manual_seed
    seed(secrets.randbits(63))
    np.random.seed(secrets.randbits(32))
    random.seed(secrets.randbits(128))


def _python_random_state() -> object:
    numpy_state: Any = np.random.get_state()
    return random.getstate(), numpy_state[1].tobytes(), numpy_state[2:]
