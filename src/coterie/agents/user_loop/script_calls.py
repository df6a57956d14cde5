"""Observes the losses of a script by wrapping `Tensor.backward` and `GradScaler.scale`.

The wrappers call torch's own functions, and report losses only in the script's thread.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from contextvars import ContextVar
from typing import Any

import torch
from torch import Tensor

_note_loss: ContextVar[Callable[[Tensor, bool], None]] = ContextVar("note_loss")
AroundBackward = Callable[[Tensor], AbstractContextManager[object]]
_around_backward: ContextVar[AroundBackward] = ContextVar("around_backward")
_backward, _scale = Tensor.backward, torch.amp.GradScaler.scale


class SeenLoss:
    """The loss of one step, summed over its backward passes.

    >>> seen = SeenLoss()
    >>> seen.note(torch.tensor(0.5), is_next_scaled=True)
    >>> seen.note(torch.tensor(32768.0), is_next_scaled=False)  # the same, for half precision
    >>> seen.total()
    0.5
    """

    def __init__(self) -> None:
        self._losses: list[Tensor] = []
        self._is_scaled = False  # whether the next loss was noted already

    def __bool__(self) -> bool:
        return bool(self._losses)

    def note(self, loss: Tensor, is_next_scaled: bool) -> None:
        """Add a loss. Set `is_next_scaled` if a gradient scaler will pass the same loss again."""
        if not self._is_scaled:
            self._losses.append(loss)
        self._is_scaled = is_next_scaled

    def total(self) -> float:
        """Return the loss of the step, or NaN if none was seen."""
        return math.fsum(map(float, self._losses)) if self._losses else math.nan

    def clear(self) -> None:
        self._losses = []


def wrap_backward(around_backward: AroundBackward) -> None:
    """Run this thread's backward passes inside `around_backward(loss)` from now on."""
    _around_backward.set(around_backward)
    Tensor.backward = _backward_and_note  # type: ignore[method-assign]


def follow_script(note_loss: Callable[[Tensor, bool], None]) -> None:
    """Pass this thread's losses to `note_loss` from now on."""
    _note_loss.set(note_loss)
    Tensor.backward = _backward_and_note  # type: ignore[method-assign]
    torch.amp.GradScaler.scale = _noting_scale  # type: ignore[method-assign]


@functools.wraps(_backward)
def _backward_and_note(self: Tensor, *args: Any, **options: Any) -> Any:
    if self.numel() != 1:
        return _backward(self, *args, **options)  # type: ignore[no-untyped-call]
    if (note_loss := _note_loss.get(None)) is not None:
        note_loss(self.detach(), False)
    with _around_backward.get(nullcontext)(self):
        return _backward(self, *args, **options)  # type: ignore[no-untyped-call]


@functools.wraps(_scale)
def _noting_scale(self: Any, outputs: Any) -> Any:
    """Report the loss before the gradient scaler multiplies it."""
    note_loss = _note_loss.get(None)
    if note_loss is not None and isinstance(outputs, Tensor) and outputs.numel() == 1:
        note_loss(outputs.detach(), True)
    return _scale(self, outputs)
