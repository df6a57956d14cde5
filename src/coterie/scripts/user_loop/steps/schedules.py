"""Keeps a script's learning-rate schedulers in step on all agents.

Schedulers that were not passed to `me.prepare` are found through their optimizers.
"""

from __future__ import annotations

import gc
import math
from collections.abc import Callable, Collection, Iterable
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
    "metric, or run with --exact and `--set loss_reduction=other`, so that each agent sees every "
    "training loss."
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
    """A scheduler that advances with the run's common steps, or with its epochs.

    If the script first calls it inside an epoch, it advances with every step, and otherwise with
    every epoch. When the script passes a value, such as a validation loss, the first agent's value
    is used.
    """

    def __init__(
        self,
        inner: LRScheduler,
        loop: ScriptLoop,
        agree: Agree = lambda key, value: value,
        steps_per_epoch: int = 1,
        warn: Callable[[str], None] = lambda text: None,
    ) -> None:
        self.inner = inner
        self._loop = loop
        self._warn = warn
        self._agree = agree
        self._steps_per_epoch = steps_per_epoch
        self._step_inner = partial(type(inner).step, inner)
        self._every = ""
        self._num_steps = 0
        self._num_epochs = 0
        self._takes_value = isinstance(inner, ReduceLROnPlateau)
        self._start: float | None = None  # of a position that the script states after each step

    def step(self) -> None:
        """Count a step of the learner, and advance if the schedule is per step."""
        self._num_steps += 1
        if self._every == "step":
            self._advance(self._position())

    def begin(self, data_epoch: int) -> None:
        """Start at this epoch, and make up for the script's call after the previous epoch.

        A state that was saved at the end of an epoch does not include that call yet.
        """
        if not self._every and self._num_steps > 1:
            self._every = "pass"  # else the script would have called after the first step
        if self._every == "pass" and self._num_epochs == data_epoch - 1:
            self._end_epoch(data_epoch, None)

    def step_by_script(self, value: Any = None) -> None:
        """Handle the script's call of `step`. The first call decides between steps and epochs."""
        if not self._every:
            self._every = "step" if self._loop.is_in_epoch else "pass"
            if self._every == "step":
                self._catch_up(value)
        if self._every == "pass" and self._loop.num_epochs > self._num_epochs:
            self._end_epoch(self._loop.num_epochs, value)

    def _catch_up(self, value: Any) -> None:
        if self._takes_value:
            raise JobError(
                f"The script calls {type(self.inner).__name__}.step(loss) inside an epoch, where "
                "each agent sees different batches. Call it after the loop over the loader."
            )
        if value is not None:
            start = float(value) - self._num_steps / self._steps_per_epoch
            self._start = self._agree("start", start)
            self._advance(self._position())
            return
        for _ in range(self._num_steps):
            self._advance()

    def _position(self) -> float | None:
        """Return the fractional epoch that the script would pass to `step`, if it passes one."""
        if self._start is None:
            return None
        return max(0.0, self._start + self._num_steps / self._steps_per_epoch)

    def _end_epoch(self, num_epochs: int, value: Any) -> None:
        self._takes_value |= value is not None
        if self._takes_value and not self._loop.is_over:
            own, value = value, self._agree(str(num_epochs), value)
            is_metric = isinstance(self.inner, ReduceLROnPlateau) and not self._loop.is_behind
            if (
                is_metric
                and own is not None
                and value is not None
                and not math.isclose(own, value, rel_tol=1e-4)
            ):
                self._warn(PLATEAU_WARNING)
        self._advance(value)
        self._num_epochs = num_epochs

    def _advance(self, value: Any = None) -> None:
        if value is not None:
            self._step_inner(value)
        elif not self._takes_value and not self._has_ended():
            self._step_inner()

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
        """Return the scheduler's state, and whether it advances per step or per epoch."""
        counts = {"num_steps": self._num_steps, "num_passes": self._num_epochs}
        values = {"takes_value": self._takes_value, "start": self._start}
        return {"inner": self.inner.state_dict(), "every": self._every, **counts, **values}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.inner.load_state_dict(state["inner"])
        self._every = state["every"]
        self._num_steps, self._num_epochs = state["num_steps"], state["num_passes"]
        self._takes_value = state["takes_value"]
        self._start = state["start"]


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

    def begin(self, data_epoch: int) -> None:
        for part in self.parts:
            part.begin(data_epoch)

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
