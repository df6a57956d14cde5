"""A stand-in for Apple's and Intel's GPUs, which `emulated_cuda` cannot imitate.

Its tensors compute on the CPU, but name another device, and raise if they meet tensors of the CPU.
It offers only its backend's functions, and as `mps` it refuses float64. A test can also replace its
kernels. It reports constant memory, and has no autocast.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest
import torch
import torch.utils._device
from torch import Tensor
from torch.overrides import TorchFunctionMode
from torch.utils._python_dispatch import TorchDispatchMode, _disable_current_modes
from torch.utils._pytree import tree_leaves, tree_map

CUDA = torch.device("cuda", 0)
TOTAL_BYTES, USED_BYTES = 8 << 30, 1 << 28
aten = torch.ops.aten
BETWEEN_DEVICES = {
    *(aten.copy_.default, aten._to_copy.default, aten._foreach_copy_.default),
    aten.index.Tensor,  # by numbers in main memory
}


class GpuTensor(Tensor):
    """A tensor of the stand-in; `held` has its values."""

    held: Tensor
    __torch_function__ = torch._C._disabled_torch_function_impl
    device = CUDA  # type: ignore[assignment]
    is_cuda, is_cpu, is_meta = True, False, False  # type: ignore[assignment]

    @staticmethod
    def __new__(cls, held: Tensor) -> GpuTensor:
        if cls.device.type == "mps" and held.dtype == torch.float64:
            raise TypeError("MPS does not support float64")
        # Autograd has no thread for CUDA here, but computes for `meta` in that of the caller.
        made = Tensor._make_wrapper_subclass(
            cls,
            held.size(),
            strides=held.stride(),
            storage_offset=held.storage_offset(),
            dtype=held.dtype,
            device="meta",
        )
        made.held = held
        return made

    def __repr__(self, **_: Any) -> str:
        return f"GpuTensor({self.held})"

    def tolist(self) -> Any:
        return self.held.tolist()

    def numpy(self, **_: Any) -> Any:
        raise TypeError("can't convert cuda:0 device type tensor to numpy")

    # Modules exchange their parameters for moved ones in place, as they do for CUDA.
    def __tensor_flatten__(self) -> tuple[list[str], None]:
        return ["held"], None

    @staticmethod
    def __tensor_unflatten__(parts: dict[str, Tensor], *_: Any) -> GpuTensor:
        return GpuTensor(parts["held"])

    @classmethod
    def __torch_dispatch__(cls, op: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:
        return compute(op, args, kwargs or {})


def compute(op: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """Run an operation in main memory; RuntimeError if its tensors are on two devices."""
    tensors = [each for each in tree_leaves((args, kwargs)) if isinstance(each, Tensor)]
    is_on_gpu = any(isinstance(each, GpuTensor) for each in tensors)
    operands = (args[0], args[2]) if op is aten.index_put_.default else tensors  # not the indices
    are_apart = any(not isinstance(each, GpuTensor) and each.dim() for each in operands)
    if is_on_gpu and are_apart and op not in BETWEEN_DEVICES:
        raise RuntimeError(f"expected all tensors on one device, found cuda:0 and cpu in {op}")
    if not is_on_gpu and not kwargs:
        return op(*args)
    if (device := kwargs.get("device")) is not None:
        is_on_gpu = device.type != "cpu"  # a tensor like one of the stand-in is asked for on `meta`
        kwargs = {**kwargs, "device": torch.device("cpu")}
    kwargs = {key: value for key, value in kwargs.items() if key != "pin_memory"}
    holders = {id(each.held): each for each in tensors if isinstance(each, GpuTensor)}

    def hold(value: Any) -> Any:
        if id(value) in holders:  # it was changed in place
            return holders[id(value)]
        return GpuTensor(value) if is_on_gpu and isinstance(value, Tensor) else value

    return tree_map(hold, op(*tree_map(_held, args), **tree_map(_held, kwargs)))


def _held(value: Any) -> Any:
    return value.held if isinstance(value, GpuTensor) else value


class _Operations(TorchDispatchMode):
    """Makes tensors of the stand-in where `device` asks for them."""

    def __torch_dispatch__(self, op: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:
        return compute(op, args, kwargs or {})


class _DeviceNames(TorchFunctionMode):
    """Replaces the stand-in's name with `cuda:0`, for which torch does not ask the driver."""

    def __torch_function__(self, call: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:
        def complete(value: Any) -> Any:
            names = GpuTensor.device.type, str(GpuTensor.device)
            is_name = isinstance(value, str | torch.device) and str(value) in names
            return CUDA if is_name and call is not torch.device else value

        given = (*args, *(kwargs or {}).values(), torch.utils._device.CURRENT_DEVICE)
        if any(map(_is_really_meta, given)) and complete((kwargs or {}).get("device")) != CUDA:
            with _disable_current_modes():
                return call(*args, **(kwargs or {}))
        if call in (Tensor.__getitem__, Tensor.__setitem__) and isinstance(args[0], GpuTensor):
            # torch would convert lists to tensors on `meta`, which loses their values.
            parts = args[1] if isinstance(args[1], tuple) else (args[1],)
            index = (torch.tensor(p) if isinstance(p, list | tuple) else p for p in parts)
            values = (torch.tensor(v) if isinstance(v, int | float) else v for v in args[2:])
            args = args[0], tuple(index), *values
        named = {key: complete(value) for key, value in (kwargs or {}).items()}
        copies = call in (torch.tensor, torch.as_tensor)
        device = named.pop("device", None) if copies else None
        made = call(*map(complete, args), **named)
        return made if device is None else made.to(device)  # torch would copy it by itself


def _is_really_meta(value: Any) -> bool:
    if isinstance(value, str | torch.device):
        return str(value) == "meta"
    return type(value) in (Tensor, torch.nn.Parameter) and value.is_meta


def _backend_functions(kind: str) -> dict[str, Any]:
    generator = torch.Generator()
    padding = torch.zeros(28 if kind == "mps" else 0, dtype=torch.uint8)  # its state is longer
    common = {
        "get_rng_state": lambda device=None: torch.cat([padding, generator.get_state()]),
        "set_rng_state": lambda state, device=None: generator.set_state(
            state[len(padding) :].clone()
        ),
        "manual_seed": generator.manual_seed,
        "empty_cache": tuple,
    }
    if kind == "mps":
        return common | {
            "synchronize": tuple,
            "recommended_max_memory": lambda: TOTAL_BYTES,
            "driver_allocated_memory": lambda: USED_BYTES,
            "current_allocated_memory": lambda: USED_BYTES,
        }
    properties = SimpleNamespace(name="Stand-in", uuid="1", has_fp64=True, total_memory=TOTAL_BYTES)
    return common | {
        "default_generators": (generator,),
        "manual_seed_all": generator.manual_seed,
        "is_initialized": lambda: True,
        "is_bf16_supported": lambda including_emulation=True: True,
        "current_device": lambda: 0,
        "current_stream": lambda: SimpleNamespace(synchronize=tuple),
        "get_device_properties": lambda device=None: properties,
        "mem_get_info": lambda device=None: (TOTAL_BYTES - USED_BYTES, TOTAL_BYTES),
        "memory_reserved": lambda device=None: USED_BYTES,
        "memory_allocated": lambda device=None: USED_BYTES,
        "max_memory_allocated": lambda device=None: USED_BYTES,
    }


def extend_to_new_threads(patch: pytest.MonkeyPatch) -> None:
    """Let threads that start from now on use the stand-in too."""
    run = threading.Thread.run

    def run_with_stand_in(thread: threading.Thread) -> None:
        with _Operations(), _DeviceNames():
            run(thread)

    patch.setattr(threading.Thread, "run", run_with_stand_in)


@contextlib.contextmanager
def stand_in_gpu(kind: str = "cuda") -> Iterator[pytest.MonkeyPatch]:
    """In this thread, the stand-in is the machine's accelerator."""
    with pytest.MonkeyPatch.context() as patch, _Operations(), _DeviceNames():
        patch.setattr("coterie.machine.compute.precision.GPU_SHAPE", (8, 8))
        # In inference mode, torch would not decompose operations before they reach the stand-in.
        patch.setattr(torch._C, "_InferenceMode", lambda mode: torch.set_grad_enabled(not mode))
        # The stand-in has no timed events, which a slow read on a busy machine would ask for.
        patch.setattr("coterie.tasks.inputs.idle_clock.MIN_TIMED_S", float("inf"))
        patch.delenv("COTERIE_DEVICE", raising=False)
        patch.setattr(GpuTensor, "device", torch.device(kind, 0))
        for each in ("cuda", "mps", "xpu"):
            patch.setattr(GpuTensor, f"is_{each}", each == kind)
        patch.setattr(torch.backends.mps, "is_macos_or_newer", lambda major, minor: major <= 14)
        patch.setattr(torch.cuda, "_lazy_init", lambda: None)
        # Without a driver, there is neither pinned memory nor an event.
        patch.setattr("coterie.machine.compute.host_copies._pinned_like", lambda *_: None)
        patch.setattr(torch.accelerator, "current_accelerator", lambda *_, **__: torch.device(kind))
        stream = SimpleNamespace(is_capturing=bool)
        patch.setattr(torch.accelerator, "current_stream", lambda device=None: stream)
        for name, function in _backend_functions(kind).items():
            patch.setattr(torch.get_device_module(kind), name, function)
        yield patch
