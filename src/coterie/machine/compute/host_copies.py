"""Copies tensors between main memory and a GPU without waiting for the GPU.

Each copy goes through a new pinned buffer, which nothing else can change, and which PyTorch does
not reuse before the copy has ended. Copies run on the current stream, so they are ordered with the
kernels that produce and use their values. Large inputs have a stream of their own, on which they
arrive during the previous step. Devices other than CUDA's get blocking copies.
"""

from __future__ import annotations

import functools
import math
import weakref
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from coterie.machine.dependencies.torch_import import LARGE_BLOCK_BYTES
from coterie.machine.dependencies.torch_internals import foreach_copy_

# PyTorch keeps pinned memory for reuse, and a wait costs little next to a copy of this size.
MAX_PINNED_BYTES = 64 << 20
MIN_OVERLAPPED_BYTES = 256 << 10  # A smaller copy takes no longer than changing streams.
MIN_REUSED_BYTES = 4 << 20
MAX_SPARE_BUFFERS = 4

_spare_buffers: deque[NDArray[np.uint8]] = deque(maxlen=MAX_SPARE_BUFFERS)


class HostCopy(NamedTuple):
    """A contiguous tensor in main memory, which must not be used before `wait` has returned."""

    buffer: Tensor
    done: torch.Event | None = None

    def wait(self) -> Tensor:
        """Return the buffer once it holds the values. Any thread may call this."""
        if self.done is not None and not self.done.query():
            self.done.synchronize()
        return self.buffer


def start_copy_to_host(tensor: Tensor) -> HostCopy:
    """Start copying a tensor to main memory. A contiguous tensor on the CPU is not copied.

    >>> start_copy_to_host(torch.ones(2)).wait()
    tensor([1., 1.])
    """
    if (buffer := _pinned_like(tensor, tensor.device)) is None:
        return HostCopy(tensor.cpu().contiguous())
    buffer.copy_(tensor, non_blocking=True)
    done = torch.Event(tensor.device)
    done.record(torch.accelerator.current_stream(tensor.device))
    return HostCopy(buffer, done)


def all_to_host(tensors: Sequence[Tensor]) -> list[Tensor]:
    """Return many small tensors on the CPU, with one wait for each device and dtype."""
    results = list(tensors)
    groups = defaultdict[object, list[int]](list)
    for index, tensor in enumerate(tensors):
        if not tensor.is_cpu:
            groups[tensor.device, tensor.dtype].append(index)
    for indices in groups.values():
        vectors = [tensors[index].detach().reshape(-1) for index in indices]
        parts = torch.split(torch.cat(vectors).cpu(), [*map(len, vectors)])
        for index, part in zip(indices, parts, strict=True):
            results[index] = part.view(tensors[index].shape)
    return results


def to_device(tensor: Tensor, device: str | torch.device) -> Tensor:
    """Return a tensor on a device. The caller may change the original at once."""
    device = torch.device(device)
    if (staged := _staged(tensor, device)) is None:
        return tensor.to(device)
    return staged.to(device, non_blocking=True)


def input_to_device(tensor: Tensor, device: str | torch.device) -> Tensor:
    """Act like `to_device`, but let the copy overlap with the kernels that are already queued."""
    device = torch.device(device)
    return _beside_kernels(tensor, device, lambda: to_device(tensor, device))


def _beside_kernels(tensor: Tensor, device: torch.device, copy: Callable[[], Tensor]) -> Tensor:
    """Copy a large tensor on the stream of inputs, and make only later kernels wait for it."""
    is_plain = type(tensor) is Tensor and tensor.layout == torch.strided and not tensor.is_nested
    is_upload = device.type == "cuda" and tensor.is_cpu and not tensor.requires_grad
    if not (is_upload and is_plain) or tensor.is_quantized or tensor.nbytes < MIN_OVERLAPPED_BYTES:
        return copy()
    of_kernels = torch.cuda.current_stream(device)
    of_inputs = _input_stream(of_kernels.device)
    with torch.cuda.stream(of_inputs):
        moved = copy()
    of_kernels.wait_stream(of_inputs)
    moved.record_stream(of_kernels)
    return moved


