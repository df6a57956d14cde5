"""Scales the terms of a loss that are sums over the batch, because agents average their gradients.

Unless the reduction is known, the terms are estimated from the autograd graph. The estimate keeps
the gradient of an approximate run at the right size, and never allows `--exact` to cut a batch.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Literal

import torch
from torch import Tensor

from coterie.errors import TrainingError
from coterie.machine.dependencies.torch_internals import saved_by
from coterie.scripts.user_loop.losses.autograd_graph import (
    LOSS_SCALING,
    SUM_REDUCTION,
    Node,
    children,
    constant_of,
    is_gathered,
    is_scaling,
    kind,
    walk,
)

Reduction = Literal["auto", "mean", "sum", "other"]
_LINEAR = {
    *("Add", "Sub", "Rsub", "Neg", "Clone", "ToCopy", "Alias", "MaskedFill", "Stack"),
    *("View", "UnsafeView", "ReshapeAlias", "Squeeze", "Unsqueeze", "T", "Transpose", "Permute"),
}
_ELEMENTWISE = {*_LINEAR, "Mul", "Div", "Pow", "Abs", "Sqrt", "Exp", "Log", "Relu", "Clamp"}
_OF_PENALTIES = {
    *(*_ELEMENTWISE, "AccumulateGrad"),
    *("Cat", "Slice", "Select", "Sum", "Mean", "LinalgVectorNorm", "Softmax", "LogSoftmax"),
    *("Sigmoid", "LogSigmoid", "Tanh", "Hardtanh", "Softplus", "Log1P", "Expm1", "Reciprocal"),
}


OFFLOADED = "the loss scales a sum by a tensor that a saved-tensor hook has offloaded"
OFFLOADED_ERROR = (
    f"Coterie cannot tell whether the loss is a mean or a sum over the batch, because {OFFLOADED}. "
    'Declare it with `--set loss_reduction=mean|sum` or `me.prepare(..., reduction="mean")`, or '
    "compute the loss outside the hook."
)


class UnreadableFactor(TrainingError):
    """Only the value of an offloaded tensor would show whether a loss is a mean or a sum."""


@dataclass(frozen=True)
class LoaderSizes:
    """The numbers by which a script may divide its loss without looking at the batch."""

    batch_size: int = 1
    accumulate: int = 1
    num_train: int = 1
    divides_loss: bool = True  # whether each loss is expected to be divided by `accumulate`

    @property
    def constants(self) -> set[int]:
        """These sizes and the numbers that are derived from them."""
        step_size = self.batch_size * self.accumulate
        return {1, 2, self.accumulate, self.batch_size, step_size, self.num_train}


class SummedLosses:
    """Scales the summed terms of one script's losses."""

    def __init__(self, reduction: Reduction = "auto", sizes: LoaderSizes | None = None) -> None:
        self._reduction = reduction
        self._sizes = sizes or LoaderSizes()
        self._divides_by_count: bool | None = None  # decided by the first loss

    def find(self, loss: Tensor, num_samples: int) -> tuple[list[Node], bool]:
        """Return the sums in the loss of some samples, and whether it has no other such terms.

        Raises UnreadableFactor if that depends on a tensor that a hook has offloaded.

        >>> layer = torch.nn.Linear(3, 1)
        >>> total, penalty = layer(torch.ones(5, 3)).sum(), layer.weight.square().sum()
        >>> [SummedLosses().find(loss, 5)[1] for loss in (total + penalty, total / 5)]
        [True, False]
        """
        if self._reduction in ("mean", "sum"):
            return ([loss.grad_fn], True) if self._reduction == "sum" else ([], False)

        found = self._find(loss, num_samples, unreadable_normalises=False)
        # An unreadable factor is harmless if a weight and a count would give the same sums.
        if found[0] and found != self._find(loss, num_samples, unreadable_normalises=True):
            raise UnreadableFactor(OFFLOADED_ERROR)
        return found

    def _find(
        self, loss: Tensor, num_samples: int, unreadable_normalises: bool
    ) -> tuple[list[Node], bool]:
        accumulation = self._division_by_accumulate(loss)

        def normalises(node: Node, is_inside_sum: bool = False) -> bool:
            verdict = self._normalises(node, num_samples, is_inside_sum)
            return unreadable_normalises if verdict is None else verdict

        def is_plain_sum(node: Node) -> bool:
            if not sums_values(node) or is_gathered(node):
                return False
            inner = walk(children(node)[0], is_scaling) if kind(node) == "Sum" else ()
            return not any(is_scaling(n) and normalises(n, is_inside_sum=True) for n in inner)

        def is_linear(node: Node) -> bool:
            if kind(node) in ("Sum", "Mean"):
                return not _reduces_batch(node, num_samples)
            is_weight = is_scaling(node) and not normalises(node)
            return is_weight or node is accumulation or kind(node) in _LINEAR

        terms = [n for n in walk(loss.grad_fn, is_linear) if not is_linear(n)]
        terms = [node for node in terms if depends_on_samples(node)]
        sums = [node for node in terms if is_plain_sum(node)]
        return sums, 0 < len(sums) == len(terms)

    def step_divisor(self, loss: Tensor, num_samples: int, num_step_samples: int) -> float | None:
        """Return the count by which a script divides a summed loss, or None for other losses.

        Scripts fetch all batches of a step first in order to count their samples or tokens.
        """
        if self._reduction in ("mean", "sum") or self._divides_by_count is False:
            return None
        *above, node = [*walk(loss.grad_fn, is_scaling)] or [None]
        found = [constant_of(each) for each in above if kind(each) == "Div"]
        is_known = len(found) == 1 and found[0] is not None and sums_values(node)
        divisor = float(found[0]) if is_known else None
        if self._divides_by_count is None:
            others = {None, num_samples, *self._sizes.constants}
            self._divides_by_count = divisor == num_step_samples or divisor not in others
        return divisor if self._divides_by_count else None

    @contextmanager
    def scaled(self, loss: Tensor, num_samples: int, factor: float) -> Iterator[bool]:
        """Scale the gradients of summed terms by `factor`, and yield whether all terms are sums."""
        nodes, is_sum = self.find(loss, num_samples)

        def scale(gradients: tuple[Tensor | None, ...]) -> tuple[Tensor | None, ...]:
            return tuple(None if gradient is None else gradient * factor for gradient in gradients)

        hooks = [node.register_prehook(scale) for node in nodes if node and factor != 1.0]
        try:
            yield is_sum
        finally:
            for hook in hooks:
                hook.remove()

    def _division_by_accumulate(self, loss: Tensor) -> Node:
        """Find this node, so that a short batch of the same size is not taken for its divisor."""
        sizes = self._sizes
        if not sizes.divides_loss or sizes.accumulate in (1, sizes.batch_size):
            return None
        found = (n for n in walk(loss.grad_fn, is_scaling) if kind(n) == "Div" and is_scaling(n))
        return next((node for node in found if constant_of(node) == sizes.accumulate), None)

    def _normalises(self, node: Node, num_samples: int, is_inside_sum: bool) -> bool | None:
        """Return whether a scaling seems to turn a sum into a mean, or None if it is unreadable."""
        # torch's own loss functions use the variant 1 for constants, such as label smoothing.
        if LOSS_SCALING in node.metadata or type(node).__name__ == "MulBackward1":
            return False
        if (constant := constant_of(node)) is None:
            return None
        values = torch.as_tensor(constant).detach().float().abs()
        if values.numel() != 1 and kind(node) == "Mul":  # weights that add up to one
            return abs(float(values.sum()) - 1) < 1e-3 and float(values.max()) < 1
        if values.numel() != 1:  # a count for each column
            return not is_inside_sum or (values.dim() == 1 and not values.frac().any())
        value = float(values)
        if kind(node) == "Div":
            return value == num_samples or value not in self._sizes.constants
        is_inverse = math.isclose(value * num_samples, 1, rel_tol=1e-5) and num_samples > 2
        return is_inverse or (_is_round(value * num_samples) and not _is_round(value))


