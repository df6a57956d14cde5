"""Every private name of torch that Coterie uses.

A new release of torch may change these names without notice. Each one therefore has a fallback, or
raises an error when a feature needs it. Importing this module needs none of them.
"""

from __future__ import annotations

import copy
import functools
import inspect
import logging
import sys
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from datetime import timedelta
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from coterie.errors import JobError
from coterie.machine.dependencies.private_names import missing_error, require, resolve
from coterie.machine.dependencies.signatures import signature_of
from coterie.machine.dependencies.user_modules import is_user_module

COMPILER = "torch._dynamo"
FAKE_TENSORS = "torch._subclasses.fake_tensor"
# Only in these tested releases do we avoid importing the compiler, by imitating what it would do.
DEFERRABLE_RELEASES = ("2.13",)
COMPILED_PREFIX = "_orig_mod."  # torch.compile puts it before the keys of a state dict
_BACKWARD_TABLES = ("_backward_pre_hooks", "_backward_hooks")
_GLOBAL_BACKWARD_TABLES = ("_global_backward_pre_hooks", "_global_backward_hooks")
_HOOK_TABLES = ("_forward_pre_hooks", "_forward_hooks", *_BACKWARD_TABLES)
_GLOBAL_HOOK_TABLES = (
    "_global_forward_pre_hooks",
    "_global_forward_hooks",
    *_GLOBAL_BACKWARD_TABLES,
)

Method = Callable[..., Any]
_disable_compiler: Callable[[Method], Method] = torch.compiler.disable  # It imports the compiler.

# For `isinstance`: the base class of all batch normalisation layers, or else the public classes.
BatchNorm: Any = getattr(nn.modules.batchnorm, "_BatchNorm", None) or tuple(
    kind for name, kind in vars(nn).items() if "BatchNorm" in name
)


def _foreach(name: str, single: Method) -> Method:
    """Return torch's function for a list of tensors, or else a loop, which is slower."""

    def loop(tensors: Sequence[Tensor], *args: Any) -> list[Tensor]:
        columns = (each if isinstance(each, Sequence) else [each] * len(tensors) for each in args)
        return [single(*row) for row in zip(tensors, *columns, strict=True)]

    return getattr(torch, name, loop)


def _norm(tensor: Tensor, order: float = 2, dtype: torch.dtype | None = None) -> Any:
    return torch.linalg.vector_norm(tensor, order, dtype=dtype)


foreach_add_ = _foreach("_foreach_add_", Tensor.add_)
foreach_lerp_ = _foreach("_foreach_lerp_", Tensor.lerp_)
foreach_mul_ = _foreach("_foreach_mul_", Tensor.mul_)
foreach_norm = _foreach("_foreach_norm", _norm)
_foreach_copy_ = _foreach("_foreach_copy_", Tensor.copy_)


def foreach_copy_(targets: Sequence[Tensor], sources: Sequence[Tensor]) -> None:
    """Copy each source into its target, with one call for each type of target.

    Up to PyTorch 2.10, CUDA's kernel writes all targets of a call in the type of the first one.
    """
    by_type: dict[torch.dtype, list[tuple[Tensor, Tensor]]] = {}
    for target, source in zip(targets, sources, strict=True):
        by_type.setdefault(target.dtype, []).append((target, source))
    for pairs in by_type.values():
        _foreach_copy_(*zip(*pairs, strict=True))


def _tree_function(name: str) -> Method:
    path = f"torch.utils._pytree:{name}"
    with suppress(JobError):
        return cast("Method", resolve(path))
    return lambda *_, **__: resolve(path)  # This raises the error once the function is needed.


tree_flatten = _tree_function("tree_flatten")
tree_leaves = _tree_function("tree_leaves")
tree_map = _tree_function("tree_map")
tree_unflatten = _tree_function("tree_unflatten")


