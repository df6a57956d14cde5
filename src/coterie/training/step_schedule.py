"""Lets a learner's step count and per-step schedule follow a group instead of its own steps."""

from __future__ import annotations

from copy import deepcopy

from coterie.training.learner import ModelLearner


class StepSchedule:
    """Advances a learner's schedule, and can return to the last committed step."""

    def __init__(self, learner: ModelLearner) -> None:
        self._learner = learner
        self._scheduler = learner.scheduler if learner.setup.scheduler_every == "step" else None
        self._save()

    def advance_to(self, num_steps: int) -> None:
        """Count steps until there are at least `num_steps`."""
        for _ in range(num_steps - self._learner.num_steps):
            self._learner.count_step()

    def rewind(self) -> None:
        """Return to the last committed step."""
        self._learner.progress.num_steps = self._committed_step
        if self._scheduler is not None:
            state, settings = deepcopy(self._saved)
            self._scheduler.load_state_dict(state)
            for group, saved in zip(self._learner.optimizer.param_groups, settings, strict=True):
                group.update(saved)

    def commit(self, num_steps: int) -> None:
        """Move to this step, and make it the one to which `rewind` returns."""
        self.rewind()
        self.advance_to(num_steps)
        self._save()

    def _save(self) -> None:
        self._committed_step = self._learner.num_steps
        if self._scheduler is not None:
            groups = self._learner.optimizer.param_groups
            settings = [{k: v for k, v in group.items() if k != "params"} for group in groups]
            self._saved = deepcopy((self._scheduler.state_dict(), settings))
