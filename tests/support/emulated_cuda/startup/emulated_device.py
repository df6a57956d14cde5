"""Loads the emulated GPU just before torch is imported, and then fills in `torch.cuda`."""

import collections
import contextlib
import ctypes
import functools
import importlib.machinery
import json
import os
import sys
import warnings
from types import SimpleNamespace

COUNTERS = ("launches", "waits", "to_host_bytes", "to_device_bytes")
MEMORY = ("allocated_bytes", "peak_bytes", "reserved_bytes", "peak_reserved_bytes")
SETTINGS = ("total_bytes", "num_devices", "lacks_float64", "is_forked", "has_failed")

places = collections.Counter()  # the waits of each line of code
attention = collections.Counter()  # the calls of the "fused" and the "math" kernel
_cards = []  # the number and the bytes of each visible GPU, once the driver has started
_kept = []  # objects that C++ refers to


class State(ctypes.Structure):
    _fields_ = [(name, ctypes.c_int64) for name in (*COUNTERS, *MEMORY, *SETTINGS)]


@functools.cache
def _library():
    return ctypes.CDLL(os.environ["EMULATED_LIBRARY"])


@functools.cache
def state():
    """Return the counters and the settings that this module shares with device.cpp."""
    return State.in_dll(_library(), "state")


def counts():
    """Return the totals of this process."""
    return {name: getattr(state(), name) for name in (*COUNTERS, *MEMORY)}


def configure():
    """Apply the environment's options to this process."""
    cards = _visible_cards()
    state().num_devices, state().total_bytes = len(cards), sum(size for _, size in cards)
    state().lacks_float64 = bool(os.environ.get("EMULATED_NO_FLOAT64"))
    if _cards:
        _cards[:] = cards


def reset_peak(device=None):
    state().peak_bytes = state().allocated_bytes
    state().peak_reserved_bytes = state().reserved_bytes


def empty_cache():
    state().reserved_bytes = state().allocated_bytes


def _major():
    return int(os.environ.get("EMULATED_MAJOR") or 8)


def _visible_cards():
    sizes_mib = os.environ["EMULATED_MIB"].split()
    names = ["HIP_VISIBLE_DEVICES"] * bool(os.environ.get("EMULATED_ROCM"))
    chosen = next(
        (os.environ[n] for n in [*names, "CUDA_VISIBLE_DEVICES"] if n in os.environ), None
    )
    every = [str(number) for number in range(len(sizes_mib))]
    numbers = every if chosen is None else [n for n in chosen.split(",") if n in every]
    return [(int(number), int(sizes_mib[int(number)]) << 20) for number in numbers]


def _start_driver():
    """Count the GPUs. The real driver also reads its variables once, and fails after a fork."""
    if not _cards:
        configure()
        _cards[:] = _visible_cards()
        if _cards:
            os.eventfd(0)  # The real driver opens files, by which a fork server can notice it.
            os.register_at_fork(after_in_child=lambda: setattr(state(), "is_forked", 1))
    return len(_cards)


def _initialize():
    if not _start_driver():
        raise RuntimeError("No CUDA GPUs are available")


def _add_devices(torch):
    cuda, native = torch.cuda, torch._C

    def properties(device=None):
        cuda._lazy_init()
        number, size = _cards[cuda._get_device_index(device, optional=True)]
        fixed = {"name": "Emulated GPU", "minor": 5, "multi_processor_count": 80}
        return SimpleNamespace(uuid=number, total_memory=size, major=_major(), **fixed)

    def exchange(index):
        return -1 if index < 0 else native._accelerator_exchangeDevice(index)

    native._cuda_getDeviceCount, native._cuda_init = _start_driver, _initialize
    native._cuda_getDevice = native._accelerator_getDeviceIndex
    native._cuda_setDevice = native._accelerator_setDeviceIndex
    cuda._queued_calls.clear()
    cuda._lazy_init, lazy_init = tuple, cuda._lazy_init  # Creating a generator starts no driver.
    cuda.default_generators = (torch.Generator("cuda"),) * 8
    cuda._lazy_init, cuda._cudart = lazy_init, object()
    cuda._is_in_bad_fork = lambda: bool(state().is_forked)
    cuda._exchange_device = cuda._maybe_exchange_device = exchange
    cuda.device_count = cuda.random.device_count = lambda: len(_cards or _visible_cards())
    cuda.get_device_properties = properties
    torch.version.hip = "7.1" if os.environ.get("EMULATED_ROCM") else None


def _add_streams(torch):
    cuda = torch.cuda
    torch._C._cuda_getCurrentRawStream = lambda index: 0  # The compiler imports it.
    cuda.current_stream = cuda.default_stream = lambda device=None: torch.Stream("cuda")
    cuda.synchronize = lambda device=None: torch.accelerator.synchronize()
    cuda.is_current_stream_capturing = lambda: False
    cuda.stream = lambda stream: contextlib.nullcontext()

    class Stream(torch.Stream):
        def __new__(cls, device=None, priority=0):
            return super().__new__(cls, "cuda")

    class Event(torch.Event):
        def __new__(cls, enable_timing=False, blocking=False, interprocess=False):
            return super().__new__(cls, "cuda", enable_timing=enable_timing)

    cuda.Stream, cuda.Event = Stream, Event