class NeedsUnscaledGradients:
    """An optimizer mixin that makes `GradScaler` unscale the gradients before it calls `step`."""

    _step_supports_amp_scaling = False

    def _refuse_scaled_step(self, _: object) -> None:
        raise missing_error("torch", "_step_supports_amp_scaling")

    # A scaler sets this attribute only if it leaves the unscaling to the optimizer.
    found_inf = property(fset=_refuse_scaled_step)


def can_skip_steps(optimizer: Optimizer) -> bool:
    """Return whether an optimizer's kernels follow `skipping_step`, as the fused ones do."""
    is_fused = all(group.get("fused") for group in optimizer.param_groups)
    return is_fused and getattr(optimizer, "_step_supports_amp_scaling", False)


@contextmanager
def skipping_step(optimizer: Optimizer, overflowed: Tensor) -> Iterator[None]:
    """Make `optimizer.step` do nothing if `overflowed` is 1, as `GradScaler` does."""
    vars(optimizer)["found_inf"] = overflowed
    try:
        yield
    finally:
        vars(optimizer).pop("found_inf", None)


def uncompiled(module: nn.Module) -> nn.Module:
    """Return the module inside a `torch.compile` wrapper, or the module itself."""
    is_wrapper = type(module).__module__.startswith(COMPILER)
    return getattr(module, "_orig_mod", next(module.children(), module) if is_wrapper else module)


def view_base(tensor: Tensor) -> Tensor:
    """Return the tensor that a view was taken from, or the tensor itself if it is not a view."""
    base: Tensor | None = require("torch", tensor, "_base")
    return tensor if base is None else base


def write_count(tensor: Tensor) -> int:
    """Return a counter that increases whenever the tensor is modified in place."""
    try:  # Unlike `require`, this costs nothing for each gradient of each step.
        return tensor._version
    except AttributeError as error:
        raise missing_error("torch", "_version") from error


def has_gradient_hooks(parameter: Tensor) -> bool:
    """Return whether a parameter has gradient hooks, or True if torch does not expose them."""
    names = ("_backward_hooks", "_post_accumulate_grad_hooks")
    return any(getattr(parameter, name, True) for name in names)


def has_forward_hooks(module: nn.Module) -> bool:
    """Return whether a module may have hooks other than the observers that transformers leaves."""
    tables = (getattr(module, name, {0: 0}) for name in ("_forward_hooks", "_forward_pre_hooks"))
    owners = (str(getattr(hook, "__module__", "")) for each in tables for hook in each.values())
    return any(not each.startswith("transformers.") for each in owners)


def user_hooks(module: nn.Module) -> list[Any]:
    """Return the hooks of a module's forward and backward passes that no library has defined."""
    tables = (require("torch", module, name) for name in _HOOK_TABLES)
    return [hook for each in tables for hook in each.values() if _is_user_hook(hook)]


def global_user_hooks() -> list[Any]:
    """Return such hooks that apply to all modules."""
    tables = (require("torch", nn.modules.module, name) for name in _GLOBAL_HOOK_TABLES)
    return [hook for each in tables for hook in each.values() if _is_user_hook(hook)]


def has_user_backward_hooks(model: nn.Module) -> bool:
    """Return whether such a hook takes part in the backward pass of a model or one of its parts."""
    tables = [require("torch", nn.modules.module, name) for name in _GLOBAL_BACKWARD_TABLES]
    tables += [require("torch", m, name) for m in model.modules() for name in _BACKWARD_TABLES]
    return any(_is_user_hook(hook) for each in tables for hook in each.values())


def remove_user_hooks(module: nn.Module) -> None:
    """Remove those hooks from a copy of a module."""
    for name in _HOOK_TABLES:
        table = require("torch", module, name)
        for key in [key for key, hook in table.items() if _is_user_hook(hook)]:
            del table[key]


def _is_user_hook(hook: Any) -> bool:
    return is_user_module(getattr(getattr(hook, "func", hook), "__module__", None))


