"""Finds the terms of a loss that add up samples, by reading its autograd graph.

A node counts as a mean if it did not save the values that are needed here, or if its kind is
unknown, as in a compiled function.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor

from coterie.machine.torch_internals import saved_by

SUM_REDUCTION = 2  # of torch's loss functions
MAX_VISITED_NODES = 4096
_LINEAR = {
    *("Add", "Sub", "Rsub", "Neg", "Clone", "ToCopy", "Alias", "MaskedFill", "Stack"),
    *("View", "UnsafeView", "ReshapeAlias", "Squeeze", "Unsqueeze", "T", "Transpose", "Permute"),
}
_SELECTIONS = {"Index", "MaskedSelect"}
_ELEMENTWISE = {*_LINEAR, "Mul", "Div", "Pow", "Abs", "Sqrt", "Exp", "Log", "Relu", "Clamp"}
_OF_PENALTIES = {
    *_ELEMENTWISE,
    *("Cat", "Slice", "Select", "Sum", "Mean", "LinalgVectorNorm", "Softmax", "LogSoftmax"),
    *("Sigmoid", "LogSigmoid", "Tanh", "Hardtanh", "Softplus", "Log1P", "Expm1", "Reciprocal"),
}


@dataclass(frozen=True)
class SummedTerm:
    """A sum over the samples of a batch, and the numbers that scale it in the loss."""

    node: Any = None
    path: tuple[int, ...] = ()  # from the loss to the node, the same in every step
    shape: tuple[int, ...] = ()  # of the values that are summed
    divisors: tuple[float, ...] = ()
    factors: tuple[float, ...] = ()

    @property
    def form(self) -> tuple[object, ...]:
        """A key that identifies this term in later steps, even if the script changes its loss."""
        return self.path, _kind(self.node), len(self.divisors), len(self.factors)


@dataclass(frozen=True)
class LossTerms:
    """The sums in a loss, and whether it also has terms that depend on samples in another way."""

    sums: list[SummedTerm]
    has_means: bool
    is_complete: bool = True  # False if the graph was too large to be read to its end


def find_terms(loss: Tensor, num_samples: int) -> LossTerms:
    """Split a loss into its terms. `num_samples` is the size of its batch.

    >>> layer = torch.nn.Linear(3, 1)
    >>> loss = layer(torch.ones(5, 3)).square().sum() / 4 + layer.weight.square().sum()
    >>> [(term.shape, term.divisors) for term in find_terms(loss, 5).sums]
    [((5, 1), (4.0,))]
    """
    waiting = [SummedTerm(loss.grad_fn)]
    try:
        found = list(_terms(waiting, num_samples))
    except AttributeError:
        return LossTerms([], has_means=True)
    sums = [term for term in found if term is not None]
    return LossTerms(sums, has_means=len(sums) < len(found), is_complete=not waiting)


def _terms(waiting: list[SummedTerm], num_samples: int) -> Iterator[SummedTerm | None]:
    """Yield each sum over samples, and None for each other term of the loss.

    The search follows linear operations only. Nodes that it does not reach stay in `waiting`.
    """
    for _ in range(MAX_VISITED_NODES):
        if not waiting:
            return
        term = waiting.pop()
        node, kind = term.node, _kind(term.node)
        if node is None or kind == "AccumulateGrad":
            continue
        if kind in ("Sum", "Mean") and not _reduces_batch(node, num_samples):
            waiting += _inputs(term)
        elif kind == "Sum" or saved_by(node, "reduction", None) == SUM_REDUCTION:
            if _depends_on_samples(node):
                yield _with_inner_scale(replace(term, shape=_input_shape(node)))
        elif kind in _LINEAR or _is_scaling(node):
            waiting += _inputs(_scaled(term, node))
        elif kind == "Mean" or _depends_on_samples(node):
            yield None
    yield None


def _kind(node: Any) -> str:
    return type(node).__name__.partition("Backward")[0]


def _children(node: Any) -> list[Any]:
    return [child for child, _ in node.next_functions if child is not None]


def _inputs(term: SummedTerm) -> list[SummedTerm]:
    children = enumerate(_children(term.node))
    return [replace(term, node=child, path=(*term.path, at)) for at, child in children]


def _input_shape(node: Any) -> tuple[int, ...]:
    sizes = saved_by(node, "self_sym_sizes", None)
    return tuple(saved_by(node, "self").shape if sizes is None else sizes)


def _reduces_batch(node: Any, num_samples: int) -> bool:
    """Return whether a sum or mean removes the batch axis, which may be flattened or masked."""
    shape = _input_shape(node)
    if _kind(next(iter(_children(node)), None)) == "Stack" and len(shape) == 1:
        return shape[0] == num_samples  # the losses of single samples, or a few whole terms
    axes = [axis - 2**64 if axis >= 2**63 else axis for axis in saved_by(node, "dim", ())]
    reduced = {axis % len(shape) for axis in axes} if axes and shape else set(range(len(shape)))
    below = next((n for n in _elementwise_chain(node) if _kind(n) not in _ELEMENTWISE), None)
    if _kind(below) in ("Sum", "Mean") and _reduces_batch(below, num_samples):
        return False
    if _kind(below) in _SELECTIONS:
        return 0 in reduced
    if num_samples in shape:
        return shape.index(num_samples) in reduced
    return 0 in reduced and shape[0] % num_samples == 0


def _elementwise_chain(node: Any) -> Iterator[Any]:
    """Follow the first inputs of a node, down to the first that is not elementwise."""
    while children := _children(node):
        node = children[0]
        yield node
        if _kind(node) not in _ELEMENTWISE:
            return


def _is_scaling(node: Any) -> bool:
    """Return whether a node multiplies or divides its input by a constant."""
    if _kind(node) == "Div":
        return all(child is None for child, _ in node.next_functions[1:])
    return _kind(node) == "Mul" and len(_children(node)) == 1


def _constant_of(node: Any) -> Any:
    return saved_by(node, "self") if node.next_functions[0][0] is None else saved_by(node, "other")


def _scaled(term: SummedTerm, node: Any) -> SummedTerm:
    """Note the number by which a node scales a term."""
    # torch's own loss functions use the variant 1 for constants, such as label smoothing.
    if not _is_scaling(node) or type(node).__name__ == "MulBackward1":
        return term
    constant = _constant_of(node)
    if isinstance(constant, Tensor) and constant.numel() != 1:
        if _kind(node) != "Div" or not _may_be_counts(constant, term.shape):
            return term
        values = torch.unique(constant)
        constant = values if len(values) == 1 else math.inf  # which matches no batch
    if _kind(node) == "Div":
        return replace(term, divisors=(*term.divisors, abs(float(constant))))
    return replace(term, factors=(*term.factors, abs(float(constant))))


def _may_be_counts(divisors: Tensor, shape: tuple[int, ...]) -> bool:
    """Return whether the divisors could be label counts that turn column sums into means.

    `shape` is that of the values that are divided before they are summed, or empty after the sum.
    """
    if not shape:
        return True
    is_per_sample = divisors.dim() == len(shape) and divisors.shape[0] == shape[0]
    return not is_per_sample and bool(((divisors.float() + 1e-3) % 1 < 2e-3).all())


def _with_inner_scale(term: SummedTerm) -> SummedTerm | None:
    """Add the factors that are applied before the sum, or return None for a weighted mean."""
    for node in _elementwise_chain(term.node) if _kind(term.node) == "Sum" else ():
        if _kind(node) not in _LINEAR and not _is_scaling(node):
            break
        weights = _constant_of(node) if _kind(node) == "Mul" else None
        is_weighted = isinstance(weights, Tensor) and weights.numel() > 1
        if is_weighted and _are_normalised(weights, term.shape):
            return None
        term = _scaled(term, node)
    return term


def _are_normalised(weights: Any, shape: tuple[int, ...]) -> bool:
    """Return whether the weights cover the batch and sum to one, which makes a weighted mean."""
    has_all = weights.dim() == len(shape) and weights.shape[0] == shape[0]
    return has_all and weights.is_floating_point() and abs(float(weights.sum()) - 1) < 1e-3


def _depends_on_samples(node: Any) -> bool:
    """Return whether a term depends on samples, unlike a penalty on the parameters."""
    waiting, seen = _children(node), set[Any]()
    num_parameters, num_constants, has_products = 0, 0, False
    while waiting:
        below = waiting.pop()
        if below in seen:
            continue
        seen.add(below)
        kind, children = _kind(below), _children(below)
        if kind == "AccumulateGrad":
            num_parameters += below.variable.numel()
        elif kind == "Mm" and len(children) == 2:
            has_products = True
        elif kind == "Mul" and len(children) == 1:
            num_constants = max(num_constants, math.prod(getattr(_constant_of(below), "shape", ())))
        elif kind not in _OF_PENALTIES:
            return True
        waiting += children
    # Samples that only multiply parameters elementwise show in the number of values.
    if num_constants > num_parameters and not has_products:
        return True
    is_reduction = _kind(node) == "Sum" or saved_by(node, "reduction", None) is not None
    return is_reduction and not has_products and math.prod(_input_shape(node)) > num_parameters
