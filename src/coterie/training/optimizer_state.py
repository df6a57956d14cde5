"""Saves and restores the state of an optimizer and its learning-rate scheduler."""

from __future__ import annotations

import dis
import functools
import inspect
from collections.abc import Callable, Mapping
from typing import Any, Literal

from torch.optim import AdamW, Optimizer
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from coterie.errors import CheckpointError, JobError
from coterie.machine.dependencies.signatures import signature_of
from coterie.tasks.hooks import Progress

COUNTS = ("num_steps", "data_epoch", "num_epoch_steps")


def optimizer_state(
    optimizer: Optimizer, scheduler: LRScheduler | None, progress: Progress
) -> dict[str, Any]:
    """Return the state of the optimizer and the scheduler as plain values and tensors."""
    return {
        "optimizer_kind": type(optimizer).__name__,
        "optimizer": optimizer.state_dict(),
        "scheduler": scheduler.state_dict() if scheduler else None,
        **{name: getattr(progress, name) for name in COUNTS},
    }


def load_optimizer_state(
    state: Mapping[str, Any],
    optimizer: Optimizer,
    scheduler: LRScheduler | None,
    progress: Progress,
) -> None:
    """Load the result of `optimizer_state`, or raise CheckpointError if it does not fit."""
    try:
        optimizer.load_state_dict(_keeping_fusion(optimizer, state["optimizer"]))
    except (ValueError, KeyError) as error:
        raise CheckpointError(
            f"The saved state of {type(optimizer).__name__} belongs to other parameters "
            f"({error}). Resume with the optimizer that the run was started with."
        ) from error
    if scheduler and state["scheduler"] is not None:
        scheduler.load_state_dict(state["scheduler"])
    for name in COUNTS:
        setattr(progress, name, state[name])


def _keeping_fusion(optimizer: Optimizer, saved: dict[str, Any]) -> dict[str, Any]:
    """Keep AdamW fused, although PyTorch would take its implementation from the saved state."""
    if type(optimizer) is not AdamW or not optimizer.defaults["fused"]:
        return saved
    groups = [{**group, "fused": True, "foreach": None} for group in saved["param_groups"]]
    return {**saved, "param_groups": groups}


@functools.lru_cache(maxsize=64)
def ignores_closure(kind: type[Optimizer]) -> bool:
    """Return whether an optimizer's `step` never reads an argument, so it cannot call a closure."""
    code = getattr(inspect.unwrap(kind.step), "__code__", None)
    if code is None or code.co_flags & inspect.CO_VARARGS:
        return False
    operands = (instruction.argval for instruction in dis.get_instructions(code))
    # One instruction can load two variables.
    names = [name for each in operands for name in (each if isinstance(each, tuple) else [each])]
    return code.co_argcount < 2 or code.co_varnames[1] not in names


def step_with_closure(optimizer: Optimizer, closure: Callable[[], float]) -> None:
    """Call `optimizer.step(closure)`, where `closure` runs the forward and backward pass.

    If the optimizer is known to ignore closures, the closure is called before the step. Raises
    JobError if the step ends without the closure having run.
    """
    losses: list[float] = []

    def compute() -> float:
        losses.append(closure())
        return losses[-1]

    kind: type = type(optimizer)
    if ignores_closure(kind) and not needs_closure(optimizer):
        compute()
        optimizer.step()
    else:
        optimizer.step(compute)
    if not losses:
        raise JobError(
            f"{kind.__name__}.step did not call its closure, so no gradient was computed. Call "
            "the closure at the start of `step`, as PyTorch's optimizers do."
        )


def needs_closure(optimizer: Optimizer) -> bool:
    """Return whether an optimizer evaluates the loss several times per step, as LBFGS does."""
    closure = signature_of(optimizer.step).parameters.get("closure")
    return closure is not None and closure.default is inspect.Parameter.empty


def check_optimizer_kind(optimizer: Optimizer, state: Mapping[str, Any]) -> None:
    """Raise CheckpointError if the state belongs to another kind of optimizer.

    torch would load it, and then fail or compute wrong values at the next step.
    """
    own_kind = type(optimizer).__name__
    saved_kind = state["optimizer_kind"]
    if own_kind != saved_kind:
        raise CheckpointError(
            f"The checkpoint was written with the optimizer {saved_kind}, but the job uses "
            f"{own_kind}. Resume with the optimizer that the run was started with."
        )


def followed_by(scheduler: object) -> Literal["nothing", "loss", "scores"]:
    """Return what a scheduler needs to know at the end of an epoch.

    >>> followed_by(None)
    'nothing'
    """
    if getattr(scheduler, "monitors", ()):
        return "scores"
    return "loss" if isinstance(scheduler, ReduceLROnPlateau) else "nothing"


def step_after_epoch(scheduler: LRScheduler, loss: float | None) -> None:
    """Step a scheduler after an epoch. `loss` is the epoch's mean loss, if it is known."""
    if not isinstance(scheduler, ReduceLROnPlateau):
        scheduler.step()
    elif loss is not None:
        scheduler.step(loss)


def learning_rate_of(optimizer: Optimizer) -> float | None:
    """Return the learning rate of the first parameter group, or None if it has none."""
    rate = optimizer.param_groups[0].get("lr") if optimizer.param_groups else None
    return None if rate is None else float(rate)