def saved_by(node: Any, name: str, *default: Any) -> Any:
    """Return a value that an autograd node saved for the backward pass, as `getattr` would.

    The result is None for a tensor that a hook has packed, because hooks that offload activations
    may return each tensor only once, and only in the backward pass.
    """
    raw = getattr(node, f"_raw_saved_{name}", None)
    tensors = raw if isinstance(raw, tuple) else (raw,)
    if any(getattr(each, "unpack_hook", None) is not None for each in tensors):
        return None
    return _node_attribute(node, f"_saved_{name}", *default)


def saved_on_cpu_by(node: Any, name: str) -> Any:
    """Return a copy of a tensor that PyTorch's `save_on_cpu` has packed, or else None.

    Unlike other hooks, this one is known to return a tensor any number of times.
    """
    hook = getattr(getattr(node, f"_raw_saved_{name}", None), "unpack_hook", None)
    origin = f"{getattr(hook, '__module__', '')}.{getattr(hook, '__qualname__', '')}"
    if not origin.startswith("torch.autograd.graph.save_on_cpu."):
        return None
    return _node_attribute(node, f"_saved_{name}")


def _node_attribute(node: Any, name: str, *default: Any) -> Any:
    """Return the default only for a node that lacks an attribute which other nodes have."""
    if default and _has_any_node(name):
        return getattr(node, name, *default)
    return require("torch", node, name)


@functools.cache
def _has_any_node(name: str) -> bool:
    return any(hasattr(kind, name) for kind in vars(resolve("torch:_C._functions")).values())


def fake_copy(module: nn.Module) -> tuple[nn.Module, AbstractContextManager[None]]:
    """Copy a module with tensors that have shapes but no values.

    Returns:
        The copy, and the context manager within which it can compute.
    """
    # Some inputs are real tensors, such as the class weights of a loss.
    mode = resolve(f"{FAKE_TENSORS}:FakeTensorMode")(allow_non_fake_inputs=True)
    with resolve(f"{FAKE_TENSORS}:FakeCopyMode")(mode):
        return copy.deepcopy(module), _without_error_log(mode)


@contextmanager
def _without_error_log(fake_mode: Any) -> Iterator[None]:
    """Enter a fake mode, which would log the traceback of each error that its caller handles."""
    logger = logging.getLogger(FAKE_TENSORS)
    was_disabled, logger.disabled = logger.disabled, True
    try:
        with fake_mode:
            yield
    finally:
        logger.disabled = was_disabled


def memory_tracker() -> Any:
    """Create a `MemTracker`, a context manager that records the peak memory of tensors."""
    return resolve("torch.distributed._tools.mem_tracker:MemTracker")()


def _may_defer_compiler() -> bool:
    return ".".join(torch.__version__.split(".")[:2]) in DEFERRABLE_RELEASES


def defer_compiler() -> None:
    """Stop torch's optimizers from importing the compiler, which takes as long as importing torch.

    Their methods are wrapped in functions that import the compiler only to tell it what to skip.
    These wrappers are bypassed until other code imports the compiler. A wrapper that is not
    recognised stays in place, and so do all wrappers in an untested release of torch.
    """
    if not _may_defer_compiler():
        return
    for cls in vars(torch.optim).values():
        if inspect.isclass(cls) and issubclass(cls, Optimizer):
            for name, method in list(vars(cls).items()):
                if inspect.isfunction(method) and (plain := _without_compiler(method)):
                    setattr(cls, name, _until_loaded(plain, method))


def _without_compiler(method: Any) -> Method | None:
    """Return a wrapped method without its calls to the compiler, or None for other methods."""
    match method.__globals__["__name__"], method.__code__.co_name:
        case "torch._compile", "inner":
            return cast("Method", method.__wrapped__)
        case "torch.optim.optimizer", "_use_grad":
            return functools.partial(_step, method.__wrapped__)
    return None


