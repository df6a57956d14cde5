"""Patches Accelerate, which runs as a single process on every agent."""

from __future__ import annotations

import json
import math
import os
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any

import torch
from torch import Tensor
from torch.optim.lr_scheduler import ReduceLROnPlateau

from coterie.scripts.adapters.accelerate_loop import AccelerateLoop, iterate
from coterie.scripts.adapters.accelerate_training import (
    ACCELERATE,
    NO_BATCH_ERROR,
    AcceleratorUse,
    unwrap_optimizer,
)
from coterie.scripts.adapters.patching import AdaptedScript, RealRanksNeeded
from coterie.scripts.adapters.refusals import real_ranks_needed
from coterie.scripts.adapters.unsupported import script_place
from coterie.scripts.ranks.restore.quiet import is_called_by_script
from coterie.scripts.user_loop.steps.schedules import PLATEAU_WARNING

Original = Callable[..., Any]
STEP_FILE = "coterie_step.json"  # in a checkpoint, for a restarted script that loads a later one
PLUGINS = {"fsdp": "FSDP", "deepspeed": "DeepSpeed", "megatron_lm": "Megatron-LM"}
PARTIAL_METRIC_WARNING = (
    "The training values that the script gathers or reduces at {place} cover only one agent's "
    "samples. Divide totals by the number of gathered samples, not by the length of the dataset. "
    "Evaluation metrics cover all samples."
)
LATE_LOAD_ERROR = (
    "The script calls accelerator.load_state after it has taken a training batch, when the agents "
    "have already agreed on their weights and sample order."
)


def patch(accelerate: ModuleType) -> None:
    """Patch the `accelerate` package."""
    replacements: dict[str, Original] = {
        "__init__": _init,
        "prepare": _prepare_all,
        "prepare_model": partial(_prepare, "models"),
        "prepare_optimizer": partial(_prepare, "optimizers"),
        "prepare_data_loader": partial(_prepare, "loaders"),
        "backward": _backward,
        "clip_grad_norm_": _clip_grad_norm,
        **dict.fromkeys(("gather", "gather_for_metrics", "reduce"), _gather),
        "check_trigger": _check_trigger,
        "register_for_checkpointing": _register,
        "save_state": _save_state,
        "save_model": _save_model,
        "wait_for_everyone": _wait_for_everyone,
        "init_trackers": _init_trackers,
        "log": _log,
        "get_tracker": _get_tracker,
    }
    for name, replacement in replacements.items():
        ACCELERATE.patch(accelerate.Accelerator, name, replacement)
    for name in ("is_main_process", "is_local_main_process"):
        ACCELERATE.patch(accelerate, f"PartialState.{name}", _is_main)
        ACCELERATE.patch(accelerate.Accelerator, name, _ask_for_role)
    ACCELERATE.patch(accelerate, "PartialState.split_between_processes", _split)
    ACCELERATE.patch(accelerate, "optimizer.AcceleratedOptimizer.step", _step)
    for name in ("eval", "state_dict"):
        ACCELERATE.patch(torch.nn.Module, name, _use_weights)
    ACCELERATE.patch(ReduceLROnPlateau, "step", _step_on_plateau)
    ACCELERATE.patch(accelerate, "data_loader.DataLoaderShard.__iter__", _iterate)
    ACCELERATE.patch(accelerate, "data_loader.DataLoaderDispatcher.__iter__", _iterate)


def _ask_for_role(script: AdaptedScript, get: Original, self: Any) -> Any:
    if is_called_by_script():
        script.me.note_own_question()
    return get(self)


def _is_main(script: AdaptedScript, *_: object) -> bool:
    return script.state(AcceleratorUse).is_main


