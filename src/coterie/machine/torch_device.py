"""The torch device of this process: its memory, its clock and its random numbers."""

from __future__ import annotations

import errno
import re
import time
from contextlib import AbstractContextManager

import torch

from coterie.machine.resources import memory_available_bytes


def best_device() -> str:
    """The GPU if there is one, else the CPU."""
    return "cuda" if torch.cuda.is_available() else "cpu"


def free_bytes(device: str) -> int:
    """The free memory of a device.

    >>> free_bytes("cpu") > 0
    True
    """
    return torch.cuda.mem_get_info()[0] if device == "cuda" else memory_available_bytes()


def device_id(device: str) -> str:
    """Identifies a device among those of a machine, as agents on different GPUs share no memory.

    >>> device_id("cpu")
    'cpu'
    """
    return f"cuda {torch.cuda.get_device_properties(0).uuid}" if device == "cuda" else device


def device_time_s() -> float:
    """The time in seconds, on a monotonic clock, once the device has finished its work.

    A GPU computes in the background. What other streams do meanwhile, such as NCCL's, goes on.

    >>> device_time_s() <= device_time_s()
    True
    """
    if torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
        torch.cuda.current_stream().synchronize()
    return time.perf_counter()


def fork_random_state() -> AbstractContextManager[None]:
    """Draw and seed random numbers on the CPU and the GPU in use, without effect afterwards.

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
    """Whether an exception means that memory ran out, on the processor or on a GPU.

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
