"""Follows what a script does with plain torch: which loss it minimises.

The functions are torch's own. In the thread of a script with other agents beside it, they also tell
the loop the loss of each batch.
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
    """What a script minimises in one step: the sum over its backward passes.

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
        """Add a loss; `is_next_scaled` if it comes again, multiplied."""
        if not self._is_scaled:
            self._losses.append(loss)
        self._is_scaled = is_next_scaled

    def total(self) -> float:
        """The loss of the step; NaN if none was seen."""
        return math.fsum(map(float, self._losses)) if self._losses else math.nan

    def clear(self) -> None:
        """Begin another step."""
        self._losses = []


def wrap_backward(around_backward: AroundBackward) -> None:
    """From now on, run this thread's backward passes on a loss inside a context made for it."""
    _around_backward.set(around_backward)
    Tensor.backward = _backward_and_note  # type: ignore[method-assign]


def follow_script(note_loss: Callable[[Tensor, bool], None]) -> None:
    """From now on, pass on the losses of this thread, with whether they are scaled."""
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
    """Pass the loss on before it is multiplied."""
    note_loss = _note_loss.get(None)
    if note_loss is not None and isinstance(outputs, Tensor) and outputs.numel() == 1:
        note_loss(outputs.detach(), True)
    return _scale(self, outputs)
