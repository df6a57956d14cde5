"""Redirects the optimizers of a DDP script, which keeps using the objects that it created."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Sequence
from typing import Any

from torch import nn
from torch.optim import Optimizer

from coterie.errors import JobError
from coterie.machine.dependencies.torch_internals import NeedsUnscaledGradients
from coterie.scripts.user_loop.steps.schedules import find_schedulers

REPLACED_ERROR = (
    "The script replaces its optimizer with one that has another class, other parameters or a new "
    "scheduler. Keep one optimizer, or train each stage in a run of its own."
)


class ScriptOptimizers:
    """The optimizers that a script has created. `before_step` is called before each step."""

    def __init__(self, before_step: Callable[[], None]) -> None:
        self._before_step = before_step
        self._created: list[weakref.ref[Optimizer]] = []
        self._pairs: list[tuple[Optimizer, Optimizer]] = []  # each twin and its prepared wrapper
        self._resets: dict[Optimizer, dict[str, Any]] = {}

    def note(self, optimizer: Optimizer) -> None:
        """Record a new optimizer."""
        self._created.append(weakref.ref(optimizer))

    def newest(self, models: Sequence[nn.Module]) -> list[Optimizer]:
        """Return the latest optimizer of each of the models' parameters."""
        free = {id(p) for model in models for p in model.parameters()}
        found = list[Optimizer]()
        for reference in reversed(self._created):
            if (optimizer := reference()) is not None and free & {*_parameter_ids(optimizer)}:
                free -= {*_parameter_ids(optimizer)}
                found.insert(0, optimizer)
        return found

    def redirect(self, optimizer: Optimizer, twin: Optimizer, prepared: Optimizer) -> None:
        """Send the script's calls of an optimizer to the prepared wrapper of its twin."""
        self._created = []
        if (twin, prepared) not in self._pairs:
            self._pairs.append((twin, prepared))

        def step(*args: Any, **options: Any) -> Any:
            self._before_step()
            return prepared.step(*args, **options)

        methods = {"step": step, "zero_grad": prepared.zero_grad}

        # Schedulers store their own `step` in the instance, which would hide a method.
        def get(own: Optimizer, name: str) -> Any:
            if name in vars(NeedsUnscaledGradients) and not name.startswith("__"):
                return getattr(prepared, name)
            return methods.get(name) or object.__getattribute__(own, name)

        optimizer.__dict__ = twin.__dict__
        members = {"__getattribute__": get, "found_inf": NeedsUnscaledGradients.found_inf}
        optimizer.__class__ = type(type(twin).__name__, (type(twin),), members)

    def adopt_replacements(self, models: Sequence[nn.Module]) -> None:
        """Treat an optimizer that the script has created again as a reset of the prepared one."""
        self._resets = {}
        for optimizer in self.newest(models):
            pairs = [pair for pair in self._pairs if _are_alike(pair[0], optimizer)]
            if not pairs or "initial_lr" in optimizer.param_groups[0]:  # set by a scheduler
                raise JobError(REPLACED_ERROR)
            self._resets[pairs[0][0]] = optimizer.state_dict()
            self.redirect(optimizer, *pairs[0])

    def apply_resets(self) -> None:
        """Reset the replaced optimizers. A script that returns within an epoch must not."""
        while self._resets:
            twin, state = self._resets.popitem()
            twin.load_state_dict(state)


def twin_of(optimizer: Optimizer) -> Optimizer:
    """Return an optimizer that shares all state with this one, and keeps the original methods."""
    twin = object.__new__(type(optimizer))
    twin.__dict__ = optimizer.__dict__
    for scheduler in find_schedulers([optimizer]):
        scheduler.optimizer = twin
    return twin


def _are_alike(one: Optimizer, other: Optimizer) -> bool:
    return type(one) is type(other) and _parameter_ids(one) == _parameter_ids(other)


def _parameter_ids(optimizer: Optimizer) -> list[int]:
    return [id(p) for group in optimizer.param_groups for p in group["params"]]
