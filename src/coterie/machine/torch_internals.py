"""Every private name of torch that Coterie uses.

A new release of torch may change these names without notice, so no other module uses them, and each
one has a test in `tests/machine/test_torch_internals.py`.
"""

from __future__ import annotations

import copy
import functools
import inspect
import logging
import sys
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils import _pytree

COMPILER = "torch._dynamo"
FAKE_TENSORS = "torch._subclasses.fake_tensor"
# The releases whose optimizers `defer_compiler` was tested with. It imitates their wrappers.
DEFERRABLE_RELEASES = ("2.13",)
COMPILED_PREFIX = "_orig_mod."  # torch.compile puts it before the keys of a state dict

Method = Callable[..., Any]

BatchNorm = nn.modules.batchnorm._BatchNorm  # the base class of all batch normalisation layers

# One call for a list of tensors is several times faster than a loop over small tensors.
foreach_copy_ = torch._foreach_copy_
foreach_lerp_ = torch._foreach_lerp_
foreach_mul_ = torch._foreach_mul_
foreach_norm = torch._foreach_norm

tree_flatten = _pytree.tree_flatten
tree_leaves = _pytree.tree_leaves
tree_map = _pytree.tree_map
tree_unflatten = _pytree.tree_unflatten


class NeedsUnscaledGradients:
    """An optimizer mixin that makes `GradScaler` unscale the gradients before it calls `step`."""

    _step_supports_amp_scaling = False


def uncompiled(module: nn.Module) -> nn.Module:
    """Return the module inside a `torch.compile` wrapper, or the module itself."""
    return getattr(module, "_orig_mod", module)


def view_base(tensor: Tensor) -> Tensor:
    """Return the tensor that a view was taken from, or the tensor itself if it is not a view."""
    base: Tensor | None = getattr(tensor, "_base", None)
    return tensor if base is None else base


def write_count(tensor: Tensor) -> int:
    """Return a counter that increases whenever the tensor is modified in place."""
    return tensor._version


def has_gradient_hooks(parameter: Tensor) -> bool:
    """Return whether a parameter has gradient hooks, or True if torch does not expose them."""
    names = ("_backward_hooks", "_post_accumulate_grad_hooks")
    return any(getattr(parameter, name, True) for name in names)


def saved_by(node: Any, name: str, *default: Any) -> Any:
    """Return a value that an autograd node saved for the backward pass, as `getattr` would."""
    return getattr(node, f"_saved_{name}", *default)


def fake_copy(module: nn.Module) -> tuple[nn.Module, AbstractContextManager[None]]:
    """Copy a module with tensors that have shapes but no values.

    Returns:
        The copy, and the context manager within which it can compute.
    """
    from torch._subclasses.fake_tensor import FakeCopyMode, FakeTensorMode

    mode = FakeTensorMode(allow_non_fake_inputs=True)  # such as class weights in a loss
    with FakeCopyMode(mode):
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
    from torch.distributed._tools.mem_tracker import MemTracker

    return MemTracker()


def defer_compiler() -> None:
    """Stop torch's optimizers from importing the compiler, which takes as long as importing torch.

    Their methods are wrapped in functions that import the compiler only to tell it what to skip.
    These wrappers are bypassed until other code imports the compiler. A wrapper that is not
    recognised stays in place, and so do all wrappers in an untested release of torch.
    """
    if ".".join(torch.__version__.split(".")[:2]) not in DEFERRABLE_RELEASES:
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
    except (AttributeError, RuntimeError):
        return None
    return lambda inputs: kernel(inputs, packed)


def int4_product(codes: Tensor, block_size: int) -> Callable[[Tensor, Tensor], Tensor]:
    """Pack pairs of 4-bit codes for a GPU's kernel, which raises an error if it cannot take them.

    The result takes the inputs, and scales and offsets with the shape (blocks, outputs, 2).
    """
    num_tiles = next((each for each in (8, 4) if 2 * codes.shape[1] % (16 * each) == 0), 2)
    packed = torch._convert_weight_to_int4pack(codes, num_tiles)
    return lambda inputs, scales: torch._weight_int4pack_mm(inputs, packed, block_size, scales)


def replace_rendezvous(handler: Method) -> None:
    """Make a handler respond to every `init_method` of `init_process_group`."""
    handlers = sys.modules["torch.distributed.rendezvous"]._rendezvous_handlers
    handlers.update(dict.fromkeys(handlers, handler))


