"""Supplies the samples of each step of a split run, and evaluates its model."""

from __future__ import annotations

import statistics
from abc import abstractmethod
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any, Protocol, cast, runtime_checkable

from coterie.cluster.workers.connected import Workers
from coterie.config.task_specs import TEST_LOSS
from coterie.runs.log import events
from coterie.split.training.learner import SplitLearner
from coterie.split.training.placement import Narrow
from coterie.split.training.step import Pipelines
from coterie.split.training.task import SplitTask, StageBatch, StoredTask

MAX_GROUPS = 32  # of held-out samples with their own loss, each of which needs a micro-batch


class Interrupted(Exception):
    """The user has stopped the run while it was waiting for samples."""


@dataclass(frozen=True)
class FeedContext:
    """What a feed knows about its run."""

    workers: Workers
    log: events.Log
    is_interrupted: Callable[[], bool]
    new_learner: Callable[[], SplitLearner]  # with the initial weights


class Feed:
    """The hooks that the training loop calls. By default, a sample is an index into the data."""

    evaluate_every = 0  # in steps; with 0, evaluations follow the epochs
    evaluates_start = False  # whether the initial weights are evaluated, as a baseline
    has_telling_loss = True
    narrow: Narrow | None = None  # for a feed that has its own work on the agents

    async def prepare(self) -> None:
        """Do what is needed before the learner is loaded."""

    async def begin(
        self, learner: SplitLearner, num_steps: int, batches: Iterator[Sequence[int]]
    ) -> None:
        """Start after `num_steps` steps. `batches` has the indices of all steps that may follow."""

    async def samples(self, learner: SplitLearner, indices: Sequence[int]) -> Sequence[Any]:
        """Return what the task's `micro_batches` needs for the next step."""
        return indices

    async def end_step(self, learner: SplitLearner) -> None:
        """React to a step that has been taken."""

    @abstractmethod
    async def evaluate(self, learner: SplitLearner) -> dict[str, float]:
        """Return the metrics on the held-out data."""

    async def close(self) -> None:
        """End any work in the background."""


@dataclass
class StoredFeed(Feed):
    """The feed of a task that reads its own samples."""

    task: StoredTask

    async def begin(
        self, learner: SplitLearner, num_steps: int, batches: Iterator[Sequence[int]]
    ) -> None:
        if (inputs := getattr(self.task, "inputs", None)) is not None:
            inputs.expect(batches)

    async def evaluate(self, learner: SplitLearner) -> dict[str, float]:
        return await learner.evaluate(self.task.score)


async def evaluate_in_groups(
    learner: SplitLearner,
    samples: Sequence[Any],
    pack: Callable[[Sequence[Any], int], Sequence[StageBatch]],
    log: events.Log,
) -> dict[str, float]:
    """Return the mean loss, and log that of groups of samples, which shows its uncertainty."""
    num_groups = min(len(samples), MAX_GROUPS)
    bounds = [*pairwise(len(samples) * n // num_groups for n in range(num_groups + 1))]

    async def score(pipelines: Pipelines, max_tokens: int) -> dict[str, float]:
        groups = [pack(samples[start:stop], max_tokens) for start, stop in bounds]
        losses = await pipelines.evaluate_groups(groups)
        weights = [sum(batch.weight for batch in group) for group in groups]
        values = {TEST_LOSS: losses}
        log(events.RecordScores(samples=len(samples), values=values, weights={TEST_LOSS: weights}))
        return {TEST_LOSS: statistics.fmean(losses, weights)}

    return await learner.evaluate(score)


@runtime_checkable
class FeedingTask(Protocol):
    """A task whose samples are computed during the run."""

    def feed(self, context: FeedContext) -> Feed: ...


def feed_of(task: SplitTask, context: FeedContext) -> Feed:
    """Return the task's own feed, or else that of its stored samples."""
    return (
        task.feed(context) if isinstance(task, FeedingTask) else StoredFeed(cast(StoredTask, task))
    )
