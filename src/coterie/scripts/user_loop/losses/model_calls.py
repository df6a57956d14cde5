"""Records how a script calls its model on a batch, so that the call can be repeated on others."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import accumulate, compress
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from coterie.errors import JobError
from coterie.machine.compute.torch_device import fork_random_state
from coterie.machine.dependencies.torch_internals import (
    tree_flatten,
    tree_unflatten,
    uncompiled,
    write_count,
)
from coterie.rounds.agents.profiling.tensors import tensors_in
from coterie.scripts.user_loop.losses.autograd_graph import Node
from coterie.scripts.user_loop.losses.outer_values import OuterValues
from coterie.scripts.user_loop.steps.gradient_edits import checksum
from coterie.scripts.user_loop.weight_watch import ignoring_reads

MAX_COPIED_BYTES = 2**28
CHANGED_WEIGHTS_ERROR = (
    "The model's forward pass changes large parameters, so Coterie's test of it could not be "
    "undone. Start a new run with `--set loss_reduction=other`, which leaves out that test."
)
TRAINER_COUNT = "num_items_in_batch"  # Trainer passes it to every model that accepts it


@dataclass(frozen=True)
class BatchTensor:
    """A tensor of a batch, as the script has cast, moved or reshaped it."""

    index: int
    dtype: torch.dtype
    device: torch.device
    shape: tuple[int, ...] | None

    def of(self, batch: Any) -> Tensor:
        """Return the same tensor of another batch."""
        tensor = [*tensors_in(batch)][self.index].to(self.device, self.dtype)
        return tensor if self.shape is None else tensor.reshape(self.shape)


@dataclass(frozen=True)
class ModelCall:
    """A call of a module on nothing but the batch, and the output that the loss depends on."""

    module: nn.Module
    arguments: list[Any]
    structure: Any
    output_index: int

    def __call__(self, batch: Any) -> Tensor:
        values = [v.of(batch) if isinstance(v, BatchTensor) else v for v in self.arguments]
        args, options = tree_unflatten(values, self.structure)
        return [*tensors_in(self.module(*args, **options))][self.output_index]


class ModelCalls:
    """A forward hook for a model and its direct submodules, from `watch` until `stop`."""

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        self._hooks = ExitStack()
        self._tensors: list[tuple[Tensor, int]] = []
        self._calls: dict[int, tuple[nn.Module, Any, list[Node]]] = {}

    def watch(self, batch: Any) -> None:
        """Record the calls on a batch that the script is about to receive."""
        self.stop()
        self._tensors = [(t, 0 if t.is_inference() else write_count(t)) for t in tensors_in(batch)]
        model = self._model
        for module in (model, *(model.children() if uncompiled(model) is model else ())):
            if not isinstance(module, torch.jit.ScriptModule):
                self._hooks.callback(module.register_forward_hook(self, with_kwargs=True).remove)

    def stop(self) -> None:
        """Remove the hooks, and release the batch."""
        self._hooks.close()
        self._tensors = []
        self._calls = {}

    def __call__(self, module: nn.Module, args: Any, options: Any, output: Any) -> None:
        if not torch.compiler.is_compiling() and torch.is_grad_enabled():
            options = {name: value for name, value in options.items() if name != TRAINER_COUNT}
            nodes = [tensor.grad_fn for tensor in tensors_in(output)]
            self._calls[id(module)] = module, (args, options), nodes

    def __reduce__(self) -> tuple[Any, ...]:
        # A model that is saved or copied meanwhile gets a hook that does nothing without Coterie.
        return partial, (logging.getLogger().log, logging.NOTSET)

    def find(self, nodes: list[Node]) -> ModelCall | None:
        """Return the call on the batch that returned one of these nodes."""
        for module, given, outputs in reversed(self._calls.values()):
            index = next((at for at, node in enumerate(outputs) if node in nodes), None)
            if index is None:
                continue
            values, structure = tree_flatten(given)
            values = [(self.locate(v) or v) if isinstance(v, Tensor) else v for v in values]
            others = [value for value in values if not isinstance(value, BatchTensor)]
            are_plain = all(isinstance(value, int | float | str | None) for value in others)
            if are_plain and len(others) < len(values):
                return ModelCall(module, values, structure, index)
        return None

    def locate(self, tensor: Tensor) -> BatchTensor | None:
        """Return the unchanged tensor of the batch that holds the same values."""
        if tensor.requires_grad or not _is_dense(tensor):
            return None
        candidates = [
            (at, own)
            for at, (own, count) in enumerate(self._tensors)
            if _is_dense(own) and own.numel() == tensor.numel() and write_count(own) == count
        ]
        for matches in (_is_alias, _is_copy):  # comparing values would wait for the device
            for at, own in candidates:
                if matches(own, tensor):
                    shape = None if own.shape == tensor.shape else (-1, *tensor.shape[1:])
                    return BatchTensor(at, tensor.dtype, tensor.device, shape)
        return None


def _is_dense(tensor: Tensor) -> bool:
    return tensor.layout == torch.strided and not (tensor.is_nested or tensor.is_inference())


def _is_alias(own: Tensor, other: Tensor) -> bool:
    is_flat = own.is_contiguous() and other.is_contiguous()
    return own is other or (is_flat and own.data_ptr() == other.data_ptr())


def _is_copy(own: Tensor, other: Tensor) -> bool:
    return torch.equal(own.to(other).flatten(), other.flatten())


def limits_embeddings(model: nn.Module) -> bool:
    """Return whether a forward pass may rescale embeddings, even if the first ones do not."""
    tables = (each for each in model.modules() if isinstance(each, nn.Embedding | nn.EmbeddingBag))
    return any(each.max_norm is not None for each in tables)


class SavedWeights:
    """Shows whether forward passes have changed parameters, as a codebook's update does."""

    @ignoring_reads()
    def __init__(self, model: nn.Module) -> None:
        self._places = [
            (module, name, parameter, parameter.detach())
            for module in model.modules()
            for name, parameter in module.named_parameters(recurse=False)
            if not is_lazy(parameter) and _is_dense(parameter) and not parameter.is_meta
        ]
        values = sorted((place[-1] for place in self._places), key=lambda each: each.nbytes)
        self._sums = [(each, checksum(each)) for each in values]
        fits = (total <= MAX_COPIED_BYTES for total in accumulate(each.nbytes for each in values))
        self._copies = [(each, each.clone()) for each in compress(values, fits)]

    @property
    @ignoring_reads()
    def have_changed(self) -> bool:
        """Whether a parameter has other values, or has been replaced."""
        for module, name, parameter, values in self._places:
            if getattr(module, name) is not parameter or parameter.data_ptr() != values.data_ptr():
                return True
        changes = [(checksum(values) != before).cpu() for values, before in self._sums]
        return any(changes)

    def restore(self) -> None:
        """Undo such changes, or raise JobError if the parameters were too large to copy."""
        if not self.have_changed:
            return
        for module, name, parameter, values in self._places:
            parameter.data = values
            setattr(module, name, parameter)
        for values, copy in self._copies:
            values.copy_(copy)
        if self.have_changed:
            raise JobError(CHANGED_WEIGHTS_ERROR)


