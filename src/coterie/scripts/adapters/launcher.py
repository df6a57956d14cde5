"""Finds out from what a script does whether it expects plain Python or torchrun.

A script first starts as under plain Python. When it asks for its rank, it starts again with one.
What it has done until then is safe to repeat, because every rank would have done it too. If it then
uses a framework whose batches can be shared, it starts once more without a rank.
"""

from __future__ import annotations

import functools
import inspect
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import ModuleType
from typing import Any

import torch
import torch.distributed as dist

from coterie.machine.dependencies.signatures import signature_of
from coterie.scripts.adapters.frameworks import on_framework, on_training
from coterie.scripts.adapters.patching import (
    AdaptedScript,
    Library,
    RealRanksNeeded,
    adapted_script,
)
from coterie.scripts.adapters.unsupported import refuse, script_place

RANK_VARIABLES = ("RANK", "LOCAL_RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE", "TORCHELASTIC_RUN_ID")
# These libraries look for a rank in every script, such as to decide whether to log.
CURIOUS_LIBRARIES = frozenset(
    {"coterie", "torch", "torchmetrics", "transformers", "accelerate", "datasets", "peft", "trl"}
    | {"lightning", "lightning_fabric", "lightning_utilities", "pytorch_lightning", "wandb"}
    | {"unsloth", "unsloth_zoo"}
)
FRAMEWORK_MODULES = (
    *("accelerate.accelerator", "transformers.trainer", "transformers.training_args", "trl."),
    *("lightning", "pytorch_lightning"),
)
_ENVIRON_MODULES = ("os", "collections.abc", __name__)
_Environ: Any = type(os.environ)


class _WatchedEnviron(_Environ):  # type: ignore[misc]
    def __getitem__(self, key: str) -> Any:
        try:
            return super().__getitem__(key)
        except KeyError:
            if key in RANK_VARIABLES and (script := adapted_script()) is not None:
                _on_missing_variable(script, key)
            raise


@contextmanager
def watching_for_ranks(script: AdaptedScript) -> Iterator[None]:
    """Start the script again with ranks if it asks for them within the block."""
    if script.launcher == "unknown" and not script.has_joined:
        os.environ.__class__ = _WatchedEnviron
    try:
        yield
    except KeyError as error:
        if error.args and error.args[0] in RANK_VARIABLES:
            script.relaunch("torchrun", f"The script needs the variable {error.args[0]}.")
        raise
    except RealRanksNeeded as error:
        script.use_real_ranks(str(error))
    except (Exception, SystemExit) as error:
        may_need_rank = script.has_asked_for_rank and not script.has_framework
        if may_need_rank and script.may_run_alone and getattr(error, "code", True):
            script.relaunch("torchrun", "The script has failed without a rank.")
        raise
    finally:
        os.environ.__class__ = _Environ


@functools.cache
def patch() -> None:
    """Watch the calls that tell scripts for torchrun from others."""
    library = Library("torch", (2, 0))
    for module in (dist, dist.distributed_c10d):
        library.patch(module, "init_process_group", _init_process_group)
    library.patch(torch.multiprocessing, "spawn", _spawn)
    on_framework(_on_framework)
    on_training(_on_training)


def _on_missing_variable(script: AdaptedScript, key: str) -> None:
    frame = inspect.currentframe()
    while frame is not None and (
        frame.f_globals.get("__name__") in _ENVIRON_MODULES
        or frame.f_code is dist.is_torchelastic_launched.__code__
    ):
        frame = frame.f_back
    if str(frame and frame.f_globals.get("__name__")).partition(".")[0] in CURIOUS_LIBRARIES:
        return
    script.has_asked_for_rank = True
    if not (has_imported_framework() or script.may_run_alone):  # Waiting usually saves a start.
        script.relaunch("maybe-torchrun", f"The script reads {key} at {script_place()}.")


def has_imported_framework() -> bool:
    """Return whether the script has imported Trainer, Accelerate or Lightning."""
    values = list(vars(sys.modules["__main__"]).values())
    names = [each.__name__ for each in values if issubclass(type(each), ModuleType)]
    names += [str(each.__module__) for each in values if issubclass(type(each), type)]
    return any(name.startswith(FRAMEWORK_MODULES) for name in names)


def _on_framework(_: str) -> None:
    if (script := adapted_script()) is not None:
        os.environ.__class__ = _Environ
        script.has_framework = True


def _on_training(_: str) -> None:
    if (script := adapted_script()) is not None:
        script.may_train = True


def _init_process_group(
    script: AdaptedScript, original: Callable[..., Any], *args: Any, **options: Any
) -> Any:
    world_size = signature_of(original).bind(*args, **options).arguments.get("world_size")
    script.has_asked_for_rank = True
    if world_size != 1:
        reason = f"The script creates a process group at {script_place()}."
        script.relaunch("torchrun", reason)
        raise RealRanksNeeded(reason)
    return original(*args, **options)


def _spawn(script: AdaptedScript, original: Callable[..., Any], *args: Any, **options: Any) -> Any:
    if not (script.has_framework or has_imported_framework() or script.continue_alone()):
        refuse("launcher", "spawn")
    return original(*args, **options)
