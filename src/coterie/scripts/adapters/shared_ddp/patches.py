"""Shares the batches of a DDP script, for the strategies and stored runs that need that.

Every agent is rank 0 of a world of `--ranks`. The script therefore derives the learning rate and
batch size that it has under torchrun, and any agent that survives can evaluate and save. There is
no real process group: this module replaces the functions of `torch.distributed` that would use it.
"""

from __future__ import annotations

import functools
import inspect
import json
import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from dataclasses import dataclass
from types import ModuleType
from typing import Any, TypeGuard, cast

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer
from torch.utils.data import DataLoader, DistributedSampler

from coterie.machine.dependencies.import_hooks import after_import
from coterie.scripts.adapters.patching import AdaptedScript, Library
from coterie.scripts.adapters.shared_ddp.batches import global_loader
from coterie.scripts.adapters.shared_ddp.loop import DdpLoop
from coterie.scripts.adapters.unsupported import COLLECTIVES, refuse
from coterie.tasks.datasets.samples import to_device

TORCH = Library("torch", (2, 0))
MAX_METRIC_VALUES = 50_000  # in one collective, which passes through the coordinator
NO_LOOP_REMEDY = (
    "With shared batches, a script for torchrun must use DistributedDataParallel, and train on a "
    "DataLoader with a batch_size and a DistributedSampler. If it does so only with several ranks, "
    "pass --ranks. Otherwise, use --script-mode real-ranks."
)
TORCHMETRICS_WARNING = (
    "The training metrics of torchmetrics cover only one agent's samples. Its evaluation metrics "
    "cover all samples."
)
RANK_ZERO_WARNING = (
    "With shared batches, every agent is rank 0 and sees other samples than a rank would. Values "
    "that the script reduces itself or divides by its rank may be wrong, and code for rank 0 runs "
    "on every agent. For the results of torchrun, start a new run with --script-mode real-ranks."
)
Original = Callable[..., Any]


@dataclass
class _World:
    """The process group of a script for torchrun. Other scripts have no `loop`."""

    loop: DdpLoop = cast(DdpLoop, None)  # noqa: RUF009
    backend: str = ""  # empty unless the group is initialised


