"""What the training of a split model needs to know about a task."""

from __future__ import annotations

import functools
import pkgutil
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol

from torch import Tensor, nn

from coterie.cluster.workers.connected import RemoteAgent
from coterie.config.job import Job
from coterie.config.language_model import LanguageModelSpec
from coterie.model_split import ModelSize, Shard, Training
from coterie.tasks.building.references import instantiate
from coterie.training.optimizer_choice import chosen_optimizer
from coterie.training.shard_optimizer import OptimizerFactory
from coterie.types import Layout

# They are imported on first use, because they need optional libraries.
TASK_TYPES = {
    "language_model": "coterie.split.training.language_model:SplitLanguageModel",
    "supervised": "coterie.split.training.own_model:SplitOwnModel",
    "dpo": "coterie.split.post_training.preferences:PreferenceTask",
    "online": "coterie.split.post_training.judges:JudgedTask",
}


@dataclass(frozen=True)
class StageBatch:
    """A micro-batch, divided by the methods of `TrainedShard` that take its parts."""

    inputs: Tensor  # Its length measures the work.
    positions: Tensor
    label_positions: Tensor
    labels: Tensor
    weight: float  # the number of terms in its summed loss
    arguments: Mapping[str, Any] = field(default_factory=dict)  # JSON values for `run_blocks`
    loss_inputs: Mapping[str, Tensor] = field(default_factory=dict)  # for `summed_loss`


class TrainedShard(Protocol):
    """The part of a model that one agent trains."""

    @property
    def model(self) -> nn.Module: ...

    @property
    def num_exact_channels(self) -> int: ...

    def embed(self, inputs: Tensor, positions: Tensor, /, *, seed: int) -> Tensor: ...

    def run_blocks(
        self, hidden: Tensor, positions: Tensor, /, *, recomputes: bool, seed: int
    ) -> Tensor: ...

    def summed_loss(self, hidden: Tensor, label_positions: Tensor, labels: Tensor, /) -> Tensor: ...

    def trained_parameters(self) -> Mapping[str, nn.Parameter]: ...


class Evaluator(Protocol):
    """The loaded stages of a model, in evaluation mode."""

    async def evaluate(self, batches: Sequence[StageBatch], /) -> float: ...

    async def predict(self, batches: Sequence[Tensor], /) -> list[Tensor]: ...


class SplitTask(Protocol):
    """A job's data and model. The coordinator creates it, and agents use its static methods."""

    size: ModelSize
    work: Training
    layout: Layout  # of the whole model's trained parameters
    num_stages: int | None
    max_grad_norm: float | None
    trains_embedding: bool
    allows_compression: bool
    scales_loss: bool  # whether a stage may compute in float16
    warnings: Sequence[str]

    def __init__(self, job: Job) -> None: ...

    @property
    def data(self) -> Any:
        """The ordinary task, whose model is never built, or the data of a post-training job."""

    def micro_batches(self, samples: Sequence[Any], max_tokens: int, /) -> list[StageBatch]:
        """Divide a feed's samples. With dropout, the result must not depend on `max_tokens`."""

    def constants(self) -> Iterable[tuple[str, Tensor]]:
        """Return the tensors that are not trained, but belong in a checkpoint."""

    async def provide(self, agent: RemoteAgent, shard: Shard) -> Mapping[str, Any]:
        """Give an agent the files of a shard, and return the JSON values for `build_shard`."""

    @staticmethod
    def import_libraries(job: Job) -> None:
        """Import what a shard needs, so that the agent's measured memory includes it."""

    @staticmethod
    def build_shard(
        job: Job, values: Mapping[str, Any], shard: Shard, bits: int, device: str
    ) -> TrainedShard:
        """Build a shard with its initial weights."""


class StoredTask(SplitTask, Protocol):
    """A task whose samples are stored. Only such a task may allow compression."""

    def validation_batches(self, max_tokens: int) -> list[StageBatch]:
        """Divide the held-out samples."""

    async def score(self, stages: Evaluator, max_tokens: int) -> dict[str, float]:
        """Return the metrics on the held-out samples."""


def split_task_type(job: Job) -> type[SplitTask]:
    """Return the class that describes a job's task."""
    assert job.task is not None
    kind: str = job.task.kind
    if isinstance(job.task, LanguageModelSpec) and job.task.objective:
        kind = "dpo" if job.task.dpo else "online"
    found: type[SplitTask] = pkgutil.resolve_name(TASK_TYPES[kind])
    return found


def optimizer_factory(job: Job) -> OptimizerFactory:
    """Return the function that creates a job's optimizer."""
    assert job.optimizer is not None
    return functools.partial(instantiate, chosen_optimizer(job.task, job.optimizer), job.root)
