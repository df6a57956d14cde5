"""Reads the optimizer and schedulers from a Lightning module's `configure_optimizers`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, Literal

from torch import nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from coterie.errors import JobError
from coterie.tasks.lightning.module_hooks import call_hook, overrides
from coterie.tasks.lightning.schedules import ModuleSchedules, ScheduleConfig
from coterie.tasks.lightning.trainer_view import state_of


def configured(parameters: list[nn.Parameter]) -> Optimizer:
    """Create the optimizer that a Lightning module configures.

    Pass this function as the `optimizer` of a `Lightning` task. If the module also configures a
    scheduler, pass `scheduled` as the `scheduler`, or the first step raises JobError.

    Args:
        parameters: The parameters of a model that a `Lightning` task has built.

    Returns:
        The optimizer from `configure_optimizers`.

    Raises:
        JobError: If the parameters belong to another model, or the module does not configure
            exactly one optimizer.
    """
    owner = getattr(parameters[0], "_lightning", lambda: None)() if parameters else None
    if owner is None:
        raise JobError(
            "The optimizer `configured` works only with a Lightning task. Use coterie.Lightning, "
            "or choose another optimizer."
        )
    state = state_of(owner)
    with state.running("configure_optimizers"):
        optimizer, configs = split_configuration(owner.configure_optimizers())
    _check_schedulers(owner, optimizer, configs)
    if configs:
        state.schedules = ModuleSchedules(configs, partial(_step_scheduler, owner))
        hook = optimizer.register_step_pre_hook(_reject_unused_schedule)
        optimizer._lightning = (state.schedules, hook)  # type: ignore[attr-defined]
    return optimizer


def scheduled(optimizer: Optimizer, every: Literal["epoch", "step"] = "epoch") -> LRScheduler:
    """Return the schedulers that a Lightning module configured with its optimizer.

    Args:
        optimizer: The optimizer that `configured` returned.
        every: Has no effect. Each scheduler keeps the interval from `configure_optimizers`.

    Returns:
        One object that stands for all of the module's schedulers.

    Raises:
        JobError: If the module configured no scheduler.
    """
    schedules, hook = getattr(optimizer, "_lightning", (None, None))
    if schedules is None or hook is None:
        raise JobError(
            "`scheduled` needs a scheduler from `configure_optimizers`, but this optimizer has "
            "none. Remove the scheduler, or choose another one."
        )
    hook.remove()
    found: LRScheduler = schedules
    return found


def split_configuration(configuration: Any) -> tuple[Optimizer, list[ScheduleConfig]]:
    """Split any valid result of `configure_optimizers` into the optimizer and its schedulers.

    >>> import torch
    >>> sgd = torch.optim.SGD([torch.ones(1, requires_grad=True)])
    >>> split_configuration([{"optimizer": sgd}]) == split_configuration(([sgd], []))
    True
    """
    optimizers, schedules = _split(configuration)
    if len(optimizers) != 1:
        raise JobError(
            f"`configure_optimizers` returned {len(optimizers)} optimizers, but Coterie supports "
            "exactly one. Return one, or write your own training loop."
        )
    return optimizers[0], [ScheduleConfig.of(given, monitor) for given, monitor in schedules]


def _split(configuration: Any) -> tuple[list[Optimizer], list[tuple[Any, str | None]]]:
    """Return all optimizers, and all schedulers with the names that they monitor."""
    match configuration:
        case Optimizer():
            return [configuration], []
        case [list(optimizers), schedules] if _are(optimizers, Optimizer):
            given = schedules if isinstance(schedules, list) else [schedules]
            return optimizers, [(each, None) for each in given if each is not None]
        case Mapping() if "optimizer" in configuration:
            return _split([configuration])
        case [*parts] if _are(parts, Mapping) and all("optimizer" in part for part in parts):
            pairs = [(part.get("lr_scheduler"), part.get("monitor")) for part in parts]
            return [part["optimizer"] for part in parts], [p for p in pairs if p[0] is not None]
        case [*optimizers] if _are(optimizers, Optimizer):
            return optimizers, []
    raise JobError(
        f"`configure_optimizers` returned {configuration!r:.80}. Return an optimizer, a list with "
        "one optimizer, two lists of optimizers and schedulers, or a dict with the key "
        "'optimizer'."
    )


def _are(parts: Sequence[object], kind: type) -> bool:
    return all(isinstance(part, kind) for part in parts)


def _check_schedulers(
    owner: nn.Module, optimizer: Optimizer, configs: Sequence[ScheduleConfig]
) -> None:
    for scheduler in (config.scheduler for config in configs):
        if getattr(scheduler, "optimizer", optimizer) is not optimizer:
            raise JobError(
                "A scheduler from `configure_optimizers` belongs to another optimizer. Create it "
                "for the optimizer that you return."
            )
        if not isinstance(scheduler, LRScheduler) and not overrides(owner, "lr_scheduler_step"):
            raise JobError(
                f"{type(scheduler).__name__} is not a torch scheduler. Define `lr_scheduler_step` "
                "in the module to step it."
            )


def _step_scheduler(owner: nn.Module, scheduler: Any, value: Any) -> None:
    if overrides(owner, "lr_scheduler_step"):
        call_hook(owner, "lr_scheduler_step", scheduler, value)
    elif value is None:
        scheduler.step()
    else:
        scheduler.step(value)


def _reject_unused_schedule(*_: object) -> None:
    raise JobError(
        "`configure_optimizers` returns a scheduler that the job does not use. Pass "
        "scheduler=coterie.tasks.lightning.scheduled, or return only the optimizer."
    )
