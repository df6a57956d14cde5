"""Lists the Lightning hooks that are called and those that are refused, with the reasons."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Any

from torch import nn

from coterie.errors import JobError
from coterie.machine.dependencies.signatures import signature_of
from coterie.tasks.lightning.trainer_view import state_of

CALLED_HOOKS = (
    "on_fit_start",
    "on_train_start",
    "on_train_epoch_start",
    "on_before_batch_transfer",
    "on_after_batch_transfer",
    "on_train_batch_start",
    "on_before_zero_grad",
    "on_before_backward",
    "on_after_backward",
    "on_before_optimizer_step",
    "on_train_batch_end",
    "on_train_epoch_end",
    "on_train_end",
    "on_fit_end",
    "on_validation_model_zero_grad",
    "on_validation_model_eval",
    "on_validation_start",
    "on_validation_epoch_start",
    "on_validation_batch_start",
    "on_validation_batch_end",
    "on_validation_epoch_end",
    "on_validation_end",
    "on_validation_model_train",
)
OTHER_STAGES = ("on_test_", "on_predict_")  # never called during training

_STEP = "Coterie steps the optimizer on the gradient of all agents"
_STATE = (
    "checkpoints hold only weights, buffers, optimizer and schedulers, so keep the state in a "
    "buffer"
)
_REPLACED = "Lightning no longer calls it"
REFUSED_HOOKS = {
    "backward": _STEP,
    "optimizer_step": f"{_STEP}, so use on_before_optimizer_step or a scheduler",
    "optimizer_zero_grad": _STEP,
    "configure_callbacks": "callbacks need Lightning's Trainer",
    "on_save_checkpoint": _STATE,
    "on_load_checkpoint": _STATE,
    "configure_sharded_model": f"{_REPLACED}, so use configure_model",
    "training_epoch_end": f"{_REPLACED}, so use on_train_epoch_end",
    "validation_epoch_end": f"{_REPLACED}, so use on_validation_epoch_end",
}


def overrides(model: nn.Module, name: str) -> bool:
    """Return whether a module overrides a method of LightningModule."""
    found = getattr(type(model), name, None)
    return found is not None and found is not getattr(_lightning_base(model), name, None)


def call_hook(model: nn.Module, name: str, *arguments: Any, **named: Any) -> Any:
    """Call a hook and return its result, or return None if the module does not override it."""
    if not overrides(model, name):
        return None
    with state_of(model).running(name):
        return getattr(model, name)(*arguments, **named)


def call_step(model: nn.Module, step: str, data: Any, batch_idx: int) -> Any:
    """Call `training_step` or `validation_step` with the arguments that it accepts."""
    function = getattr(model, step)
    with state_of(model).running(step):
        return function(data, batch_idx) if _takes_batch_idx(function) else function(data)


def check_supported(model: nn.Module) -> None:
    """Raise JobError if a module needs features that only Lightning's Trainer has."""
    kind = type(model).__name__
    for name in ("training_step", "configure_optimizers"):
        if not overrides(model, name):
            raise JobError(
                f"The Lightning module {kind} has no `{name}`. Add it, or use coterie.Supervised."
            )
    found = dict(_unsupported_parts(model))
    if found:
        reasons = "; ".join(f"{name}: {reason}" for name, reason in found.items())
        raise JobError(
            f"The Lightning module {kind} uses {', '.join(found)}, which Coterie does not support "
            f"({reasons}). Remove it, or write your own training loop with coterie.join()."
        )


def _unsupported_parts(model: nn.Module) -> list[tuple[str, str]]:
    """Return the parts of a module that would have no effect, each with the reason."""
    found = [(name, reason) for name, reason in REFUSED_HOOKS.items() if overrides(model, name)]
    known = {*CALLED_HOOKS, *REFUSED_HOOKS}
    for name in dir(_lightning_base(model)):  # includes hooks that later versions of Lightning add
        is_hook = name.startswith("on_") and not name.startswith(OTHER_STAGES)
        is_method = inspect.isfunction(getattr(_lightning_base(model), name, None))
        if is_hook and is_method and name not in known and overrides(model, name):
            found.append((name, "Coterie does not call this hook"))
    if not getattr(model, "automatic_optimization", True):
        found.append(("automatic_optimization = False", _STEP))
    training_step: Any = model.training_step
    if "dataloader_iter" in signature_of(training_step).parameters:
        found.append(("training_step(dataloader_iter)", "Coterie passes one batch at a time"))
    return found


def _lightning_base(model: nn.Module) -> type:
    """Return the module's LightningModule base class."""
    bases = [kind for kind in type(model).__mro__ if kind.__name__ == "LightningModule"]
    return bases[0] if bases else nn.Module


def _takes_batch_idx(function: Callable[..., Any]) -> bool:
    parameters = signature_of(function).parameters.values()
    return len(parameters) > 1 or any(p.kind is p.VAR_POSITIONAL for p in parameters)
