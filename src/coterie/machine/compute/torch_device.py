"""The torch device of this process: its memory, its clock and its random numbers."""

from __future__ import annotations

import errno
import functools
import logging
import os
import re
import time
import warnings
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from itertools import chain
from typing import Any

import psutil
import torch
from torch import Tensor, nn

from coterie.errors import JobError
from coterie.machine.compute.devices import Devices, UnusedGpu, find_devices, has_kernels
from coterie.machine.compute.host_copies import input_to_device
from coterie.machine.compute.memory_limit import own_limit_bytes, peak_resident_bytes
from coterie.machine.limits.resources import (
    DEVICE_VARIABLE,
    Gpu,
    memory_available_bytes,
    requested_device,
)

_LOGGER = logging.getLogger(__name__)
# Wrong paths are the script's errors.
PATH_ERRORS = (
    *(FileNotFoundError, FileExistsError, PermissionError),
    *(IsADirectoryError, NotADirectoryError),
)


def best_device() -> str:
    """Return the type of this machine's accelerator, such as "cuda", "mps" or "xpu", or "cpu".

    If the current GPU is unusable, the first usable one replaces it. Raises JobError if
    `COTERIE_DEVICE` names a device that is not available.
    """
    if (wanted := requested_device()) == "cpu":
        return wanted
    found = _available_device()
    if found == "cuda" and (devices := find_devices()).unused:
        found = devices.kind
        if devices.gpus and torch.cuda.current_device() not in devices.indices:
            torch.cuda.set_device(devices.indices[0])
    if wanted not in ("", found):
        raise JobError(
            f"{DEVICE_VARIABLE} is {wanted!r:.40}, but PyTorch offers no such type of device here. "
            f"Unset the variable, or set it to {' or '.join(sorted({'cpu', found}))}."
        )
    return found


def _available_device() -> str:
    accelerator = torch.accelerator.current_accelerator(check_available=True)
    return accelerator.type if accelerator else "cpu"


def query_devices() -> Devices:
    """Describe the accelerators that PyTorch offers. This starts their driver."""
    versions = {"ROCm": torch.version.hip, "CUDA": torch.version.cuda}
    build = next((f"{name} {version}" for name, version in versions.items() if version), "")
    with warnings.catch_warnings(record=True) as caught:  # An old driver causes only a warning.
        warnings.simplefilter("always")
        kind = _available_device()
    if kind == "cpu":
        return Devices(build=build, problem=str(caught[0].message) if caught else "")
    if kind not in ("cuda", "xpu"):  # Apple's GPU shares main memory.
        return Devices(kind, (Gpu("Apple GPU" if kind == "mps" else kind, None),))
    backend = _backend(kind)
    cards = [*map(backend.get_device_properties, range(backend.device_count()))]
    compiled = torch.cuda.get_arch_list() if build else []
    gpus, uuids, unused = [], [], []
    for index, card in enumerate(cards):
        gpu = Gpu(card.name, card.total_memory, _architecture(card))
        if compiled and _lacks_kernels(card, cards, compiled):
            reason = (
                f"PyTorch's build for {build} has no kernels for {gpu.name} ({gpu.architecture})"
            )
            unused.append(UnusedGpu(**vars(gpu), index=index, reason=reason))
        else:
            gpus.append(gpu)
            uuids.append(str(getattr(card, "uuid", "")))
    return Devices(kind if gpus else "cpu", tuple(gpus), build, "", uuids, tuple(unused))


def _architecture(card: Any) -> str:
    if torch.version.hip:
        return str(getattr(card, "gcnArchName", "")).partition(":")[0]
    return f"sm_{card.major}{card.minor}" if hasattr(card, "major") else ""


def _lacks_kernels(card: Any, cards: list[Any], compiled: list[str]) -> bool:
    if not torch.version.hip:
        return not has_kernels((card.major, card.minor), compiled)
    # ROCm's list may name whole families, so it counts only if it names another of these cards.
    names = {each.partition(":")[0] for each in compiled}
    is_exact = "generic" not in str(names) and any(_architecture(c) in names for c in cards)
    return is_exact and _architecture(card) not in names


