"""The torch device of this process: its memory, its clock and its random numbers."""

from __future__ import annotations

import errno
import re
import time
from contextlib import AbstractContextManager

import psutil
import torch

from coterie.machine.memory_limit import own_limit_bytes, peak_resident_bytes
from coterie.machine.resources import memory_available_bytes


def best_device() -> str:
    """Return "cuda" if a GPU is available, and "cpu" otherwise."""
    return "cuda" if torch.cuda.is_available() else "cpu"


def free_bytes(device: str) -> int:
    """Return the memory of a device that this process may still take, within `--memory`.

    >>> free_bytes("cpu") > 0
    True
    """
    free, limit = device_free_bytes(device), own_limit_bytes()
    return free if limit is None else min(free, max(0, limit - used_bytes(device)))


def device_free_bytes(device: str) -> int:
    """Return the memory of a device that no process uses."""
    return torch.cuda.mem_get_info()[0] if device.startswith("cuda") else memory_available_bytes()


def used_bytes(device: str) -> int:
    """Return the memory of a device that this process uses."""
    return (
        torch.cuda.memory_reserved(device)
        if device.startswith("cuda")
        else psutil.Process().memory_info().rss
    )


def peak_bytes(device: str) -> int:
    """Return the most memory of a device that this process has used."""
    return (
        torch.cuda.max_memory_reserved(device)
        if device.startswith("cuda")
        else peak_resident_bytes()
    )


def device_id(device: str) -> str:
    """Return a string that tells the devices of one machine apart.

    >>> device_id("cpu")
    'cpu'
    """
    return f"cuda {torch.cuda.get_device_properties(0).uuid}" if device == "cuda" else device


def device_time_s() -> float:
    """Wait for the GPU's current stream, then return the time of a monotonic clock.

    Other streams, such as NCCL's, keep running.

    >>> device_time_s() <= device_time_s()
    True
    """
    if torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
        torch.cuda.current_stream().synchronize()
    return time.perf_counter()


def fork_random_state() -> AbstractContextManager[None]:
    """Return a context that restores the random state of the CPU and the active GPU on exit.

    >>> with fork_random_state():
    ...     _ = torch.manual_seed(0)
    """
    is_gpu_in_use = torch.cuda.is_initialized()  # type: ignore[no-untyped-call]
    return torch.random.fork_rng([torch.cuda.current_device()] if is_gpu_in_use else [])


# Texts of torch's allocators, and of loaders whose worker the kernel has killed.
_MESSAGES = re.compile(
    r"can't allocate memory|not enough memory|out of memory|bad_alloc|ALLOC_FAILED"
    r"|DataLoader worker \(pid.*killed by signal: Killed",
    re.IGNORECASE,
)


def is_out_of_memory(error: BaseException) -> bool:
    """Return whether an exception means that CPU or GPU memory ran out.

    >>> try:
    ...     torch.empty(1 << 60)
    ... except RuntimeError as error:
    ...     is_out_of_memory(error), is_out_of_memory(ValueError("no room"))
    (True, False)
    """
    if isinstance(error, MemoryError | torch.OutOfMemoryError):
        return True
    if isinstance(error, OSError):
        return error.errno == errno.ENOMEM
    return isinstance(error, RuntimeError) and bool(_MESSAGES.search(str(error)))
