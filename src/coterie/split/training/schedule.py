"""The hyperparameters of a split model's optimizer, which the coordinator sends with each step."""

from __future__ import annotations

import copy
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from coterie.config.job import Job
from coterie.errors import CheckpointError, UserCodeError, quoted
from coterie.split.training.task import optimizer_factory
from coterie.tasks.building.references import instantiate
from coterie.training.optimizer_settings import SETTINGS_KEY, describe_settings, keeping_changes
from coterie.training.optimizer_state import check_optimizer_kind, step_after_epoch
from coterie.training.shard_optimizer import hyperparameters, set_hyperparameters, whole_optimizer
from coterie.types import Layout


class HyperparameterSchedule:
    """Runs a job's scheduler on an optimizer whose parameters are all placeholders."""

    def __init__(self, job: Job, layout: Layout) -> None:
        self.optimizer = whole_optimizer(optimizer_factory(job), layout, {})
        self._every = job.scheduler.every if job.scheduler else None
        self._scheduler: Any = job.scheduler and instantiate(
            job.scheduler, job.root, self.optimizer
        )
        self._data_epoch = 0
        self._first_settings = describe_settings(self.optimizer, self._scheduler, self._every or "")
        self.optimizer.step()  # It has no effect, but a scheduler warns if it was never called.

    def end_step(self) -> None:
        """Step a per-step scheduler."""
        if self._every == "step":
            with _scheduler_errors():
                self._scheduler.step()

    def begin_epoch(self, data_epoch: int, last_loss: float | None = None) -> None:
        """Step a per-epoch scheduler once for each epoch that has ended."""
        while self._data_epoch < data_epoch:
            self._data_epoch += 1
            if self._every == "epoch":
                with _scheduler_errors():
                    step_after_epoch(self._scheduler, last_loss)

    def state(self) -> dict[str, Any]:
        """Return a copy of the state, for `ShardedState.trainer`."""
        first, *others = hyperparameters(self.optimizer)
        return {
            "optimizer_kind": type(self.optimizer).__name__,
            "param_group": first,
            "other_param_groups": others,
            "scheduler": copy.deepcopy(self._scheduler.state_dict()) if self._scheduler else None,
            "data_epoch": self._data_epoch,
            SETTINGS_KEY: self._first_settings,
        }

    def resume(self, state: Mapping[str, Any], num_steps: int) -> None:
        """Load the state of a checkpoint, and keep the hyperparameters that have changed since."""
        position = num_steps if self._every == "step" else state["data_epoch"]
        state = dict(state)
        settings = self._first_settings, state
        with keeping_changes(self.optimizer, self._scheduler, *settings, lambda: position):
            self.restore(state)

    def restore(self, state: Mapping[str, Any]) -> None:
        """Load a state, or raise CheckpointError if it belongs to another optimizer."""
        check_optimizer_kind(self.optimizer, state)
        groups = [state["param_group"], *state["other_param_groups"]]
        if len(groups) != len(self.optimizer.param_groups):
            raise CheckpointError(
                "The checkpoint's optimizer has other parameter groups than the job's. Resume with "
                "the optimizer that the run was started with."
            )
        set_hyperparameters(self.optimizer, groups)
        if self._scheduler and state["scheduler"] is not None:
            self._scheduler.load_state_dict(state["scheduler"])
        self._data_epoch = state["data_epoch"]


@contextmanager
def _scheduler_errors() -> Iterator[None]:
    try:
        yield
    except Exception as error:
        raise UserCodeError(
            f"The scheduler failed with {quoted(error).rstrip('.')}. Check its arguments."
        ) from error
