"""Wraps the torch functions that a script calls, to observe its losses and defer its clipping.

The wrappers of `Tensor.backward` and `GradScaler.scale` call torch's own functions, and report
losses only in the script's thread.

Between `backward()` and `step()`, an agent has only the gradient of its own samples. The wrappers
of the clipping functions therefore record the call, and the loop repeats it on the combined
gradient.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, nullcontext
from contextvars import ContextVar
from typing import Any

import torch
from torch import Tensor, nn

from coterie.scripts.user_loop.losses.autograd_graph import LOSS_SCALING
from coterie.scripts.user_loop.steps.gradient_reads import Partial, reading_unseen

Clip = Callable[[], Any]  # clips the gradient that its parameters have when it is called
# Where a script's calls go: given a call and its parameters, whether it was taken over.
_take_over: ContextVar[Callable[[Clip, list[Tensor]], bool]] = ContextVar("take_over")


clip_norm = nn.utils.clip_grad_norm_  # torch's own


def take_over_clipping(take_over: Callable[[Clip, list[Tensor]], bool]) -> None:
    """Pass this thread's calls of torch's clipping functions to `take_over` from now on."""
    _take_over.set(take_over)
    for name, passes_on in PASSING_ON.items():
        setattr(nn.utils, name, passes_on)
        setattr(nn.utils.clip_grad, name, passes_on)


def _pass_on(clip: Callable[..., Any], own_result: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a clipping function, so that a loop can defer its calls."""

    @functools.wraps(clip)
    def passes_on(parameters: Tensor | Iterable[Tensor], *args: Any, **options: Any) -> Any:
        given = [parameters] if isinstance(parameters, Tensor) else list(parameters)
        returned: list[Tensor] = []

        def clip_combined() -> Any:
            result = clip(given, *args, **options)
            for norm in returned:
                norm.copy_(result)
            return result

        take_over = _take_over.get(None)
        if take_over is None or not take_over(clip_combined, given):
            return clip(given, *args, **options)
        if (own := own_result(given, *args, **options)) is None:
            return None
        returned.append(own.as_subclass(Partial))  # The step replaces it by the combined norm.
        return returned[0]

    return passes_on


def _own_norm(
    parameters: list[Tensor],
    max_norm: float,
    norm_type: float = 2.0,
    error_if_nonfinite: bool = False,
    foreach: bool | None = None,
) -> Tensor:
    """Return the norm of this agent's own gradient."""
    gradients = [p.grad for p in parameters if p.grad is not None]
    with reading_unseen(gradients):
        return nn.utils.get_total_norm(gradients, norm_type, error_if_nonfinite, foreach)


PASSING_ON = {
    "clip_grad_norm_": _pass_on(nn.utils.clip_grad_norm_, _own_norm),
    "clip_grad_value_": _pass_on(nn.utils.clip_grad_value_, lambda *_, **__: None),
}


NoteZeroGrad = Callable[[Iterable[Tensor], bool], None]  # takes parameters and `set_to_none`
_note_zero_grad: ContextVar[NoteZeroGrad] = ContextVar("note_zero_grad")
_zero_grad = nn.Module.zero_grad


def watch_zero_grad(note: NoteZeroGrad) -> None:
    """Call `note(parameters, set_to_none)` whenever this thread calls `Module.zero_grad`."""
    _note_zero_grad.set(note)
    nn.Module.zero_grad = _noting_zero_grad  # type: ignore[method-assign]


@functools.wraps(_zero_grad)
def _noting_zero_grad(self: nn.Module, set_to_none: bool = True) -> None:
    if (note := _note_zero_grad.get(None)) is not None:
        note(self.parameters(), set_to_none)
    _zero_grad(self, set_to_none)


_note_loss: ContextVar[Callable[[Tensor, bool], None]] = ContextVar("note_loss")
AroundBackward = Callable[[Tensor], AbstractContextManager[object]]
_around_backward: ContextVar[AroundBackward] = ContextVar("around_backward")
_backward = Tensor.backward
_scale = torch.amp.GradScaler.scale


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

    def drop_last(self) -> None:
        """Leave out the loss of a batch that does not count."""
        self._losses[-1:] = [torch.zeros(())]

    def total(self) -> float:
        """Return the loss of the step, or NaN if none was seen."""
        return math.fsum(map(float, self._losses)) if self._losses else math.nan

    def clear(self) -> None:
        self._losses = []


def wrap_backward(around_backward: AroundBackward) -> None:
    """Run this thread's backward passes inside `around_backward(loss)` from now on.

    A context that yields True has replaced the backward pass.
    """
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
    with _around_backward.get(nullcontext)(self) as is_replaced:
        if is_replaced is True:
            return None
        return _backward(self, *args, **options)  # type: ignore[no-untyped-call]


@functools.wraps(_scale)
def _noting_scale(self: Any, outputs: Any) -> Any:
    """Report the loss before the gradient scaler multiplies it."""
    note_loss = _note_loss.get(None)
    if note_loss is not None and isinstance(outputs, Tensor) and outputs.numel() == 1:
        note_loss(outputs.detach(), True)
    scaled: Any = _scale(self, outputs)
    if scaled is not outputs and getattr(scaled, "grad_fn", None) is not None:
        scaled.grad_fn.metadata[LOSS_SCALING] = True
    return scaled
