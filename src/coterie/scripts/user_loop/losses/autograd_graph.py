"""Reads the autograd graph of a loss. No other module follows its edges."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

from torch import Tensor

from coterie.machine.dependencies.torch_internals import result_dtypes, saved_by, saved_on_cpu_by

Node = Any
SUM_REDUCTION = 2  # as torch's loss functions save it
GATHERED = "coterie.gathered"  # marks the result of `me.gather`
LOSS_SCALING = "coterie.loss_scaling"  # marks the multiplication by a gradient scaler
STANDARD_LOSSES = {
    *("NllLoss", "NllLoss2D", "MseLoss", "SmoothL1Loss", "HuberLoss", "SoftMarginLoss"),
    *("BinaryCrossEntropy", "BinaryCrossEntropyWithLogits"),
}


def walk(root: Node, enters: Callable[[Node], object] = lambda node: True) -> Iterator[Node]:
    """Yield each node from `root` down once, but only follow the inputs of those it `enters`.

    >>> import torch
    >>> loss = torch.ones(2, requires_grad=True).exp().sum() / 2
    >>> [kind(node) for node in walk(loss.grad_fn, is_scaling)]
    ['Div', 'Sum']
    """
    waiting = [] if root is None else [root]
    seen = {root, None}
    while waiting:
        yield (node := waiting.pop())
        for child in operands(node) if enters(node) else ():
            if child not in seen:
                seen.add(child)
                waiting.append(child)


def operands(node: Node) -> list[Node]:
    """Return the node of each input, or None for an input that needs no gradient."""
    return [child for child, _ in node.next_functions]


def children(node: Node) -> list[Node]:
    """Return the nodes of the inputs that need a gradient."""
    return [child for child in operands(node) if child is not None]


def kind(node: Node) -> str:
    """Return the name of a node's operation, such as "Mul"."""
    return type(node).__name__.partition("Backward")[0]


def is_scaling(node: Node) -> bool:
    """Return whether a node multiplies or divides its input by a value without a gradient."""
    if kind(node) == "Div":
        return not any(operands(node)[1:])
    return kind(node) == "Mul" and len(children(node)) == 1


def constant_of(node: Node) -> Any:
    """Return the number or tensor by which a node scales its input, or None if it is unreadable."""
    name = "self" if operands(node)[0] is None else "other"
    constant = saved_by(node, name)
    return saved_on_cpu_by(node, name) if constant is None else constant


def is_gathered(root: Node) -> bool:
    """Return whether a term has all its samples from `me.gather`, so that it is complete."""
    is_found = False
    for node in walk(root, lambda node: GATHERED not in node.metadata):
        if kind(node) == "AccumulateGrad" and node.variable.numel() > 1:
            return False  # a single value may be a learned temperature
        is_found |= GATHERED in node.metadata
    return is_found


def is_scaled_for_precision(loss: Tensor) -> bool:
    """Return whether a gradient scaler has multiplied this loss."""
    return any(LOSS_SCALING in node.metadata for node in walk(loss.grad_fn, is_scaling))


def rounding_tolerance(value: Tensor) -> float:
    """Return the relative error that rounding explains, given the precision of a value's graph."""
    dtypes = [dtype for node in walk(value.grad_fn) for dtype in result_dtypes(node)]
    if any(dtype.is_floating_point and dtype.itemsize < 4 for dtype in (value.dtype, *dtypes)):
        return 1e-2
    return 1e-5 if value.is_cpu else 2e-3  # GPUs may multiply in TensorFloat-32


@dataclass(frozen=True)
class StandardLoss:
    """A multiple of one of torch's loss functions. It can be read until its backward pass."""

    node: Node
    above: list[Node]  # the casts and scalings between it and the script's loss

    @classmethod
    def of(cls, loss: Tensor) -> StandardLoss | None:
        """Return the standard loss that a loss is a multiple of, if it has a readable one."""
        chain = walk(loss.grad_fn, lambda node: is_scaling(node) or kind(node) == "ToCopy")
        *above, node = [*chain] or [None]
        is_reduced = kind(node) in STANDARD_LOSSES and saved_by(node, "reduction", None)
        if not is_reduced or saved_by(node, "target") is None:
            return None
        if any(is_scaling(each) and constant_of(each) is None for each in above):
            return None
        return cls(node, above)

    @property
    def is_sum(self) -> bool:
        """Whether the reduction is a sum instead of a mean."""
        return bool(saved_by(self.node, "reduction") == SUM_REDUCTION)

    @property
    def target(self) -> Tensor:
        """The targets that the loss function received."""
        target: Tensor = saved_by(self.node, "target")
        return target

    @property
    def total_weight(self) -> float | None:
        """The divisor of a mean cross-entropy, which depends on the labels. Otherwise None."""
        total = None if self.is_sum else saved_by(self.node, "total_weight", None)
        return None if total is None else float(total)

    @property
    def factor(self) -> float:
        """The number by which the script has multiplied the loss, apart from a gradient scaler."""
        factor = 1.0
        for node in self.above:
            if is_scaling(node) and LOSS_SCALING not in node.metadata:
                value = float(constant_of(node))
                factor *= 1 / value if kind(node) == "Div" and value else value
        return factor