@contextmanager
def leaving_no_trace(model: nn.Module) -> Iterator[SavedWeights]:
    """Undo what forward passes do to weights, attributes, the script's values and generators.

    Gradients are set aside too, because a fused loss may add to them in its forward pass.
    """
    outer = OuterValues(model)
    attributes = [(module, dict(vars(module))) for module in model.modules()]
    buffers = [(m, *named) for m in model.modules() for named in m.named_buffers(recurse=False)]
    # Keras keeps its own reference to such a buffer, and `setattr` would make it a parameter.
    held = [(each, each.clone()) for *_, each in buffers if isinstance(each, nn.Parameter)]
    buffers = [each for each in buffers if not isinstance(each[2], nn.Parameter)]
    for module, name, buffer in buffers:
        setattr(module, name, buffer.clone())
    with ignoring_reads():
        weights = SavedWeights(model)
        gradients = [(p, p.grad) for p in model.parameters() if p.requires_grad and p.is_leaf]
        for parameter, _ in gradients:
            parameter.grad = None
        try:
            with fork_random_state(), torch.enable_grad():
                yield weights
        finally:
            for module, name, buffer in buffers:
                setattr(module, name, buffer)
            for buffer, values in held:
                buffer.data.copy_(values)
            for module, saved in attributes:
                vars(module).update(saved)
            outer.restore()
            weights.restore()
            for parameter, gradient in gradients:
                parameter.grad = gradient