def wrap_group_creation(wrap: Callable[[Method], Method]) -> None:
    """Wrap the function through which `init_process_group` and `new_group` create a group."""
    c10d: Any = torch.distributed.distributed_c10d
    c10d._new_process_group_helper = wrap(c10d._new_process_group_helper)


# If DDP holds the last reference to a Gloo group, it joins the group's threads with the GIL held.
# That deadlocks while one of them still needs the GIL to free the tensors of the last collective.
_recent_gloo_groups: deque[object] = deque(maxlen=32)


def bind_gloo(address: str) -> None:
    """Make new Gloo groups listen on one address. GLOO_SOCKET_IFNAME only selects an interface."""
    c10d: Any = torch.distributed.distributed_c10d
    gloo: Any = torch._C._distributed_c10d.ProcessGroupGloo

    class BoundGloo(gloo):  # type: ignore[misc]
        def __init__(self, store: Any, rank: int, size: int, timeout: Any) -> None:
            options = gloo._Options()
            options._devices = [gloo.create_device(hostname=address)]
            options._timeout = timeout
            super().__init__(store, rank, size, options)
            # A group that is still in use stays recent, however many others the script creates.
            _recent_gloo_groups.append((self, *c10d._world.pg_map))

    c10d.ProcessGroupGloo = BoundGloo


def never_compiled(function: Method) -> Method:
    """Keep `torch.compile` from tracing a function, without importing the compiler."""

    def call(*args: Any) -> Any:  # torch sets an attribute, which a bound method would refuse.
        return function(*args)

    return _until_loaded(function, cast(Any, torch)._disable_dynamo(call))


def default_store() -> Any:
    """Return the store of the default process group."""
    return torch.distributed.distributed_c10d._get_default_store()


def has_used_join(model: nn.Module) -> bool:
    """Return whether a DDP model has been prepared for uneven inputs with `Join`."""
    return bool(getattr(getattr(model, "_join_config", None), "enable", False))


def declare_backend(group: Any, name: str, device_types: list[str]) -> None:
    """Set the backend and the devices that `torch.distributed` reports for a Python group."""
    world = torch.distributed.distributed_c10d._world
    world.pg_map[group] = name, world.pg_map[group][1]
    world.pg_backend_config[group] = ",".join(f"{each}:{name}" for each in device_types)
    for each in device_types:
        group._register_backend(torch.device(each), group.BackendType.CUSTOM, None)


NativeFuture = torch._C.Future  # the class of the futures that `Future.then` returns


def awaited(tensor: Tensor) -> Tensor:
    """Return the result of a functional collective as a plain tensor, or the tensor itself."""
    module = sys.modules.get("torch.distributed._functional_collectives")
    is_pending = module is not None and isinstance(tensor, module.AsyncCollectiveTensor)
    return cast("Tensor", cast("Any", tensor).wait()) if is_pending else tensor


def hide_from_compiler(*values: Any) -> None:
    """Keep `torch.compile` out of the functions among these values, and out of all they call.

    Unlike `torch.compiler.disable`, this does not import the compiler.
    """
    frames: Any = cast("Any", torch._C)._dynamo.eval_frame
    skip = frames._FrameExecStrategy(frames._FrameAction.SKIP, frames._FrameAction.SKIP)
    for function in filter(inspect.isfunction, values):
        frames.set_code_exec_strategy(function.__code__, skip)
        vars(function).update(_torchdynamo_disable=True, _torchdynamo_disable_msg=None)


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


class PrivateWorkMethods:
    """A mixin that forwards the private methods of `Work` to public ones."""

    def _source_rank(self: Any) -> Any:
        return self.source_rank()


def result_dtypes(node: Any) -> list[torch.dtype]:
    """Return the dtypes of the tensors that the operation of an autograd node has produced."""
    return [each.dtype for each in getattr(node, "_input_metadata", ())]


def has_tensor_hooks(parameter: Tensor) -> bool:
    """Return whether a hook that is not Coterie's may change the parameter's gradient."""
    later = (parameter._post_accumulate_grad_hooks or {}).values()
    owners = (str(getattr(getattr(hook, "func", hook), "__module__", "")) for hook in later)
    return bool(parameter._backward_hooks) or any(not o.startswith("coterie.") for o in owners)
