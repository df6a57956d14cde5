"""Finds the best constant prediction for a test set, with a task's own loss and metrics."""

from __future__ import annotations

import copy
from collections import deque
from collections.abc import Callable, Iterator, Sized
from contextlib import suppress
from itertools import product
from types import CellType, FunctionType
from typing import Any

import torch
from torch import Tensor, nn

MAX_FITTED_VALUES = 1 << 18  # Of more predictions, only every n-th is used for the fit.


def constants(example: Tensor, targets: Tensor, loss: Callable[..., Tensor]) -> Iterator[Tensor]:
    """Yield the prediction with the lowest loss, and those that name a class which may be best.

    They have the form of `example`, a batch of the model's logits, values or (log-)probabilities.
    """
    # A value for each pixel or token would memorise a small test set.
    shape = [1 if example.ndim > 2 and n in targets.shape[1:] else n for n in example.shape[1:]]
    link: Callable[[Tensor], Tensor] = torch.clone
    for dim, kind in product(range(1, example.ndim), (nn.Softmax, nn.LogSoftmax)):
        logits = example.log() if kind is nn.Softmax else example
        if shape[dim - 1] > 1 and torch.allclose(kind(dim)(logits), example, 0.01, 0.001):
            link = kind(dim)
    zero = example.new_zeros(1, *shape)
    some = targets[:: 1 + len(targets) * example[0].numel() // MAX_FITTED_VALUES]

    def loss_of(constant: Tensor) -> Tensor:
        return loss(constant.expand(len(some), *example.shape[1:]).clone(), some.clone())

    with suppress(Exception):
        loss_of(link(zero))
        try:
            loss_of(link(zero - 1))
        except RuntimeError, ValueError:  # The loss accepts only probabilities.
            link = torch.sigmoid
        if (best := _minimum(zero, lambda raw: loss_of(link(raw)))) is None:
            return  # Only the range of the model's outputs bounds the loss.
        yield link(best)
    labels, counts = torch.unique(targets[targets >= 0], return_counts=True)
    if len(labels) <= 2 or not targets.is_floating_point():
        index = torch.arange(zero.numel()).view_as(zero)
        for label in (0, 1) if zero.numel() <= 2 else [labels[counts.argmax()]]:
            yield link(zero + torch.where(index == label, 10, -10))


def _minimum(start: Tensor, loss: Callable[[Tensor], Tensor]) -> Tensor | None:
    raw = start.clone().requires_grad_()

    def closure() -> Tensor:
        (raw.grad,) = torch.autograd.grad(value := loss(raw), raw)
        return value.detach()

    with suppress(ArithmeticError, RuntimeError):
        optimizer: Any = torch.optim.LBFGS([raw], max_iter=40, line_search_fn="strong_wolfe")
        optimizer.step(closure)
    return raw.detach() if loss(2 * raw) > loss(raw) - 1e-3 else None


def isolated(metric: Any) -> Any:
    """Copy a metric or loss, so that scoring a baseline does not change the original's state."""
    if not isinstance(metric, FunctionType):
        return copy.deepcopy(metric)

    def own(value: Any) -> Any:
        with suppress(Exception):  # An open file, for example, has no copy.
            if isinstance(value, dict):
                value = copy.copy(value)
                value.update({k: v[:] for k, v in value.items() if isinstance(v, list)})
            elif isinstance(value, list | set | deque | Iterator):
                value = copy.copy(value)
            elif hasattr(type(value), "update") and not isinstance(value, Sized):  # a meter
                value = copy.deepcopy(value)
        return value

    cells = tuple(CellType(own(cell.cell_contents)) for cell in metric.__closure__ or ())
    variables = {name: own(value) for name, value in metric.__globals__.items()}
    twin = FunctionType(metric.__code__, variables, None, copy.deepcopy(metric.__defaults__), cells)
    twin.__kwdefaults__ = metric.__kwdefaults__
    return twin