@contextmanager
def as_rank_zero(script: AdaptedScript) -> Iterator[None]:
    """Give the script the environment and the process group of torchrun."""
    num_ranks = script.context.job.num_ranks
    _patch_torch()
    script.state(_World).loop = DdpLoop(script.me, num_ranks)
    variables = {
        **dict.fromkeys(("RANK", "LOCAL_RANK", "GROUP_RANK"), "0"),
        **dict.fromkeys(("WORLD_SIZE", "LOCAL_WORLD_SIZE"), str(num_ranks)),
        **{"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "29500", "TORCHELASTIC_RUN_ID": "coterie"},
    }
    before = {name: os.environ[name] for name in variables if name in os.environ}
    os.environ.update(variables)
    try:
        yield
    finally:
        for name in variables:
            os.environ.pop(name, None)
        os.environ.update(before)


@functools.cache
def _patch_torch() -> None:
    functions: dict[str, Original] = {
        **{"init_process_group": _initialize, "destroy_process_group": _destroy},
        **{"is_initialized": _is_initialized, "get_rank": lambda *_, **__: 0},
        "get_world_size": lambda world, *_, **__: world.loop.num_ranks,
        "get_backend": lambda world, *_, **__: world.backend,
        **{"all_reduce": _reduce, "reduce": _reduce, "new_group": _new_group},
        **{"broadcast": _broadcast, "broadcast_object_list": _broadcast},
        **dict.fromkeys(("barrier", "monitored_barrier"), lambda *_, **__: _Finished()),
        **{n: functools.partial(refuse, "collective", n) for n in COLLECTIVES if hasattr(dist, n)},
    }
    for name, replacement in functions.items():
        _patch(dist, name, replacement)
    _patch(DistributedDataParallel, "__init__", _wrap_model)
    _patch(DataLoader, "__iter__", _iterate)
    _patch(DistributedSampler, "set_epoch", _set_epoch)
    _patch(nn.Module, "load_state_dict", _load_weights)
    _patch(Optimizer, "__init__", _create_optimizer)
    for module in ("torch.utils.tensorboard.writer", "tensorboardX.writer"):
        after_import(module, _patch_tensorboard)


def _patch(owner: object, name: str, replacement: Original) -> None:
    def choose(script: AdaptedScript, original: Original, *args: Any, **options: Any) -> Any:
        world = script.state(_World)
        function = functools.partial(replacement, world, original) if world.loop else original
        return function(*args, **options)

    TORCH.patch(owner, name, choose)


def _patch_tensorboard(module: ModuleType) -> None:
    def add_event(script: AdaptedScript, original: Original, *args: Any, **options: Any) -> None:
        if not script.state(_World).loop or script.me.is_first:
            original(*args, **options)

    TORCH.patch(module.FileWriter, "add_event", add_event)


# -- the process group ----------------------------------------------------------------------------


class _Finished:
    """The handle of a collective with `async_op=True`."""

    def wait(self, timeout: object = None) -> bool:
        return True

    def is_completed(self) -> bool:
        return True


def _arguments(original: Original, args: Any, options: Any) -> dict[str, Any]:
    bound = inspect.signature(original).bind(*args, **options)
    bound.apply_defaults()
    return bound.arguments


def _initialize(world: _World, original: Original, *args: Any, **options: Any) -> None:
    TORCH.require_supported()
    given = _arguments(original, args, options)
    if given["world_size"] not in (-1, world.loop.num_ranks) or given["rank"] > 0:
        refuse("world", f"rank={given['rank']}, world_size={given['world_size']}")
    world.loop.me.warn(RANK_ZERO_WARNING)
    world.backend = str(given["backend"] or "gloo")


def _destroy(world: _World, *_: object, **__: object) -> None:
    world.backend = ""


def _is_initialized(world: _World, _: Original) -> bool:
    """Hide the group from torch and torchmetrics, which would run collectives of their own."""
    frame = inspect.currentframe()
    while frame is not None and str(frame.f_globals.get("__name__")).startswith("coterie."):
        frame = frame.f_back
    caller = str(frame and frame.f_globals.get("__name__")).partition(".")[0]
    if caller == "torchmetrics" and world.loop.metrics.has_just_trained:
        world.loop.me.warn(TORCHMETRICS_WARNING)
    return bool(world.backend) and caller not in ("torch", "torchmetrics")


def _new_group(world: _World, original: Original, *args: Any, **options: Any) -> None:
    ranks = _arguments(original, args, options)["ranks"]
    if ranks is not None and len(ranks) != world.loop.num_ranks:
        refuse("collective", "new_group")


def _reduce(world: _World, original: Original, *args: Any, **options: Any) -> _Finished:
    given = _arguments(original, args, options)
    tensor = given["tensor"]
    names = ("sum", "avg", "min", "max")
    operation = next((n for n in names if given["op"] == getattr(dist.ReduceOp, n.upper())), None)
    gradients = (p.grad for model in world.loop.models for p in model.parameters())
    is_gradient = any(g.data_ptr() == tensor.data_ptr() for g in gradients if _is_dense(g))
    if operation is None or given.get("dst") or is_gradient or tensor.numel() > MAX_METRIC_VALUES:
        refuse("collective", original.__name__)
    _fill(tensor, world.loop.metrics.reduce(tensor.flatten().tolist(), operation))
    return _Finished()


def _is_dense(gradient: Tensor | None) -> TypeGuard[Tensor]:
    return gradient is not None and not gradient.is_sparse


def _broadcast(world: _World, original: Original, *args: Any, **options: Any) -> _Finished:
    """Use the first agent's plain values. Every agent has computed the others as rank 0."""
    given = _arguments(original, args, options)
    metrics = world.loop.metrics
    if given["src"] or given.get("group_src"):
        refuse("collective", original.__name__)
    if (tensor := given.get("tensor")) is None:
        objects = given["object_list"]
        with suppress(TypeError, ValueError):
            if len(text := json.dumps(objects)) < MAX_METRIC_VALUES and json.loads(text) == objects:
                objects[:] = metrics.agree(objects)
    elif tensor.numel() <= MAX_METRIC_VALUES and not tensor.requires_grad:
        _fill(tensor, metrics.agree(tensor.flatten().tolist()))
    return _Finished()


def _fill(tensor: Tensor, values: Sequence[float]) -> None:
    values = values if tensor.is_floating_point() else [round(value) for value in values]
    tensor.data.copy_(torch.tensor(values, dtype=tensor.dtype).view(tensor.shape))


# -- models, optimizers and loaders ---------------------------------------------------------------


class LocalModel(DistributedDataParallel):
    """A DistributedDataParallel that only calls its module, since Coterie combines gradients."""

    require_backward_grad_sync = True
    __getstate__ = nn.Module.__getstate__
    __setstate__ = nn.Module.__setstate__
    train = nn.Module.train

    def forward(self, *inputs: Any, **options: Any) -> Any:
        if self.device_ids:
            inputs, options = to_device((inputs, options), self.device)
        return self.module(*inputs, **options)

    def join(self, *_: object, **__: object) -> AbstractContextManager[None]:
        return nullcontext()

    def register_comm_hook(self, state: object, hook: object) -> None:
        refuse("hook", "register_comm_hook")


def _wrap_model(
    world: _World,
    _: Original,
    ddp: Any,
    module: nn.Module,
    device_ids: Sequence[object] | None = None,
    *_a: Any,
    **_o: Any,
) -> None:
    kind = type(ddp)
    is_plain = kind is DistributedDataParallel
    ddp.__class__ = LocalModel if is_plain else type(kind.__name__, (kind, LocalModel), {})
    nn.Module.__init__(ddp)
    ddp.module, ddp.device = module, next(module.parameters()).device
    ddp.device_ids = [ddp.device.index] if device_ids and ddp.device.type != "cpu" else None
    world.loop.models.append(module)
    world.loop.numbering.install()


def _create_optimizer(world: _World, original: Original, *args: Any, **options: Any) -> None:
    original(*args, **options)
    world.loop.optimizers.note(args[0])


def _load_weights(world: _World, original: Original, *args: Any, **options: Any) -> Any:
    world.loop.has_loaded_weights = True
    return original(*args, **options)


def _set_epoch(world: _World, original: Original, *args: Any, **options: Any) -> None:
    world.loop.sets_epoch = True
    original(*args, **options)


def _iterate(world: _World, original: Original, loader: DataLoader[Any]) -> Any:
    if (whole := global_loader(loader)) is not None:
        return world.loop.iterate(whole)
    if hasattr(getattr(loader.batch_sampler, "sampler", loader.batch_sampler), "num_replicas"):
        refuse("batch-sampler", type(loader.batch_sampler).__name__)
    world.loop.metrics.note_plain_loader()
    return original(loader)
