"""Lets a learner's step count and schedule follow a group instead of its own steps."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from copy import deepcopy
from typing import Any

from coterie.training.learner import ModelLearner
from coterie.training.optimizer_state import followed_by

_Saved = tuple[dict[str, Any], list[dict[str, Any]]]  # a scheduler, and the optimizer's settings


class StepSchedule:
    """Advances a learner's schedule, and can return to the last committed step and epoch."""

    def __init__(self, learner: ModelLearner) -> None:
        self._learner = learner
        self._scheduled_keys = {"lr"}  # An optimizer may keep its own state under other keys.
        self._committed_step = learner.num_steps
        self._at_step = self._save("step")
        self._committed_epoch = learner.data_epoch
        self._at_epoch = {learner.data_epoch: self._save("epoch")}

    def advance_to(self, num_steps: int) -> None:
        """Count steps until there are at least `num_steps`."""
        with self._observing_keys():
            for _ in range(num_steps - self._learner.num_steps):
                self._learner.count_step()

    def enter_epoch(self, data_epoch: int, loss: float | None, scores: Mapping[str, float]) -> None:
        """Move to an epoch. It may be an earlier one, whose samples a lost agent has returned."""
        learner = self._learner
        self._return_to_epoch(data_epoch)
        while learner.data_epoch < data_epoch:
            with self._observing_keys():
                learner.end_epoch(learner.data_epoch + 1, loss, scores)
            self._at_epoch[learner.data_epoch] = self._save("epoch")
            if followed_by(learner.scheduler) != "nothing":  # Only a committed epoch has a loss.
                self._committed_epoch = learner.data_epoch

    def rewind(self) -> None:
        """Return to the last committed step and epoch."""
        self._learner.progress.num_steps = self._committed_step
        self._load(self._at_step)
        self._return_to_epoch(self._committed_epoch)

    @contextmanager
    def rewound(self) -> Iterator[None]:
        """Return to the last committed step and epoch temporarily."""
        num_steps, data_epoch = self._learner.num_steps, self._learner.data_epoch
        self.rewind()
        try:
            yield
        finally:
            self._return_to_epoch(data_epoch)
            self.advance_to(num_steps)

    def commit(self, num_steps: int, data_epoch: int) -> None:
        """Make `rewind` return to this step, and to the first epoch that is not complete."""
        self._committed_epoch = max(self._committed_epoch, data_epoch)
        self.rewind()
        self.advance_to(num_steps)
        self._committed_step = self._learner.num_steps
        self._at_step = self._save("step")
        self._at_epoch = {k: v for k, v in self._at_epoch.items() if k >= self._learner.data_epoch}

    def _return_to_epoch(self, data_epoch: int) -> None:
        """Move to the nearest epoch that this learner has entered before."""
        nearest = min(max(data_epoch, min(self._at_epoch)), max(self._at_epoch))
        if nearest != self._learner.data_epoch:
            self._learner.progress.data_epoch = nearest
            self._load(self._at_epoch[nearest])

    @contextmanager
    def _observing_keys(self) -> Iterator[None]:
        before = self._settings()
        yield
        for old, new in zip(before, self._settings(), strict=True):
            self._scheduled_keys.update(key for key in new if new[key] is not old.get(key))

    def _settings(self) -> list[dict[str, Any]]:
        groups = self._learner.optimizer.param_groups if self._learner.scheduler else []
        return [{k: v for k, v in group.items() if k != "params"} for group in groups]

    def _save(self, every: str) -> _Saved | None:
        scheduler = self._learner.scheduler
        if scheduler is None or self._learner.setup.scheduler_every != every:
            return None
        return deepcopy((scheduler.state_dict(), self._settings()))

    def _load(self, saved: _Saved | None) -> None:
        if saved is None or self._learner.scheduler is None:
            return
        state, settings = deepcopy(saved)
        self._learner.scheduler.load_state_dict(state)
        for group, values in zip(self._learner.optimizer.param_groups, settings, strict=True):
            group.update({key: values[key] for key in self._scheduled_keys & values.keys()})