def has_float64(device: str | torch.device) -> bool:
    """Return whether a device supports float64. Apple's GPUs and some of Intel's do not."""
    kind = torch.device(device).type
    return (
        bool(torch.xpu.get_device_properties(device).has_fp64) if kind == "xpu" else kind != "mps"
    )


def has_bfloat16(device: str) -> bool:
    """Return whether a device is an accelerator that reports hardware support for bfloat16."""
    if _backend(device) is torch.mps:  # Metal has had the type since macOS 14.
        return bool(torch.backends.mps.is_macos_or_newer(14, 0))
    is_supported = getattr(_backend(device), "is_bf16_supported", None)
    return bool(is_supported and is_supported(including_emulation=False))


def is_before_ampere(device: torch.device) -> bool:
    """Return whether a device is an NVIDIA GPU with a compute capability below 8, such as a T4."""
    is_nvidia = device.type == "cuda" and not torch.version.hip
    return is_nvidia and torch.cuda.get_device_capability(device) < (8, 0)


def avoid_cudnn_attention() -> None:
    """Switch off cuDNN's attention in this process, unless the user has asked for it.

    PyTorch prefers it on Hopper and Blackwell, but it builds a plan for each new shape, which takes
    far longer than a token. The switch is shared by all threads, so it is not restored.
    """
    if os.environ.get("TORCH_CUDNN_SDPA_DEPRIORITIZED") != "0":
        torch.backends.cuda.enable_cudnn_sdp(False)


def device_for(model: nn.Module, device: str) -> str:
    """Return `device`, or "cpu" if the model has float64 tensors that the device cannot hold."""
    tensors = chain(model.parameters(), model.buffers())
    if has_float64(device) or all(
        t.dtype not in (torch.float64, torch.complex128) for t in tensors
    ):
        return device
    _warn_of_float64(device)
    return "cpu"


@functools.cache
def _warn_of_float64(device: str) -> None:
    _LOGGER.warning(
        "The model uses float64, which %s does not support. It runs on the CPU.", device
    )


def move_tensor(tensor: Tensor, device: str | torch.device) -> Tensor:
    """Move data to a device, and convert float64 to float32 if the device requires it."""
    must_narrow = tensor.dtype == torch.float64 and not has_float64(device)
    return input_to_device(tensor.float() if must_narrow else tensor, device)


def free_bytes(device: str) -> int:
    """Return the memory of a device that this process may still take, within `--memory`.

    >>> free_bytes("cpu") > 0
    True
    """
    free = device_free_bytes(device)
    limit = own_limit_bytes()
    return free if limit is None else min(free, max(0, limit - used_bytes(device)))


def device_free_bytes(device: str) -> int:
    """Return the memory of a device that no process uses. This process can reuse its own cache."""
    backend = _backend(device)
    if backend is torch.cpu:
        return memory_available_bytes()
    if backend is torch.mps:  # It shares main memory, of which Metal grants only a part.
        granted_bytes = torch.mps.recommended_max_memory() - used_bytes(device)
        if own_limit_bytes() is None:  # Otherwise, macOS makes room by compressing other programs.
            granted_bytes = min(granted_bytes, memory_available_bytes() + _cached_bytes(device))
        return max(0, granted_bytes)
    card = backend.get_device_properties(device)
    try:
        unused_bytes = int(backend.mem_get_info(device)[0])
    except RuntimeError as error:  # Some GPUs cannot report their free memory.
        return 0 if is_out_of_memory(error) else int(card.total_memory) - used_bytes(device)
    if getattr(card, "is_integrated", False) and not torch.version.hip:
        # CUDA counts the page cache as used, although the system drops it on demand.
        unused_bytes = min(card.total_memory, memory_available_bytes())
    return unused_bytes + _cached_bytes(device)


def used_bytes(device: str) -> int:
    """Return the bytes that this process uses on a device, excluding PyTorch's cached blocks."""
    if (backend := _backend(device)) is torch.cpu:
        return psutil.Process().memory_info().rss
    if backend is torch.mps:
        return torch.mps.current_allocated_memory()
    return int(backend.memory_allocated(device))


def _cached_bytes(device: str) -> int:
    backend = _backend(device)
    is_mps = backend is torch.mps
    held_bytes = torch.mps.driver_allocated_memory() if is_mps else backend.memory_reserved(device)
    return max(0, int(held_bytes) - used_bytes(device))