def _step(step: Method, optimizer: Optimizer, /, *args: Any, **kwargs: Any) -> Any:
    with torch.set_grad_enabled(optimizer.defaults["differentiable"]):
        return step(optimizer, *args, **kwargs)


def _until_loaded(plain: Method, wrapped: Method) -> Method:
    @functools.wraps(wrapped)
    def method(*args: Any, **kwargs: Any) -> Any:
        return (wrapped if COMPILER in sys.modules else plain)(*args, **kwargs)

    return method


def float16_product(weight_OI: Tensor) -> Callable[[Tensor], Tensor] | None:
    """Pack a float32 matrix as float16, and return a function that applies it in float32.

    Returns None if this build of torch has no such kernel for the CPU.
    """
    try:
        packed = torch.ops.quantized.linear_prepack_fp16(weight_OI, None)
        kernel = torch.ops.quantized.linear_dynamic_fp16.default._op  # skips slow Python checks
    except AttributeError, RuntimeError:
        return None
    return lambda inputs: kernel(inputs, packed)


def int4_product(codes: Tensor, block_size: int) -> Callable[[Tensor, Tensor], Tensor]:
    """Pack pairs of 4-bit codes for a GPU's kernel, which raises an error if it cannot take them.

    The result takes the inputs, and scales and offsets with the shape (blocks, outputs, 2).
    """
    num_tiles = next((each for each in (8, 4) if 2 * codes.shape[1] % (16 * each) == 0), 2)
    packed = resolve("torch:_convert_weight_to_int4pack")(codes, num_tiles)
    multiply = resolve("torch:_weight_int4pack_mm")
    return lambda inputs, scales: multiply(inputs, packed, block_size, scales)


def replace_rendezvous(handler: Method) -> None:
    """Make a handler respond to every `init_method` of `init_process_group`."""
    handlers = resolve("torch.distributed.rendezvous:_rendezvous_handlers")
    handlers.update(dict.fromkeys(handlers, handler))


def wrap_group_creation(wrap: Callable[[Method], Method], parameters: Sequence[str] = ()) -> None:
    """Wrap the function that creates all process groups. It must have these `parameters`."""
    c10d = torch.distributed.distributed_c10d
    name = "_new_process_group_helper"
    create = require("torch", c10d, name)
    if missing := sorted({*parameters} - signature_of(create).parameters.keys()):
        raise missing_error("torch", f"{name}({', '.join(missing)})")
    setattr(c10d, name, wrap(create))


# If DDP holds the last reference to a Gloo group, it joins the group's threads with the GIL held.
# That deadlocks while one of them still needs the GIL to free the tensors of the last collective.
_recent_gloo_groups: deque[object] = deque(maxlen=32)


def bind_gloo(address: str) -> None:
    """Make new Gloo groups listen on one address. GLOO_SOCKET_IFNAME only selects an interface."""
    c10d: Any = torch.distributed.distributed_c10d
    gloo: Any = resolve("torch.distributed:ProcessGroupGloo")

    class BoundGloo(gloo):  # type: ignore[misc]
        def __init__(self, store: Any, rank: int, size: int, timeout: Any, **more: Any) -> None:
            options = require("torch", gloo, "_Options")()
            devices = [gloo.create_device(hostname=address)]
            for name, value in {"_devices": devices, "_timeout": timeout, **more}.items():
                require("torch", type(options), name)
                setattr(options, name, value)
            super().__init__(store, rank, size, options)
            # A group that is still in use stays recent, however many others the script creates.
            _recent_gloo_groups.append((self, *require("torch", c10d, "_world.pg_map")))

    c10d.ProcessGroupGloo = BoundGloo


def set_group_timeout(options: Any, timeout: timedelta) -> None:
    """Set the time limit of collectives in the options of a new group, if torch allows that."""
    with suppress(AttributeError):
        options._timeout = timeout