def _init(script: AdaptedScript, init: Original, self: Any, *args: Any, **options: Any) -> None:
    for key, name in PLUGINS.items():
        variable = f"ACCELERATE_USE_{key.upper()}"
        is_passed = options.get(f"{key}_plugin") or options.get(f"{key}_plugins")
        if is_passed or os.environ.get(variable, "").lower() == "true":
            raise real_ranks_needed("shared/sharding", name)
    if options.get("parallelism_config"):
        raise real_ranks_needed("shared/sharding", "`parallelism_config`")
    init(self, *args, **options)
    self.register_load_state_pre_hook(partial(_read_step, script.state(AcceleratorUse)))


def _prepare(
    kind: str, script: AdaptedScript, prepare: Original, self: Any, *args: Any, **options: Any
) -> Any:
    use = script.state(AcceleratorUse)
    prepared = prepare(self, *args, **options)
    if use.training is None and prepared not in getattr(use, kind):
        getattr(use, kind).append(prepared)
        use.accelerator = self if kind == "optimizers" else use.accelerator
    elif kind == "optimizers" and use.steps is not None:
        raise real_ranks_needed("shared/second-training")
    return prepared


def _prepare_all(script: AdaptedScript, prepare: Original, *args: Any, **options: Any) -> Any:
    prepared = prepare(*args, **options)
    if (model := script.state(AcceleratorUse).trained_model()) is not None:
        script.me.first_weights.offer(model, "accelerator.prepare")
    return prepared


def _note_common_action(script: AdaptedScript, action: str) -> None:
    if isinstance(loop := script.state(AcceleratorUse).training, AccelerateLoop):
        loop.note_common_action(action)


def _use_weights(
    script: AdaptedScript, method: Original, self: Any, *args: Any, **options: Any
) -> Any:
    """Notice a script that evaluates or saves its model without Accelerate."""
    use = script.state(AcceleratorUse)
    if use.steps is not None and (self is use.steps.loop.model or self in use.models):
        _note_common_action(script, f"calls `model.{method.__name__}`")
    return method(self, *args, **options)


def _split(script: AdaptedScript, split: Original, *args: Any, **options: Any) -> Any:
    script.note_divided_work("`split_between_processes`")
    return split(*args, **options)


def _iterate(script: AdaptedScript, plain: Original, self: Any) -> Iterator[Any]:
    script.note_divided_work("a prepared DataLoader")
    use = script.state(AcceleratorUse)
    if (epoch := iterate(script.me, use, self)) is not None:
        yield from epoch
        return
    if use.steps is not None and self.generator is None:
        use.steps.batches.num_other_draws += 1
    if isinstance(use.training, AccelerateLoop):
        use.training.has_partial_batches = False
        use.training.note_common_action("reads another loader")
    yield from plain(self)


def _backward(
    script: AdaptedScript, backward: Original, self: Any, loss: Tensor, **options: Any
) -> None:
    if (training := script.state(AcceleratorUse).training) is None:
        ACCELERATE.require_supported()  # Without one of its patches, training never begins.
        raise RealRanksNeeded(NO_BATCH_ERROR)
    training.backward(loss, partial(backward, self, **options))


def _clip_grad_norm(
    script: AdaptedScript,
    clip: Original,
    self: Any,
    parameters: Any,
    max_norm: float,
    norm_type: float = 2,
    **options: Any,
) -> Any:
    if (training := script.state(AcceleratorUse).training) is None:
        return clip(self, parameters, max_norm, norm_type, **options)
    # Only torch's function waits for the combined gradient, and Accelerate 1.16 does not call it.
    self.unscale_gradients()
    norm = torch.nn.utils.clip_grad_norm_(parameters, max_norm, norm_type, **options)
    training.own_norms.append(norm)
    return norm


def _step(script: AdaptedScript, step: Original, self: Any, closure: Any = None) -> None:
    use = script.state(AcceleratorUse)
    if use.training is None or use.steps is None:
        ACCELERATE.require_supported()
        raise RealRanksNeeded(NO_BATCH_ERROR)
    if closure is not None:
        raise real_ranks_needed("shared/optimizer", "a closure")
    if unwrap_optimizer(self) is not use.steps.loop.optimizer:
        raise real_ranks_needed("shared/optimizers")
    if self.gradient_state.sync_gradients:
        use.training.step()


