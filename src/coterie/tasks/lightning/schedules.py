"""Steps the learning-rate schedulers of a Lightning module at their configured intervals."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, fields, replace
from typing import Any

from torch.optim.lr_scheduler import ReduceLROnPlateau

from coterie.errors import JobError
from coterie.migrations.checkpoints import migrate_lightning_schedules


@dataclass(frozen=True)
class ScheduleConfig:
    """One scheduler, with its interval and the logged value that it monitors, if any."""

    scheduler: Any = None
    name: str | None = None
    interval: str = "epoch"
    frequency: int = 1
    reduce_on_plateau: bool = False  # whether it is stepped with the value of `monitor`
    monitor: str | None = None
    strict: bool = True  # whether a missing value is an error

    @classmethod
    def of(cls, given: Any, monitor: str | None) -> ScheduleConfig:
        """Parse a scheduler or its config dict. `monitor` applies to a bare scheduler."""
        known = {field.name for field in fields(cls)}
        settings = dict(given) if isinstance(given, Mapping) else {"scheduler": given}
        scheduler = settings.get("scheduler")
        watches = settings.get("reduce_on_plateau", isinstance(scheduler, ReduceLROnPlateau))
        if watches and not isinstance(given, Mapping):
            settings["monitor"] = monitor
        found = cls(**{k: v for k, v in settings.items() if k in known and v is not None})
        return found._checked(watches)

    def _checked(self, watches: bool) -> ScheduleConfig:
        problem = ""
        if self.scheduler is None:
            problem = "has no key 'scheduler'. Add it to the dict."
        elif self.interval not in ("epoch", "step"):
            problem = f"has the interval {self.interval!r}. Use 'epoch' or 'step'."
        elif watches and self.monitor is None:
            problem = "uses ReduceLROnPlateau without 'monitor'. Set it to a logged name."
        elif watches and self.interval == "step":
            problem = "monitors a value at every step. Use the interval 'epoch'."
        if problem:
            raise JobError(f"A scheduler config from `configure_optimizers` {problem}")
        return replace(self, reduce_on_plateau=watches)


class ModuleSchedules:
    """All schedulers of a module, which a learner saves and loads like a single torch scheduler."""

    def __init__(self, configs: Sequence[ScheduleConfig], step: Callable[[Any, Any], None]) -> None:
        self.configs = tuple(configs)
        self._step = step  # takes a scheduler and its monitored value or None

    def inner_schedules(self) -> list[tuple[Any, Callable[[], object]]]:
        """Return each of the module's schedulers, with the function that advances it."""
        return [(each.scheduler, each.scheduler.step) for each in self.configs]

    @property
    def monitors(self) -> tuple[str, ...]:
        """The names of the logged values that the schedulers monitor."""
        return tuple(c.monitor for c in self.configs if c.reduce_on_plateau and c.monitor)

    @property
    def required(self) -> tuple[str, ...]:
        """The monitored names that the module must log."""
        return tuple(c.monitor for c in self.configs if c.strict and c.monitor in self.monitors)

    def step(self) -> None:
        """Do nothing, because the hooks call `move` at the right times."""

    def move(self, interval: str, count: int, values: Mapping[str, Any] | None = None) -> None:
        """Step the schedulers that are due after `count` steps or epochs.

        With `values`, only schedulers that monitor a value are stepped. Without, only the others
        are.
        """
        for config in self.configs:
            is_due = config.interval == interval and count % config.frequency == 0
            if not is_due or config.reduce_on_plateau == (values is None):
                continue
            value = None if values is None else values.get(config.monitor or "")
            if values is None or value is not None:
                self._step(config.scheduler, value)

    def state_dict(self) -> dict[str, Any]:
        return {"schedulers": [config.scheduler.state_dict() for config in self.configs]}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        states = migrate_lightning_schedules(state)["schedulers"]
        for config, own_state in zip(self.configs, states, strict=True):
            config.scheduler.load_state_dict(own_state)