def never_compiled(function: Method) -> Method:
    """Keep `torch.compile` from tracing a function, if possible without importing the compiler."""

    def call(*args: Any) -> Any:  # torch sets an attribute, which a bound method would refuse.
        return function(*args)

    if _may_defer_compiler() and (disable := getattr(torch, "_disable_dynamo", None)):
        return _until_loaded(function, disable(call))
    return _disable_compiler(call)


def default_store() -> Any:
    """Return the store of the default process group."""
    return resolve("torch.distributed.distributed_c10d:_get_default_store")()


def has_used_join(model: nn.Module) -> bool:
    """Return whether a DDP model has been prepared for uneven inputs with `Join`."""
    return bool(require("torch", model, "_join_config.enable"))


def declare_backend(group: Any, name: str, device_types: list[str]) -> None:
    """Set the backend and the devices that `torch.distributed` reports for a Python group."""
    groups = resolve("torch.distributed.distributed_c10d:_world.pg_map")
    configs = resolve("torch.distributed.distributed_c10d:_world.pg_backend_config")
    register = require("torch", group, "_register_backend")
    groups[group] = name, groups[group][1]
    configs[group] = ",".join(f"{each}:{name}" for each in device_types)
    for each in device_types:
        register(torch.device(each), group.BackendType.CUSTOM, None)


def awaited(tensor: Tensor) -> Tensor:
    """Return the result of a functional collective as a plain tensor, or the tensor itself."""
    return cast("Tensor", tensor.wait()) if hasattr(tensor, "wait") else tensor


def hide_from_compiler(*classes: type) -> None:
    """Keep `torch.compile` out of the methods that these classes define, and all that they call."""
    for cls in classes:
        for name, method in list(vars(cls).items()):
            if inspect.isfunction(method):
                setattr(cls, name, _hidden(method))


def _hidden(function: Method) -> Method:
    """Act like `torch.compiler.disable`, but if possible without importing the compiler."""
    if _may_defer_compiler():  # Another release might ignore the attributes that are set here.
        with suppress(AttributeError, TypeError):
            frames = cast("Any", torch)._C._dynamo.eval_frame
            skip = frames._FrameExecStrategy(frames._FrameAction.SKIP, frames._FrameAction.SKIP)
            frames.set_code_exec_strategy(function.__code__, skip)
            vars(function).update(_torchdynamo_disable=True, _torchdynamo_disable_msg=None)
            return function
    return _disable_compiler(function)


class PrivateGroupMethods:
    """A mixin that forwards the private methods of `ProcessGroup` to public ones."""

    def _allgather_base(self: Any, *args: Any, **kwargs: Any) -> Any:
        return self.all_gather_single(*args, **kwargs)

    def _reduce_scatter_base(self: Any, *args: Any, **kwargs: Any) -> Any:
        return self.reduce_scatter_single(*args, **kwargs)

    def _start_coalescing(self: Any, device: torch.device) -> None:
        self.start_coalescing()

    def _end_coalescing(self: Any, device: torch.device) -> Any:
        return self.end_coalescing()

    def _get_backend(self, device: torch.device) -> Any:
        return None  # The base class would raise an error, which stops `batch_isend_irecv`.


class PrivateWorkMethods:
    """A mixin that forwards the private methods of `Work` to public ones."""

    def _source_rank(self: Any) -> Any:
        return self.source_rank()


def result_dtypes(node: Any) -> list[torch.dtype]:
    """Return the dtypes of the tensors that the operation of an autograd node has produced."""
    return [each.dtype for each in _node_attribute(node, "_input_metadata", ())]


def has_tensor_hooks(parameter: Tensor) -> bool:
    """Return whether a hook that is not Coterie's may change the parameter's gradient."""
    later = (require("torch", parameter, "_post_accumulate_grad_hooks") or {}).values()
    owners = (str(getattr(getattr(hook, "func", hook), "__module__", "")) for hook in later)
    earlier = require("torch", parameter, "_backward_hooks")
    return bool(earlier) or any(not o.startswith("coterie.") for o in owners)