@functools.cache
def _input_stream(device: torch.device) -> torch.cuda.Stream:
    return torch.cuda.Stream(device)  # type: ignore[no-untyped-call]


def stack_for(device: torch.device, samples: Sequence[Tensor]) -> Tensor:
    """Stack tensors of bytes into memory that `hand_over` can copy from. Any thread may call this.

    >>> stack_for(torch.device("cpu"), [torch.ones(1, dtype=torch.uint8)] * 2).tolist()
    [[1], [1]]
    """
    shape = (len(samples), *samples[0].shape)
    stacked = None
    if device.type == "cuda":
        # The system may limit pinned memory, and a new thread would begin on the first GPU.
        with suppress(RuntimeError), torch.cuda.device(device):
            stacked = torch.empty(shape, dtype=torch.uint8, pin_memory=True)
    if stacked is None:
        stacked = _empty_bytes(shape)
    # Unlike torch, NumPy starts no threads that would compete with those of the model.
    np.stack([sample.numpy() for sample in samples], out=stacked.numpy())
    return stacked


def _empty_bytes(shape: tuple[int, ...]) -> Tensor:
    """Return an uninitialised tensor, if possible in the memory of a batch that has been freed.

    glibc has a heap for each thread, and each of them would keep several freed batches.
    """
    num_bytes = math.prod(shape)
    if not MIN_REUSED_BYTES <= num_bytes <= LARGE_BLOCK_BYTES:
        return torch.empty(shape, dtype=torch.uint8)
    try:
        while len(buffer := _spare_buffers.pop()) < num_bytes:
            continue
    except IndexError:
        buffer = np.empty(num_bytes, np.uint8)
    view = buffer[:num_bytes].reshape(shape)
    weakref.finalize(view, _spare_buffers.append, buffer)  # The tensor's storage holds the view.
    return torch.from_numpy(view)


def hand_over(tensor: Tensor, device: torch.device) -> Tensor:
    """Return a tensor on a device. The caller must not change the original afterwards."""
    if device.type == "cuda" and tensor.is_pinned():
        return _beside_kernels(tensor, device, lambda: tensor.to(device, non_blocking=True))
    return input_to_device(tensor, device)


def copy_from_host(target: Tensor, values: Tensor) -> None:
    """Copy values from main memory into a tensor. The caller may change them at once."""
    staged = _staged(values, target.device)
    target.detach().copy_(values if staged is None else staged, non_blocking=staged is not None)


def all_from_host(pairs: Sequence[tuple[Tensor, Tensor]]) -> None:
    """Copy many small tensors into their targets, with one transfer for each device and dtype.

    >>> all_from_host([(target := torch.zeros(2), torch.ones(2))])
    >>> target
    tensor([1., 1.])
    """
    groups = defaultdict[object, list[tuple[Tensor, Tensor]]](list)
    for target, values in pairs:
        if target.is_cuda:
            groups[target.device, values.dtype].append((target.detach(), values))
        else:
            copy_from_host(target, values)
    for group in groups.values():
        targets, sources = zip(*group, strict=True)
        joined = to_device(torch.cat([each.reshape(-1) for each in sources]), targets[0].device)
        parts = zip(torch.split(joined, [each.numel() for each in sources]), targets, strict=True)
        foreach_copy_(targets, [part.view(target.shape) for part, target in parts])


def _staged(tensor: Tensor, device: torch.device) -> Tensor | None:
    if device.type != "cuda" or not tensor.is_cpu or type(tensor) is not Tensor:
        return None
    buffer = _pinned_like(tensor, device, torch.preserve_format)
    return None if buffer is None else buffer.copy_(tensor)


def _pinned_like(
    tensor: Tensor, device: torch.device, strides: torch.memory_format = torch.contiguous_format
) -> Tensor | None:
    """Return a pinned buffer for a copy to or from a device, or None if the copy has to block."""
    if device.type != "cuda" or tensor.layout != torch.strided or tensor.requires_grad:
        return None
    if tensor.is_nested or tensor.is_quantized or not 0 < tensor.nbytes <= MAX_PINNED_BYTES:
        return None
    try:
        return torch.empty_like(tensor, device="cpu", pin_memory=True, memory_format=strides)
    except RuntimeError:  # The system limits pinned memory, as WSL does.
        return None
