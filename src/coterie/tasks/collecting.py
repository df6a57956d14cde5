"""The interface of tasks whose model collects its own training data, as in reinforcement learning.

Agents then lease a number of steps. The indices of a lease refer to no stored samples, and serve
only to count each step once.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Protocol, runtime_checkable

from torch import nn

from coterie.config.task_specs import BUDGETS, PATIENCE
from coterie.errors import TrainingError
from coterie.tasks.base import IndexedTask, Task
from coterie.types import Batch


class Collector(Protocol):
    """Collects one learner's samples with its current model.

    It must draw only from torch's global generators, which each learner seeds and keeps separate.
    """

    def collect(self, num_samples: int) -> Iterator[Batch]:
        """Collect `num_samples` samples and yield training batches, which may include older
        samples.

        The optimizer steps on each batch before the next one is requested.
        """

    def example(self) -> Batch:
        """Return a small batch on which the loss can be checked before a run."""

    def remarks(self) -> Sequence[str]:
        """Return the warnings so far. Their wording must be stable, so that each is shown once."""

    def state(self) -> dict[str, Any]:
        """Return the tensors and plain values that are needed to resume collecting."""

    def restore(self, state: Mapping[str, Any]) -> None:
        """Resume from a saved state."""

    def restart(self) -> None:
        """Start new episodes but keep the collected data, after loading another learner's state."""


@runtime_checkable
class SharingCollector(Protocol):
    """A collector whose rollouts several agents can collect together, step by step."""

    def share(self, num_agents: int) -> None:
        """Prepare for a rollout of this many agents."""

    def act(self, max_steps: int) -> int:
        """Take one step in at most `max_steps` environments, and return in how many."""

    def end_part(self) -> None:
        """Finish the work on the steps so far, because their episodes may not continue."""

    def take_parts(self) -> list[Any]:
        """Return the steps since the last call as lists of tensors, which can be sent."""


@runtime_checkable
class CollectingTask(IndexedTask, Protocol):
    """A task that has a collector instead of a dataset."""

    def collector(self, model: nn.Module) -> Collector:
        """Create a collector for a model."""

    def confirm(self, model: nn.Module) -> dict[str, float]:
        """Evaluate the model again, on more episodes than `score` and on different ones."""


def collector_of(task: object, model: nn.Module) -> Collector | None:
    """Create the task's collector, or return None if it has none."""
    return task.collector(model) if isinstance(task, CollectingTask) else None


def score_model(task: Task, model: nn.Module, until: Mapping[str, float]) -> dict[str, float]:
    """Evaluate a model. If the result would end the run, return that of fresh episodes instead.

    The best of many short evaluations is often just lucky. Raises TrainingError if `until` names a
    metric that the evaluation does not produce.
    """
    scores = task.score(model)
    if not isinstance(task, CollectingTask):
        return scores
    goals = goals_of(until)
    check_goals(goals, scores)
    has_reached = any(scores[name] >= limit for name, limit in goals.items())
    return task.confirm(model) if has_reached else scores


def goals_of(until: Mapping[str, float]) -> dict[str, float]:
    """Return the limits that are targets of metrics."""
    return {name: limit for name, limit in until.items() if name not in (*BUDGETS, PATIENCE)}


def check_goals(goals: Mapping[str, float], scores: Mapping[str, float]) -> None:
    """Raise TrainingError if an evaluation lacks the metric of a target."""
    if missing := goals.keys() - scores.keys():
        raise TrainingError(
            f"`until` names {', '.join(missing)}, which the environment does not report. Use one "
            f"of {', '.join(scores)}."
        )
