"""Applies `task.precision` to the tasks other than language models.

Only the forward passes of training compute in 16 bits. Weights, losses and evaluations stay in
float32, so the delivered model reproduces its score on any device.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from copy import copy
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from coterie.machine.compute.precision import (
    DTYPES,
    autocast,
    slow_setting_warning,
    tuned_dtype,
)
from coterie.machine.compute.torch_device import best_device
from coterie.machine.dependencies.torch_internals import write_count
from coterie.machine.dependencies.torch_modules import device_of
from coterie.tasks.keras import keep_mask

HALF_DTYPES = (torch.bfloat16, torch.float16)


class MixedPrecision:
    """The base class of the tasks that can train in 16 bits."""

    precision: str = "auto"  # as in the job
    # The types that `auto` may choose on a GPU. A user's model keeps its own result by default.
    auto_dtypes: tuple[torch.dtype, ...] = ()

    @property
    def dtype(self) -> torch.dtype:
        """The type in which this machine trains. With float16, the learner scales the loss."""
        if self.precision != "auto":
            return DTYPES[self.precision]
        if self.auto_dtypes and (fastest := tuned_dtype("auto", best_device())) in self.auto_dtypes:
            return fastest
        return torch.float32

    def pass_dtype(self, model: nn.Module) -> torch.dtype:
        """Return the type of a model's next pass. One without gradients is an evaluation."""
        dtype = self.dtype
        if dtype == torch.float32 or not torch.is_grad_enabled():
            return torch.float32
        is_on_cpu = device_of(model).type in ("cpu", "meta")
        return torch.float32 if is_on_cpu and self.precision == "auto" else dtype

    def autocast(self, model: nn.Module) -> AbstractContextManager[object]:
        """Compute a model's pass in the task's precision."""
        if (dtype := self.pass_dtype(model)) == torch.float32:
            return nullcontext()
        return autocast(device_of(model), dtype)

    def in_precision(self, model: nn.Module, forward: Callable[[], Any]) -> Any:
        """Run a model's pass in the task's precision, and return its outputs in float32."""
        if (dtype := self.pass_dtype(model)) == torch.float32:
            return forward()
        # A user's model may be compiled or may recompute its layers, which a mode would disturb.
        casts = SharedCasts(dtype) if self.auto_dtypes else nullcontext()
        with autocast(device_of(model), dtype), casts:
            outputs = forward()
        return widened(outputs)


def asks_for_16_bits(task: object) -> bool:
    """Return whether `task.precision` is explicitly bfloat16 or float16."""
    return isinstance(task, MixedPrecision) and DTYPES.get(task.precision) in HALF_DTYPES


def slow_precision_warning(task: Any, model: nn.Module) -> str:
    """Return a warning if a task demands a type that is slow on its model's device, or ""."""
    return slow_setting_warning(device_of(model), task.dtype) if asks_for_16_bits(task) else ""


class SharedCasts(TorchFunctionMode):
    """Converts the input of consecutive linear layers once, where autocast would do so for each.

    The queries, keys and values of attention then also keep one copy for the backward pass.
    """

    def __init__(self, dtype: torch.dtype) -> None:
        super().__init__()
        self._dtype = dtype
        self._last: tuple[Tensor, int, Tensor] | None = None  # an input, its writes and its copy

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is F.linear and args and self._is_converted(args[0]):
            args = (self._converted(args[0]), *args[1:])
        return func(*args, **(kwargs or {}))

    def _is_converted(self, inputs: Tensor) -> bool:
        # A model may switch autocast or gradients off for some of its layers.
        is_mixed = torch.is_autocast_enabled(inputs.device.type) and torch.is_grad_enabled()
        return is_mixed and inputs.dtype == torch.float32

    def _converted(self, inputs: Tensor) -> Tensor:
        last = self._last
        if last is None or last[0] is not inputs or last[1] != write_count(inputs):
            last = self._last = inputs, write_count(inputs), inputs.to(self._dtype)
        return last[2]


def attention_bias(is_attended: Tensor) -> Tensor:
    """Convert a mask to what attention adds to its scores, in the type that it computes in.

    >>> attention_bias(torch.tensor([True, False])).sign()
    tensor([ 0., -1.])
    """
    kind = is_attended.device.type
    dtype = torch.get_autocast_dtype(kind) if torch.is_autocast_enabled(kind) else torch.float32
    bias = torch.full_like(is_attended, torch.finfo(dtype).min, dtype=dtype)
    return bias.masked_fill_(is_attended, 0)


def widened(outputs: Any) -> Any:
    """Convert the 16-bit tensors among a model's outputs to float32.

    >>> widened({"mean": torch.ones(1).half(), "class": [torch.tensor(2)]})
    {'mean': tensor([1.]), 'class': [tensor(2)]}
    """
    match outputs:
        case Tensor() if outputs.dtype in HALF_DTYPES:
            return keep_mask(outputs, outputs.float(), lambda mask: mask)
        case dict():
            converted = copy(outputs)  # The outputs of transformers also have attributes.
            for key, value in outputs.items():
                converted[key] = widened(value)
            return converted
        case tuple() if hasattr(outputs, "_fields"):
            return type(outputs)(*map(widened, outputs))
        case tuple() | list():
            return type(outputs)([*map(widened, outputs)])
    return outputs
