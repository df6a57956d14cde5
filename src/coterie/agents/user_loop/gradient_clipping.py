"""Defers a script's gradient clipping until the agents have combined their gradients.

Between `backward()` and `step()`, an agent has only the gradient of its own samples. Torch's
clipping functions are therefore replaced by ones that record the call, and the loop repeats it on
the combined gradient.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable
from contextvars import ContextVar
from typing import Any

from torch import Tensor, nn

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
        take_over = _take_over.get(None)
        if take_over is not None and take_over(lambda: clip(given, *args, **options), given):
            return own_result(given, *args, **options)
        return clip(given, *args, **options)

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
    return nn.utils.get_total_norm(gradients, norm_type, error_if_nonfinite, foreach)


PASSING_ON = {
    "clip_grad_norm_": _pass_on(nn.utils.clip_grad_norm_, _own_norm),
    "clip_grad_value_": _pass_on(nn.utils.clip_grad_value_, lambda *_, **__: None),
}
