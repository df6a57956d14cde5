"""Refuses scripts that agents cannot share, before they train."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from functools import partial
from pathlib import Path
from types import FrameType, ModuleType
from typing import Any, NoReturn

from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook

from coterie.config.support import unsupported
from coterie.errors import JobError
from coterie.scripts.adapters.patching import AdaptedScript, Library, adapted_script
from coterie.scripts.adapters.refusals import real_ranks_needed
from coterie.scripts.adapters.script_sources import calls_join

# The entry points of each module that would shard a model or start processes, and their row in the
# table of restrictions.
ENTRY_POINTS = {
    "torch.distributed.fsdp": ("sharding", "FullyShardedDataParallel", "fully_shard"),
    "torch.distributed.optim": ("sharding", "ZeroRedundancyOptimizer"),
    "torch.distributed.device_mesh": ("sharding", "init_device_mesh"),
    "deepspeed": ("sharding", "initialize", "init_distributed"),
    "lightning.fabric": ("fabric", "Fabric"),
    "lightning_fabric": ("fabric", "Fabric"),
    "horovod.torch": ("launcher", "init"),
}
NOT_JOINED_ERROR = (
    "The script calls {optimizer}.step() at {place} without having joined the run, so each agent "
    "would train alone. Add `me = coterie.join()` and `model, optimizer, loader = "
    "me.prepare(model, optimizer, loader)`, or train with transformers' Trainer, Accelerate, "
    "Lightning's Trainer or DistributedDataParallel."
)
_LIBRARIES = (
    *("coterie", "torch", "lightning", "pytorch_lightning", "keras", "contextlib", "runpy", "tqdm"),
)
_LIBRARIES_OF_ENVIRON = ("os", "collections")


def script_frames() -> Iterator[FrameType]:
    """Yield the frames of the user's code on this thread's stack, from the innermost outwards."""
    frame = inspect.currentframe()
    while frame is not None and frame.f_globals.get("__name__") != "runpy":
        if _package(frame.f_globals) not in (*_LIBRARIES, *_LIBRARIES_OF_ENVIRON):
            yield frame
        frame = frame.f_back


def is_called_by_script() -> bool:
    """Return whether the user's code has called Coterie directly, rather than through a library."""
    frame = inspect.currentframe()
    while frame is not None and _package(frame.f_globals) == "coterie":
        frame = frame.f_back
    return frame is not None and frame is next(script_frames(), None)


def _package(scope: dict[str, Any]) -> str:
    return str(scope.get("__name__")).partition(".")[0]


def script_place() -> str:
    """Return the file and line that the user's code has reached."""
    places = (f"{Path(each.f_code.co_filename).name}:{each.f_lineno}" for each in script_frames())
    return next(places, "an unknown line")


def refuse(row: str, name: str, /, *_: object, **__: object) -> NoReturn:
    """Raise JobError for something that the script uses at its current line."""
    detail = f"`{name}` at {script_place()}"
    if row == "launcher":  # Real ranks do not help such a script.
        raise JobError(unsupported("script/launcher", detail))
    raise real_ranks_needed(f"shared/{row}", detail)


def patch(module: ModuleType) -> None:
    """Make the entry points of a module in `ENTRY_POINTS` raise JobError."""
    row, *names = ENTRY_POINTS[module.__name__]
    library = Library(module.__name__, (0, 0))
    for name in names:
        found: Callable[..., Any] | None = getattr(module, name, None)
        owner, attribute = (found, "__init__") if isinstance(found, type) else (module, name)
        library.patch(owner, attribute, partial(refuse, row, f"{module.__name__}.{name}"))


def refusing_unshared_steps(script: AdaptedScript) -> AbstractContextManager[object]:
    """Return a context in which an optimizer step raises JobError until the script is shared."""
    earlier_modules = set(sys.modules)

    def check(optimizer: Optimizer, *_: object) -> None:
        if adapted_script() is not script or script.me.things is not None:
            return
        # An installed package may train alone before it joins, and is known only once imported.
        imported = (sys.modules.get(name) for name in set(sys.modules) - earlier_modules)
        scopes = [vars(module) for module in imported if type(module) is ModuleType]
        scopes += [frame.f_globals for frame in script_frames()]
        files = (s.get("__file__") for s in scopes if _package(s) not in _LIBRARIES)
        script.has_joined = any(calls_join(Path(file)) for file in files if isinstance(file, str))
        if not (script.has_joined or script.continue_alone()):
            if script.has_asked_for_rank:
                script.relaunch("torchrun", "The script trains alone because it has found no rank.")
            if script.context.job.agents.in_pool and script.may_run_unshared:
                script.relaunch("torchrun", "The script trains by itself.", is_alone=True)
            name = type(optimizer).__name__
            raise JobError(NOT_JOINED_ERROR.format(optimizer=name, place=script_place()))

    return register_optimizer_step_pre_hook(check)