def _step_on_plateau(
    script: AdaptedScript, step: Original, self: Any, metrics: Any, *args: Any, **options: Any
) -> None:
    loop = script.state(AcceleratorUse).training
    if isinstance(loop, AccelerateLoop) and loop.has_begun:
        loop.note_common_action("steps `ReduceLROnPlateau`")
        own = float(metrics)
        metrics = loop.steps.agree("plateau", own)
        if not math.isclose(own, metrics, rel_tol=1e-4):
            script.me.warn(PLATEAU_WARNING)
    step(self, metrics, *args, **options)


def _gather(script: AdaptedScript, gather: Original, *args: Any, **options: Any) -> Any:
    """Warn of partial values. An exchange in every batch would defeat local steps."""
    loop = script.state(AcceleratorUse).training
    if isinstance(loop, AccelerateLoop) and loop.has_partial_batches and not loop.is_evaluating:
        script.me.warn(PARTIAL_METRIC_WARNING.format(place=script_place()))
    return gather(*args, **options)


def _check_trigger(script: AdaptedScript, check: Original, self: Any) -> Any:
    steps = script.state(AcceleratorUse).steps
    if steps is None:
        return check(self)
    _note_common_action(script, "calls `check_trigger`")
    return any(steps.collect("trigger", check(self))) and not steps.is_behind


# -- checkpoints and trackers ---------------------------------------------------------------------


def _register(script: AdaptedScript, register: Original, self: Any, *objects: Any) -> None:
    register(self, *objects)
    script.state(AcceleratorUse).registered += objects


def _wait_for_everyone(script: AdaptedScript, wait: Original, self: Any) -> None:
    if (steps := script.state(AcceleratorUse).steps) is not None:
        _note_common_action(script, "calls `wait_for_everyone`")
        steps.wait_for_first()


def _save_state(
    script: AdaptedScript, save: Original, self: Any, *args: Any, **options: Any
) -> Any:
    if (steps := script.state(AcceleratorUse).steps) is None:
        return save(self, *args, **options)

    def write() -> str:
        folder = Path(save(self, *args, **options))
        (folder / STEP_FILE).write_text(json.dumps(steps.number), encoding="utf-8")
        return str(folder)

    _note_common_action(script, "calls `save_state`")
    iteration = self.project_configuration.iteration
    folder = steps.write_once("state", write)
    self.project_configuration.iteration = iteration + 1
    return folder and Path(folder)


def _read_step(use: AcceleratorUse, models: object, folder: str) -> None:
    if use.steps is not None and use.steps.is_open and use.steps.number == use.first_step:
        raise RealRanksNeeded(LATE_LOAD_ERROR)
    if (path := Path(folder) / STEP_FILE).exists():
        use.first_step = int(path.read_text(encoding="utf-8"))


def _save_model(script: AdaptedScript, save: Original, *args: Any, **options: Any) -> Any:
    steps = script.state(AcceleratorUse).steps
    _note_common_action(script, "calls `save_model`")
    write = partial(save, *args, **options)
    return steps.write_once("model", write) if steps else write()


def _init_trackers(script: AdaptedScript, init: Original, *args: Any, **options: Any) -> None:
    script.state(AcceleratorUse).tracker_calls.append(partial(init, *args, **options))
    _start_trackers(script)


def _log(script: AdaptedScript, log: Original, *args: Any, **options: Any) -> None:
    if _start_trackers(script):
        log(*args, **options)


def _get_tracker(script: AdaptedScript, get: Original, *args: Any, **options: Any) -> Any:
    _start_trackers(script)
    return get(*args, **options)


def _start_trackers(script: AdaptedScript) -> bool:
    """Start the trackers if this agent is or has become the first, and return whether it is."""
    use = script.state(AcceleratorUse)
    is_first = (use.steps or script.me).is_first
    while is_first and use.tracker_calls:
        use.tracker_calls.pop(0)()
    return is_first