def peak_bytes(device: str) -> int:
    """Return the most memory of a device that this process has used."""
    if (backend := _backend(device)) is torch.cpu:
        return peak_resident_bytes()
    if backend is torch.mps:  # It records no peak, but it keeps freed memory in its cache.
        return torch.mps.driver_allocated_memory()
    return int(backend.max_memory_allocated(device))


def empty_cache() -> None:
    """Make the accelerator's cached memory available to other processes."""
    if device := active_accelerator():
        _backend(device).empty_cache()


def device_id(device: str) -> str:
    """Return a device's type, followed by a string that tells it from others of that type.

    >>> device_id("cpu")
    'cpu'
    """
    if device not in ("cuda", "xpu"):
        return device
    return f"{device} {getattr(_backend(device).get_device_properties(device), 'uuid', 0)}"


def active_accelerator() -> str | None:
    """Return the type of the accelerator if this process uses it, without initialising it."""
    if (accelerator := torch.accelerator.current_accelerator()) is None:
        return None
    is_initialized = getattr(_backend(accelerator.type), "is_initialized", None)  # not in MPS
    is_active = is_initialized() if is_initialized else best_device() != "cpu"
    return accelerator.type if is_active else None


def device_time_s() -> float:
    """Wait for the accelerator's current stream, then return the time of a monotonic clock.

    Other streams, such as NCCL's, keep running.

    >>> device_time_s() <= device_time_s()
    True
    """
    if device := active_accelerator():
        backend = _backend(device)
        (backend if backend is torch.mps else backend.current_stream()).synchronize()
    return time.perf_counter()


@dataclass(frozen=True)
class AcceleratorGenerator:
    """The default random generator of an accelerator. MPS does not expose it as an object."""

    device: str

    def get_state(self) -> Tensor:
        """Return a copy of the state."""
        state: Tensor = _backend(self.device).get_rng_state(self.device)
        return state

    def set_state(self, state: Tensor) -> None:
        """Set the state."""
        _backend(self.device).set_rng_state(state, self.device)

    def seeded_state(self, seed: int) -> Tensor:
        """Return the state that a seed produces, and leave the generator as it is."""
        current = AcceleratorGenerator(torch.device(self.device).type)
        before = current.get_state()
        _backend(self.device).manual_seed(seed)
        seeded = current.get_state()
        current.set_state(before)
        return seeded


def seed_generators(seed: int) -> None:
    """Seed the CPU and the active accelerator. This is much faster than `torch.manual_seed`."""
    torch.default_generator.manual_seed(seed)
    if device := active_accelerator():
        _backend(device).manual_seed(seed)


def fork_random_state() -> AbstractContextManager[None]:
    """Return a context that restores the random state of the CPU and the active accelerator.

    >>> with fork_random_state():
    ...     _ = torch.manual_seed(0)
    """
    if device := active_accelerator():
        return torch.random.fork_rng([device], device_type=device)
    return torch.random.fork_rng([])


def active_generators() -> list[Any]:
    """Return the random generators of the CPU and the active accelerator."""
    device = active_accelerator()
    return [torch.default_generator, *([AcceleratorGenerator(device)] if device else [])]


def saved_random_state() -> Callable[[], None]:
    """Return a function that resets the generators of the CPU and the active accelerator."""
    generators = active_generators()
    states = [generator.get_state() for generator in generators]

    def restore() -> None:
        for generator, state in zip(generators, states, strict=True):
            generator.set_state(state)

    return restore


def _backend(device: str) -> Any:
    """Return a device's module, such as `torch.cuda`, for functions specific to it."""
    return torch.get_device_module(device)


# Texts of torch's allocators, and of loaders whose worker the kernel has killed.
_MESSAGES = re.compile(
    r"can't allocate memory|not enough memory|out of memory|bad_alloc|ALLOC_FAILED"
    r"|OUT_OF_(DEVICE|HOST)_MEMORY|Invalid buffer size"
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


def is_machine_error(error: Exception) -> bool:
    """Return whether an exception may concern only this machine, such as its memory or disk."""
    is_local = isinstance(error, OSError | torch.AcceleratorError)
    return is_out_of_memory(error) or (is_local and not isinstance(error, PATH_ERRORS))