def depends_on_samples(root: Node) -> bool:
    """Return whether a term depends on samples, unlike a penalty on the parameters."""
    num_parameters = 0
    has_products = False
    num_values = math.prod(_input_shape(root))
    for node in walk(root):
        if kind(node) == "AccumulateGrad":
            num_parameters += node.variable.numel()
        elif kind(node) == "Mm" and len(children(node)) == 2:
            has_products = True
        elif kind(node) in ("Sum", "Mean") or saved_by(node, "reduction", None) is not None:
            num_values = max(num_values, math.prod(_input_shape(node)))
        elif kind(node) not in _OF_PENALTIES:
            return True
    # Samples that only multiply parameters elementwise show in the number of values.
    return num_values > num_parameters and not has_products


def sums_values(node: Node) -> bool:
    """Return whether a node is a sum, or a loss function that reduces by one."""
    return kind(node) == "Sum" or saved_by(node, "reduction", None) == SUM_REDUCTION


def _input_shape(node: Node) -> tuple[int, ...]:
    if saved_by(node, "reduction", None) is not None:
        return tuple(getattr(saved_by(node, "self", None), "shape", ()))
    return tuple(saved_by(node, "self_sym_sizes", ()))


def _reduces_batch(node: Node, num_samples: int) -> bool:
    """Return whether a sum or mean removes the batch axis, which may be flattened or masked."""
    shape = _input_shape(node)
    (child,) = children(node)
    if kind(child) == "Stack" and len(shape) == 1:
        return shape[0] == num_samples  # the losses of single samples, or a few whole terms
    axes = [axis - 2**64 if axis >= 2**63 else axis for axis in saved_by(node, "dim", ())]
    reduced = {axis % len(shape) for axis in axes} if axes and shape else set(range(len(shape)))
    below = next(each for each in walk(child) if kind(each) not in _ELEMENTWISE)
    if kind(below) in ("Sum", "Mean") and _reduces_batch(below, num_samples):
        return False
    if kind(below) in ("Index", "MaskedSelect"):
        return 0 in reduced
    if num_samples in shape:
        return shape.index(num_samples) in reduced
    return 0 in reduced and shape[0] % num_samples == 0


def _is_round(value: float) -> bool:
    """Return whether a number has at most two significant digits, as loss weights usually do."""
    return math.isclose(value, float(f"{value:.2g}"), rel_tol=1e-6)
