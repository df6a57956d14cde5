"""Runs a Keras model on some samples of a batch, and gathers the predictions of all agents.

Every agent then computes the loss and the metrics of the whole batch. Cutting a batch is therefore
exact for any loss, mask and sample weight, provided that the model treats its samples separately.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor

from coterie.debug_log import log_fallback
from coterie.rounds.agents.profiling.tensors import tensors_in
from coterie.scripts.user_loop.steps.micro_batches import NUM_FILLER
from coterie.tasks.keras import keep_mask, keras_layers


@contextmanager
def wrapping(owner: Any, name: str, wrapper: Callable[..., Any]) -> Iterator[None]:
    """Replace a method of one object with `wrapper(method, *args)` within this block."""
    own = {name: vars(owner)[name]} if name in vars(owner) else {}
    vars(owner)[name] = partial(wrapper, getattr(owner, name))
    try:
        yield
    finally:
        del vars(owner)[name]
        vars(owner).update(own)


def map_samples(change: Callable[[Tensor], Tensor], data: Any) -> Any:
    """Apply a function to each tensor of a batch, and to its Keras mask."""

    def apply(leaf: Any) -> Any:
        has_samples = isinstance(leaf, Tensor) and leaf.ndim
        return keep_mask(leaf, change(leaf), change) if has_samples else leaf

    return sys.modules["keras"].tree.map_structure(apply, data)


def num_samples(data: Any) -> int:
    """Return the size of a batch, or 0 if it holds no tensor.

    >>> num_samples({"scale": torch.ones(()), "image": torch.ones(3, 2)})
    3
    """
    return next((len(each) for each in tensors_in(data) if each.ndim), 0)


@dataclass(frozen=True)
class Cut:
    """Some consecutive samples of a batch with `size` samples."""

    rows: slice
    size: int

    @contextmanager
    def applied(self, model: Any, finish: Callable[[Any], Any] = lambda own: own) -> Iterator[None]:
        """Run the model on these samples only, and pass its outputs through `finish`."""
        # An agent without samples needs the shapes of the outputs, and must draw the same numbers.
        cut = self if len(self) else Cut(slice(0, NUM_FILLER), self.size)

        def run_model(forward: Callable[..., Any], *args: Any, **options: Any) -> Any:
            args, options = map_samples(cut.take, (args, options))
            return finish(forward(*args, **options))

        with ExitStack() as stack:
            stack.enter_context(wrapping(model, "forward", run_model))
            for layer in keras_layers(model):
                if layer.variables and not layer.weights:  # It has only random generators.
                    stack.enter_context(wrapping(layer, "forward", cut._run_padded))
            yield

    def __len__(self) -> int:
        return int(self.rows.stop - self.rows.start)

    def take(self, whole: Tensor) -> Tensor:
        """Return these samples of a tensor of the whole batch."""
        return whole[self.rows]

    def gather(self, outputs: Any, fraction: float, add_up: Callable[[Tensor], Tensor]) -> Any:
        """Return the outputs of all agents. This agent's gradient has the weight `fraction`."""
        wholes: list[Tensor] = []

        def widen(own: Tensor) -> Tensor:
            wholes.append(whole := self._pad(own))
            if whole.requires_grad:
                whole.register_hook(lambda gradient: gradient / fraction)  # type: ignore[no-untyped-call]
            return whole

        outputs = map_samples(widen, outputs)
        total = add_up(torch.cat([whole.detach().flatten() for whole in wholes]))
        parts = torch.split(total, [whole.numel() for whole in wholes])
        for whole, values in zip(wholes, parts, strict=True):
            whole.data.copy_(values.view(whole.shape))
        return outputs

    def _pad(self, own: Tensor) -> Tensor:
        lengths = self.rows.start, self.size - self.rows.stop
        before, after = (own.new_zeros(length, *own.shape[1:]) for length in lengths)
        return torch.cat([before, own[: len(self)], after])

    def _run_padded(self, forward: Callable[..., Any], *args: Any, **options: Any) -> Any:
        """Let a layer such as dropout draw the random numbers of the whole batch."""
        if num_samples(args) != len(self):
            return forward(*args, **options)
        args, options = map_samples(self._pad, (args, options))
        return map_samples(self.take, forward(*args, **options))


def find_obstacle(model: Any, inputs: Any, isolate: Callable[[Callable[[], Any]], Any]) -> str:
    """Return why a model's batches must stay whole, or "" if a test on one batch finds no reason.

    `isolate` calls a function, undoes its changes to the model and the generators, and returns its
    result together with the changed values.
    """
    size = num_samples(inputs)

    def predict(cut: Cut, is_cut: bool) -> Any:
        with cut.applied(model) if is_cut else nullcontext():
            outputs = model(map_samples(torch.clone, inputs), training=True)
        return outputs if is_cut else map_samples(cut.take, outputs)

    with torch.no_grad():
        for cut in (Cut(slice(0, size // 3), size), Cut(slice(size // 3, size), size)):
            expected = isolate(partial(predict, cut, False))
            if len(model.losses) > sum(w.regularizer is not None for w in model.trainable_weights):
                return "the model has activity regularizers or calls `add_loss`"
            try:
                found = isolate(partial(predict, cut, True))
                pairs = zip(tensors_in(expected), tensors_in(found), strict=True)
                is_same = all(_is_close(*pair, model.compute_dtype) for pair in pairs)
            except Exception:  # The model needs the whole batch.
                log_fallback("The model failed on a part of a batch.")
                is_same = False
            if not is_same:
                return "a part of a batch gave other predictions or states than the whole in a test"
    return ""


def _is_close(expected: Tensor, found: Tensor, dtype: str) -> bool:
    if expected.shape != found.shape or not expected.is_floating_point():
        return torch.equal(expected, found)
    # GPUs may multiply in TensorFloat-32.
    tolerance = 2e-2 if dtype.endswith("16") else 1e-5 if expected.is_cpu else 2e-3
    values = expected - found, expected
    error, norm = (each.float().nan_to_num(0.0, 0.0, 0.0).norm() for each in values)
    return bool(error <= tolerance * norm)
