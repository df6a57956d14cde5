"""Computes per-sample gradients that cannot depend on the other records of a batch.

Each record is collated alone, and passes through the model and the loss as a batch of one.
`torch.vmap` does that for many records at once. It keeps them apart by construction, and raises an
error for code that it cannot vectorise. Such code runs in a loop.

If a weight is only used to multiply one row, its gradient is the outer product of the output's
gradient and that row. Only these two factors are kept, as in ghost clipping.

Shape suffixes: B records.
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
from torch.autograd.forward_ad import unpack_dual
from torch.overrides import TorchFunctionMode
from torch.utils.data import TensorDataset, default_collate

from coterie.debug_log import log_fallback
from coterie.machine.dependencies.torch_internals import (
    has_gradient_hooks,
    tree_flatten,
    tree_unflatten,
)
from coterie.machine.dependencies.torch_modules import IGNORED, device_of
from coterie.tasks.base import IndexedTask, as_weighted
from coterie.tasks.datasets.samples import to_device
from coterie.tasks.keras import KerasParts, mean_weight
from coterie.tasks.loss_weights import has_class_weights
from coterie.tasks.supervised import Supervised, predict_pairs
from coterie.training.state_guard import StateGuard, task_functions
from coterie.types import Batch

_MAX_VALUES = 2**25  # of the records' gradients that are held at once
_SET_DATA = inspect.getattr_static(Tensor, "data").__set__

# Consecutive parts of some records' gradients. A part is one matrix with a row for each record, or
# two such matrices, in which case the gradients are the outer products of their rows.
Chunk = list[list[Tensor]]


class _Group(NamedTuple):
    weights: list[float]  # the divisors of the records' losses
    columns: list[Any]  # each has one leaf of all records, as a list or already stacked
    structure: Any

    def cut(self, rows: slice) -> _Group:
        return _Group(self.weights[rows], [each[rows] for each in self.columns], self.structure)


class RecordGradients:
    """Computes the gradients of a task's records, and leaves no trace of them in the model."""

    def __init__(self, task: IndexedTask) -> None:
        self._task = task
        self._weighted = as_weighted(task)
        self._functions = task_functions(task)
        self._fetching_functions = task_functions(task, "collate", "weight")
        self.is_vectorized = True  # until that has failed once
        self._unfactored: set[str] = set()  # linear weights that were found to have other uses
        self._num_values = 0  # that a record took in the last chunk, or 0 if that is unknown

    def compute(self, model: nn.Module, indices: Sequence[int]) -> Iterator[Chunk]:
        """Yield the gradients of these records in chunks on the CPU, in no fixed order."""
        _seed_secretly(device_of(model))
        num_trained = sum(p.numel() for p in trained_parameters(model))
        guard = StateGuard(model, *self._functions)
        for rest in self._gather(model, indices) or self._fetch(model, indices):
            while rest.weights:
                size = max(1 + self.is_vectorized, _MAX_VALUES // (self._num_values or num_trained))
                if self.is_vectorized and len(rest.weights) > 1:
                    with guard:
                        chunk = self._vectorized(model, rest.cut(slice(size)))
                    self._num_values = sum(x.shape[1] for part in chunk for x in part)
                else:
                    chunk = [[self._in_loop(model, rest.cut(slice(size)), guard)]]
                if chunk:
                    yield [[x.detach().float().cpu() for x in part] for part in chunk]
                    rest = rest.cut(slice(size, None))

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
        self, model: nn.Module, batch: Batch, weight: float | Tensor, taps: _Taps | None = None
    ) -> Tensor:
        """Return the loss multiplied by its divisor, so that its weights do not cancel."""
        with _RecordMode(not _states_weights(self._task), taps):
            loss = self._task.loss(model, batch)
        keras_weight = mean_weight(loss, None)
        return loss * (weight if keras_weight is None else keras_weight)

    def _weight(self, model: nn.Module, batch: Batch) -> float:
        return self._weighted.weight(model, batch) if self._weighted else batch.size

    def _gather(self, model: nn.Module, indices: Sequence[int]) -> list[_Group]:
        """Fetch all records at once if that only indexes tensors, and otherwise return nothing."""
        if not indices or not _only_indexes_tensors(self._task):
            return []
        leaves, structure = tree_flatten(self._task.fetch(indices).data)
        columns = [leaf[:, None] for leaf in leaves]
        # The built-in divisor depends only on integer targets, so it is computed once per class.
        keys: Sequence[int] = [0] * len(indices)
        if not (targets := leaves[-1]).is_floating_point():
            keys = targets.tolist() if targets.dim() == 1 else indices
        rows = {key: row for row, key in enumerate(keys)}
        weights = {k: self._weight(model, Batch([c[rows[k]] for c in columns], 1)) for k in rows}
        return [_Group([weights[key] for key in keys], columns, structure)]

    def _fetch(self, model: nn.Module, indices: Sequence[int]) -> list[_Group]:
        """Group the records that can be stacked. Padding would make one depend on the others."""
        guard = StateGuard(*self._fetching_functions)
        groups: dict[object, _Group] = {}
        structures: list[object] = []
        for index in indices:
            with guard:
                batch = self._task.fetch([index])
                weight = self._weight(model, batch)
                leaves, structure = tree_flatten(batch.data)
            if not structures or structure != structures[-1]:
                structures.append(structure)
            shapes = ((x.shape, x.dtype) if type(x) is Tensor else object() for x in leaves)
            empty = _Group([], [[] for _ in leaves], structure)
            group = groups.setdefault((len(structures), *shapes), empty)
            for column, x in zip([group.weights, *group.columns], [weight, *leaves], strict=True):
                column.append(x)
        return list(groups.values())

    def _in_loop(self, model: nn.Module, group: _Group, guard: StateGuard) -> Tensor:
        keras_states = KerasParts(model).generator_states
        rows = []
        for row, weight in enumerate(group.weights):
            leaves = [c[row].clone() if isinstance(c, Tensor) else c[row] for c in group.columns]
            data = tree_unflatten(leaves, group.structure)
            with guard:
                for state in keras_states:  # restored states would repeat the same dropout mask
                    state.detach().copy_(torch.tensor([secrets.randbits(31), 0]))
                rows.append(self._backward(model, Batch(data, 1), weight))
        return torch.stack(rows)

    def _vectorized(self, model: nn.Module, group: _Group) -> Chunk:
        """Compute gradients with `vmap`, or choose a plainer path and return nothing."""
        caller = _Caller(model, self._summed_loss)
        trained = {name: p for name, p in caller.named_parameters() if p.requires_grad}
        if any(map(has_gradient_hooks, trained.values())) or KerasParts(model).generator_states:
            return self._fall_back([])
        device = device_of(model)
        linear = {f"{n}.weight" for n, m in caller.named_modules() if isinstance(m, nn.Linear)}
        values = {name: p.detach() for name, p in trained.items()}
        tapped = {n: values[n].requires_grad_() for n in values.keys() & linear - self._unfactored}
        values |= {name: matrix.new_zeros(len(matrix)) for name, matrix in tapped.items()}

        def loss_of(values: dict[str, Tensor], leaves: list[Tensor], weight: Tensor) -> Any:
            batch = Batch(tree_unflatten(leaves, group.structure), 1)
            taps = _Taps({id(matrix): name for name, matrix in tapped.items()}, values, {})
            loss = torch.func.functional_call(caller, values | tapped, (batch, weight, taps))
            return loss, taps.inputs

        vectorized = torch.vmap(
            torch.func.grad_and_value(loss_of, has_aux=True), (None, 0, 0), randomness="different"
        )
        random_state = _python_random_state()
        try:
            leaves = [c.clone() if isinstance(c, Tensor) else torch.stack(c) for c in group.columns]
            weights_B = torch.tensor(group.weights, device=device)
            with warnings.catch_warnings(), torch.enable_grad():
                warnings.filterwarnings("ignore", "There is a performance drop")
                rows, (losses_B, inputs) = vectorized(values, to_device(leaves, device), weights_B)
            # A stride of 0 shows an output that the loss may not use, whose input must not count.
            missed = [n for n in tapped if n not in inputs or not rows[n].stride(0)]
            if missed := missed or _with_other_uses(tapped, losses_B):
                return self._fall_back(missed)
        except Exception:  # an error of the task itself is raised again in the loop
            log_fallback("The gradients of records cannot be vectorized.")
            return self._fall_back([*tapped])
        # The first shows a parameter that is used through a reference outside of the module tree,
        # whose gradient is missing. The second shows a random draw that all records have shared.
        if losses_B.requires_grad or _python_random_state() != random_state:
            return self._fall_back([])
        return [[x, inputs[n]] if n in tapped else [x.reshape(len(x), -1)] for n, x in rows.items()]

    def _fall_back(self, names: list[str]) -> Chunk:
        """Stop factoring these weights, or stop vectorising if there are none."""
        self._unfactored.update(names)
        self.is_vectorized = bool(names)
        return []


