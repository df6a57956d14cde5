"""Decides the floating-point type in which a language model computes, for every command.

A GPU uses bfloat16 if it has that type, and otherwise float16. A CPU without instructions for
16-bit types still computes in them, but its backward pass is tens of times slower than in float32.
Feature flags do not show this reliably, so it is measured.
"""

from __future__ import annotations

import functools
import os
from collections import Counter
from contextlib import AbstractContextManager, nullcontext

import torch
from torch import nn

from coterie.errors import JobError
from coterie.machine.compute.torch_device import avoid_cudnn_attention, device_time_s, has_bfloat16

PRECISION_VARIABLE = "COTERIE_PRECISION"
DTYPES = {"float32": torch.float32, "bfloat16": torch.bfloat16, "float16": torch.float16}
FLOAT16_REMEDY = (
    f"If the model computes in float16, which can overflow, set {PRECISION_VARIABLE} or "
    "the job's `task.precision` to bfloat16 or float32."
)
MIN_SPEEDUP = 1.5  # a smaller gain does not repay the conversions and the rounding
MIN_SLOWDOWN = 3.0  # for a warning, well above the noise of a busy machine
MIN_WARNED_VALUES = 1 << 20  # the steps of a smaller model are short in any type
NUM_TRIALS = 4  # the first one also loads kernels
CPU_SHAPE, GPU_SHAPE = (128, 512), (4096, 2048)  # the rows and the width of the timed layer


def training_dtype(precision: str, device: str) -> torch.dtype:
    """Return the type in which a device trains a job with this `task.precision`."""
    return fastest_dtype(device) if precision == "auto" else DTYPES[precision]


def tuned_dtype(precision: str, device: str) -> torch.dtype:
    """Return the type in which a device runs the frozen weights of a job with this precision.

    >>> tuned_dtype("bfloat16", "cpu")
    torch.float32
    """
    return torch.float32 if _is_cpu(device) else training_dtype(precision, device)


def pretrained_dtype(stored: object, device: str) -> torch.dtype:
    """Return the type in which a device runs a pretrained model whose files have type `stored`."""
    if _is_cpu(device):
        return torch.float32
    dtype = DTYPES.get(dtype_name(stored), torch.float32)
    return _requested_dtype() or (fastest_dtype(device) if dtype == torch.bfloat16 else dtype)


def fastest_dtype(device: str) -> torch.dtype:
    """Return the type that `auto` means on a device."""
    if requested := _requested_dtype():
        return requested
    if not _is_cpu(device):
        return torch.bfloat16 if has_bfloat16(device) else torch.float16
    is_faster = relative_time(torch.device(device), torch.bfloat16) * MIN_SPEEDUP < 1
    return torch.bfloat16 if is_faster else torch.float32


def dtype_name(dtype: object) -> str:
    """Return the name of a type as in a job file."""
    return str(dtype).removeprefix("torch.")


def _is_cpu(device: str) -> bool:
    return device.partition(":")[0] in ("cpu", "meta")


def _requested_dtype() -> torch.dtype | None:
    name = os.environ.get(PRECISION_VARIABLE, "").strip().lower()
    if name not in ("", "auto", *DTYPES):
        raise JobError(
            f"{PRECISION_VARIABLE} is {name!r:.40}, which is not a precision. Unset the variable, "
            "or set it to float32, bfloat16 or float16."
        )
    return DTYPES.get(name)


def slow_dtype(model: nn.Module) -> torch.dtype | None:
    """Return the 16-bit type of a model's weights, if their device is much slower in it.

    >>> slow_dtype(nn.Linear(2, 2))
    """
    num_values = Counter[tuple[torch.device, torch.dtype]]()
    for parameter in model.parameters():
        if parameter.dtype in (torch.bfloat16, torch.float16) and not parameter.is_meta:
            num_values[parameter.device, parameter.dtype] += parameter.numel()
    large = (key for key, num in num_values.items() if num >= MIN_WARNED_VALUES)
    return next((dtype for device, dtype in large if is_slow(device, dtype)), None)


def is_slow(device: torch.device, dtype: torch.dtype) -> bool:
    """Return whether a device trains much more slowly in a type than in float32."""
    return dtype != torch.float32 and relative_time(device, dtype) > MIN_SLOWDOWN


def autocast(device: torch.device, dtype: torch.dtype) -> AbstractContextManager[object]:
    """Compute in a type, which changes nothing for float32."""
    if dtype == torch.float32 or device.type == "meta":
        return nullcontext()
    avoid_cudnn_attention()
    # A cached weight has no gradient if the model first used it under `no_grad`, and the cache
    # would keep the copies that recomputation is meant to free.
    return torch.autocast(device.type, dtype, cache_enabled=False)


def slow_setting_warning(device: torch.device, dtype: torch.dtype) -> str:
    """Return a warning if the type that `task.precision` names is slow on a device, or ""."""
    if not is_slow(device, dtype):
        return ""
    return (
        f"`task.precision` is {dtype_name(dtype)}, in which this device trains many times more "
        "slowly than in float32. Set it to `auto`."
    )


def slow_dtype_warning(model: nn.Module) -> str:
    """Return a warning if a model's weights have a type that is slow on their device, or ""."""
    if (dtype := slow_dtype(model)) is None:
        return ""
    return (
        f"The model's weights are {dtype_name(dtype)}, in which this device trains "
        "many times more slowly than in float32. Pass dtype=torch.float32 to from_pretrained, or "
        "call model.float() before the optimizer is created."
    )


@functools.cache
def relative_time(device: torch.device, dtype: torch.dtype) -> float:
    """Return the time of a linear layer's forward and backward pass, relative to float32."""
    reference_s = min(_pass_s(device, torch.float32) for _ in range(NUM_TRIALS))
    try:
        trials_s = [_pass_s(device, dtype), _pass_s(device, dtype)]
        if min(trials_s) < MIN_SLOWDOWN**2 * reference_s:  # otherwise the result is clear
            trials_s += [_pass_s(device, dtype) for _ in range(NUM_TRIALS - 2)]
    except RuntimeError, TypeError:  # the device has no kernels for this type
        return float("inf")
    return min(trials_s) / reference_s


def _pass_s(device: torch.device, dtype: torch.dtype) -> float:
    """Time the three matrix products of a linear layer's training step."""
    num_rows, width = CPU_SHAPE if device.type == "cpu" else GPU_SHAPE
    inputs = torch.full((num_rows, width), 0.5, dtype=dtype, device=device)
    weight = torch.full((width, width), 1 / width, dtype=dtype, device=device)
    with torch.autocast(device.type, enabled=False):
        began_s = device_time_s()
        outputs = inputs @ weight.T
        _ = outputs @ weight, outputs.T @ inputs
        return max(device_time_s() - began_s, 1e-9)


def default_gpu_bits(device: str) -> int:
    """Return the bits that `auto` means on a GPU, or 0 for a CPU."""
    return 0 if device == "cpu" else 8 * fastest_dtype(device).itemsize


def default_cpu_bits(device: str) -> int:
    """Return the bits that `auto` means for training on a CPU, or 32 for a GPU."""
    return 8 * fastest_dtype(device).itemsize if device == "cpu" else 32