def _add_memory(torch):
    def free_and_total(device=None):
        torch.cuda._lazy_init()
        return state().total_bytes - state().reserved_bytes, state().total_bytes

    def as_tensor(storage):
        return torch.empty(0, dtype=torch.uint8, device=storage.device).set_(storage)

    for module in (torch.cuda, torch.accelerator):
        module.memory_allocated = lambda device=None: state().allocated_bytes
        module.max_memory_allocated = lambda device=None: state().peak_bytes
        module.memory_reserved = lambda device=None: state().reserved_bytes
        module.max_memory_reserved = lambda device=None: state().peak_reserved_bytes
        module.reset_peak_memory_stats, module.empty_cache = reset_peak, empty_cache
    torch.cuda.mem_get_info = torch.accelerator.get_memory_info = free_and_total
    # `torch.load` and `deepcopy` use these, and a CPU build has them only for the CPU.
    storage = torch.UntypedStorage
    storage.to = lambda self, *, device, **_: as_tensor(self).to(device).untyped_storage()
    storage.clone = lambda self: as_tensor(self).clone().untyped_storage()


def _attend(q, k, v, attn_mask=None, dropout_p=0.0, is_causal=False, scale=None, enable_gqa=False):
    """Among CUDA's fused kernels, only flash attention takes grouped heads. It takes no mask."""
    import torch

    has_flash = _major() >= 8 and q.dtype.itemsize == 2 and attn_mask is None
    is_fused = q.dim() == 4 and (has_flash or q.shape[1] == k.shape[1]) and not dropout_p
    attention["fused" if is_fused else "math"] += 1
    if attn_mask is not None and attn_mask.dtype == torch.bool:
        attn_mask = q.new_zeros(attn_mask.shape).masked_fill(~attn_mask, -torch.inf)
    if is_fused and v.shape[-1] == q.shape[-1]:  # CUDA's kernel also takes other sizes.
        kernel = torch.ops.aten._scaled_dot_product_flash_attention_for_cpu
        return kernel(q, k, v, 0.0, is_causal, attn_mask=attn_mask, scale=scale)[0]
    kernel = torch.ops.aten._scaled_dot_product_attention_math
    return kernel(q, k, v, attn_mask, dropout_p, is_causal, scale=scale, enable_gqa=enable_gqa)[0]


def _lstm_cell(inputs, hidden, cell, input_bias=None, hidden_bias=None):
    bias = 0 if input_bias is None else input_bias + hidden_bias
    i, f, g, o = (inputs + hidden + bias).chunk(4, 1)
    cell = f.sigmoid() * cell + i.sigmoid() * g.tanh()
    return o.sigmoid() * cell.tanh(), cell, cell.detach()


def _histc(values, bins=100, min=0, max=0):
    """CUDA also counts integers, which the experts of transformers rely on."""
    import torch

    counts = values.new_empty(bins, dtype=torch.float32)
    return torch.histc(values.float(), bins, min, max, out=counts).to(values.dtype)


def _add_kernels(torch):
    _kept.append(kernels := torch.library.Library("aten", "IMPL"))
    with warnings.catch_warnings(action="ignore"):  # PyTorch warns of replaced kernels.
        for key in ("CUDA", "AutogradCUDA"):
            kernels.impl("scaled_dot_product_attention", _attend, key)
            kernels.impl("_thnn_fused_lstm_cell", _lstm_cell, key)
        kernels.impl("histc", _histc, "CUDA")


@ctypes.CFUNCTYPE(None)
def _note_place():
    frame = sys._getframe().f_back
    while frame and ("/torch/" in frame.f_code.co_filename or frame.f_globals is globals()):
        frame = frame.f_back
    path = frame.f_code.co_filename.split("site-packages/")[-1] if frame else "autograd"
    places[f"{path}:{frame.f_lineno if frame else 0}"] += 1


def _log_step(*_):
    if folder := os.environ.get("EMULATED_LOG"):
        os.makedirs(folder, exist_ok=True)
        with open(f"{folder}/{os.getpid()}.jsonl", "a") as file:
            print(json.dumps({**counts(), "places": places}), file=file)
        places.clear()


def _patch_torch(torch):
    from torch.optim.optimizer import register_optimizer_step_post_hook

    for add in (_add_devices, _add_streams, _add_memory, _add_kernels):
        add(torch)
    callback = ctypes.cast(_note_place, ctypes.c_void_p)
    ctypes.c_void_p.in_dll(_library(), "on_wait").value = callback.value
    register_optimizer_step_post_hook(_log_step)


def _patch_precision(module):
    """Time means nothing on this device, so it gives the answers of a real card."""
    measure = module.relative_time

    def relative_time(device, dtype):
        if device.type == "cpu":
            return measure(device, dtype)
        return 0.3 if _major() >= 8 or "bfloat" not in str(dtype) else 2.0

    module.relative_time = relative_time


def _patch_float64(module):
    has_float64 = module.has_float64
    module.has_float64 = lambda d: str(d) == "cpu" or (has_float64(d) and not state().lacks_float64)


def _shorten_measurements(module):
    vars(module).update(GPU_TOKENS=8, MEASURE_S=0.01)


PATCHES = {
    "torch": _patch_torch,
    "coterie.machine.precision": _patch_precision,
    "coterie.machine.torch_device": _patch_float64,
    "coterie.machine.device_speed": _shorten_measurements,
    "coterie.stages.measure": _shorten_measurements,
}


class Finder:
    """Patches modules right after they are imported."""

    def find_spec(self, name, path=None, target=None):
        if name == "bitsandbytes.backends.cuda.ops":  # Its portable kernels are used instead.
            return importlib.machinery.ModuleSpec(name, None, is_package=True)
        if name not in PATCHES or not (
            spec := importlib.machinery.PathFinder.find_spec(name, path)
        ):
            return None
        execute = spec.loader.exec_module

        def execute_and_patch(module):
            if name == "torch":
                configure()
                _library().register_kernels()
            execute(module)
            PATCHES[name](module)

        spec.loader.exec_module = execute_and_patch
        return spec


@functools.cache
def install():
    assert "torch" not in sys.modules, (
        "The emulated GPU must be installed before torch is imported."
    )
    sys.meta_path.insert(0, Finder())