def trained_parameters(model: nn.Module) -> list[nn.Parameter]:
    """Return the parameters whose gradients make up a row, in order."""
    return [parameter for parameter in model.parameters() if parameter.requires_grad]


class _Taps(NamedTuple):
    """Captures a weight's first product with one row. Only its other uses reach autograd."""

    names: dict[int, str]  # by the `id` of the weight
    probes: dict[str, Tensor]  # zeros that are added to the output, and so receive its gradient
    inputs: dict[str, Tensor]

    def linear(self, input: Tensor, weight: Tensor, bias: Tensor | None = None) -> Tensor:
        name = self.names.get(id(weight))
        if (
            name is None
            or name in self.inputs
            or input.shape[:-1].numel() != 1
            or input.dtype != torch.float32
            or torch.is_autocast_enabled(input.device.type)
            or not torch.is_grad_enabled()
            or unpack_dual(input).primal is not input  # type: ignore[no-untyped-call]  # in `jvp`
        ):
            return F.linear(input, weight, bias)
        self.inputs[name] = input.detach().flatten().clone()
        probe = self.probes[name]
        return F.linear(input, weight.detach(), probe if bias is None else bias + probe)


def _with_other_uses(tapped: dict[str, Tensor], losses_B: Tensor) -> list[str]:
    """Return the names of the weights whose gradients are not just the products of the factors."""
    if not (tapped and losses_B.requires_grad):
        return [name for name, matrix in tapped.items() if has_gradient_hooks(matrix)]
    torch.autograd.backward(losses_B.sum(), inputs=[*tapped.values()])
    return [name for name, matrix in tapped.items() if matrix.grad is not None]


