"""Keeps a script's learning-rate schedulers in step on all agents.

Schedulers that were not passed to `me.prepare` are found through their optimizers.
"""

from __future__ import annotations

import gc
import math
import warnings
from collections.abc import Callable, Collection, Iterable
from contextlib import nullcontext
from functools import partial
from typing import Any

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from coterie.errors import JobError
from coterie.migrations.checkpoints import migrate_script_schedules
from coterie.scripts.user_loop.loop import ScriptLoop

Agree = Callable[[str, Any], Any]  # the first agent's value under a key, given one's own
PLATEAU_WARNING = (
    "ReduceLROnPlateau receives a different value on each agent, so all agents use the first "
    "agent's value, and the schedule may differ from that of one machine. Pass a validation "
    "metric, or remove the declared reduction, so that each agent sees every training loss."
)


def find_schedulers(
    optimizers: Iterable[Optimizer], known: Collection[LRScheduler] = ()
) -> list[LRScheduler]:
    """Return the schedulers of these optimizers in order of creation.

    Known schedulers and those nested in another scheduler are left out.

    >>> from torch import nn, optim
    >>> sgd = optim.SGD(nn.Linear(1, 1).parameters())
    >>> scheduler = ReduceLROnPlateau(sgd)
    >>> find_schedulers([sgd]) == [scheduler]
    True
    """
    gc.collect()  # drops those that the script has replaced, and sorts all others by age
    own_ids = set(map(id, optimizers))
    known_ids = set(map(id, known))
    found = [
        each
        for each in gc.get_objects()
        if issubclass(type(each), LRScheduler) and id(getattr(each, "optimizer", None)) in own_ids
    ]
    part_ids = {id(part) for each in found for part in _parts_of(each)}
    return [each for each in found if id(each) not in part_ids | known_ids]


def _parts_of(scheduler: LRScheduler) -> Iterable[object]:
    """Yield a scheduler's attribute values, which include any schedulers nested in it."""
    for value in vars(scheduler).values():
        yield from value if isinstance(value, list | tuple) else (value,)


def has_schedule_ended(scheduler: LRScheduler) -> bool:
    """Return whether a scheduler has reached its `total_steps`, which a run may exceed."""
    return bool(scheduler.last_epoch + 1 >= getattr(scheduler, "total_steps", math.inf))


class SharedScheduler:
    """A scheduler that advances whenever the script calls it, except in steps that do not count.

    A script that returns to a run, or repeats a step, makes calls that its scheduler's state
    already includes. When the script passes a validation loss, the first agent's value is used.
    """

    def __init__(
        self,
        inner: LRScheduler,
        loop: ScriptLoop,
        agree: Agree = lambda key, value: value,
        is_replaying: Callable[[], bool] = lambda: False,
        warn: Callable[[str], None] = lambda text: None,
    ) -> None:
        self.inner = inner
        self._loop = loop
        self._warn = warn
        self._agree = agree
        self._is_replaying = is_replaying
        self._step_unchecked = partial(type(inner).step, inner)
        self._is_restored = False  # until the script's next call
        self._num_calls = 0
        self._takes_value = isinstance(inner, ReduceLROnPlateau)  # between epochs
        self._is_ahead = False  # whether a stored state includes the call that follows its step

    def step(self) -> None:
        """Note a step of the learner."""
        self._is_ahead = False

    def step_by_script(self, value: Any = None) -> None:
        """Handle the script's call of `step`."""
        loop = self._loop
        is_accumulating = loop.accumulate > 1 and loop.is_in_step and loop.has_run_backward
        if self._is_replaying() or loop.is_idle or is_accumulating:
            return
        if self._is_ahead and loop.is_in_epoch:
            self._is_ahead = False
            return
        self._num_calls += 1
        self._takes_value |= value is not None and not loop.is_in_epoch
        if self._takes_value and not loop.is_over:
            value = self._first_value(value)
        if value is not None:
            self._step_inner(value)
        elif not self._takes_value and not self._has_ended():
            self._step_inner()

    def _step_inner(self, *args: Any) -> None:
        with warnings.catch_warnings() if self._is_restored else nullcontext():
            if self._is_restored:  # The optimizer has stepped, although not in this process.
                warnings.filterwarnings("ignore", r"Detected call of `lr_scheduler.step\(\)`")
            self._is_restored = False
            self._step_unchecked(*args)

    def _first_value(self, own: Any) -> Any:
        if self._loop.is_in_epoch and not self._loop.mirrors:
            raise JobError(
                f"The script calls {type(self.inner).__name__}.step(loss) inside an epoch, where "
                "each agent sees different batches. Call it after the loop over the loader."
            )
        value = self._agree(f"call {self._num_calls}", own)
        is_comparable = isinstance(self.inner, ReduceLROnPlateau) and None not in (own, value)
        if is_comparable and not (self._loop.mirrors or math.isclose(own, value, rel_tol=1e-4)):
            self._warn(PLATEAU_WARNING)
        return value

    def _has_ended(self) -> bool:
        """Return whether to hold the last rate, because this agent may take further steps."""
        if self._loop.round_plan is None or self._loop.accumulate > 1:
            return has_schedule_ended(self.inner)
        return bool(self.inner.last_epoch >= getattr(self.inner, "total_steps", math.inf))

    def take_over(self) -> None:
        """Redirect the `step` method of an unprepared scheduler to this object."""
        kind = type(self.inner)
        step_by_script = self.step_by_script

        def step(_: LRScheduler, *args: Any, **kwargs: Any) -> None:
            step_by_script(*args[:1], *list(kwargs.values())[:1])

        self.inner.__class__ = type(kind.__name__, (kind,), {"step": step})

    def state_dict(self) -> dict[str, Any]:
        """Return the scheduler's state, and how the script has called it."""
        return {
            "inner": self.inner.state_dict(),
            "num_calls": self._num_calls,
            "takes_value": self._takes_value,
            "is_ahead": self._is_ahead,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.inner.load_state_dict(state["inner"])
        self._num_calls = state["num_calls"]
        self._takes_value = state["takes_value"]
        self._is_ahead = state["is_ahead"]
        self._is_restored = True


class SchedulerProxy:
    """The object that the script holds in place of its scheduler."""

    def __init__(self, shared_scheduler: SharedScheduler) -> None:
        self._shared_scheduler = shared_scheduler

    def step(self, value: Any = None) -> None:
        self._shared_scheduler.step_by_script(value)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._shared_scheduler.inner, name)


class SharedSchedules:
    """Presents all schedulers of a script to the learner as one scheduler."""

    def __init__(self) -> None:
        self.parts: list[SharedScheduler] = []

    def step(self) -> None:
        for part in self.parts:
            part.step()

    def inner_schedules(self) -> list[tuple[LRScheduler, Callable[[], object]]]:
        """Return each of the script's schedulers, with the function that advances it."""
        return [(part.inner, part._step_inner) for part in self.parts]

    def state_dict(self) -> dict[str, Any]:
        """Return the first scheduler's state, with the other states under "others"."""
        first, *others = [part.state_dict() for part in self.parts]
        return {**first, "others": others}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        state = migrate_script_schedules(state)
        for part, values in zip(self.parts, (state, *state["others"]), strict=False):
            part.load_state_dict(values)