class _Caller(nn.Module):
    """Lets `functional_call` replace a model's parameters while its loss is computed."""

    def __init__(self, model: nn.Module, loss: Callable[..., Tensor]) -> None:
        super().__init__()
        self.model = model
        self.loss = loss

    def forward(self, batch: Batch, weight: Tensor, taps: _Taps) -> Tensor:
        return self.loss(self.model, batch, weight, taps)


class _RecordMode(TorchFunctionMode):
    """Adapts torch's functions to a loss that is computed for a single record.

    A weighted mean over one record would cancel its weight. With `keeps_weights`, torch's losses
    therefore divide by the number of targets, and not by the sum of their weights.
    """

    def __init__(self, keeps_weights: bool, taps: _Taps | None) -> None:
        super().__init__()
        self._keeps_weights = keeps_weights
        self._taps = taps  # None outside of vmap

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        options = kwargs or {}
        if self._taps and func is F.linear:
            return self._taps.linear(*args, **options)
        if self._taps and self._taps.inputs and func is torch.autograd.grad:
            raise NotImplementedError("A derivative within the loss would use a detached weight.")
        if self._taps and func == _SET_DATA:  # under vmap, it crashes the process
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


def _only_indexes_tensors(task: IndexedTask) -> bool:
    """Return whether records are rows of tensors, which no code of the user fetches or weighs."""
    return (
        isinstance(task, Supervised)
        and (type(task).fetch, type(task).weight) == (Supervised.fetch, Supervised.weight)
        and (task.collate, task.get_weight) == (default_collate, None)
        and type(task.train) is TensorDataset
        and all(type(tensor) is Tensor for tensor in task.train.tensors)
    )


def _seed_secretly(device: torch.device) -> None:
    """Seed secretly. With a known seed, one record would shift the dropout masks of later ones."""
    seed = torch.default_generator.manual_seed if device.type == "cpu" else torch.manual_seed
    seed(secrets.randbits(63))
    np.random.seed(secrets.randbits(32))
    random.seed(secrets.randbits(128))


def _python_random_state() -> object:
    numpy_state: Any = np.random.get_state()
    return random.getstate(), numpy_state[1].tobytes(), numpy_state[2:]
