"""The data and the shards of a supervised task whose model names its list of blocks."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from coterie.cluster.workers.connected import RemoteAgent
from coterie.config.job import Job
from coterie.config.task_specs import TaskSpec
from coterie.errors import CoterieError, JobError, UserCodeError, quoted
from coterie.llm.models.seeds import private_random_state
from coterie.model_split import Shard, Training
from coterie.split.shards.own_model import ModelOnDisk, OwnShard
from coterie.split.shards.own_model_check import CheckedModel, check_own_model
from coterie.split.training.task import Evaluator, StageBatch
from coterie.tasks.building.kinds import from_spec_on
from coterie.tasks.building.references import instantiate
from coterie.tasks.inputs.pipeline import InputPipeline
from coterie.tasks.supervised import Supervised
from coterie.training.random_state import initial_seed
from coterie.types import Batch, Layout

NUM_TRIAL_SAMPLES = 2


class SplitOwnModel:
    """The `SplitTask` of a user's own model. For the planner, each sample counts as one token."""

    max_grad_norm: float | None = None
    allows_compression = False  # the codecs are made for the hidden states of language models
    warnings: Sequence[str] = ()

    def __init__(self, job: Job) -> None:
        spec = _spec_of(job)
        self.data = _task(job, instantiate(spec.train, job.root), instantiate(spec.test, job.root))
        self.inputs = InputPipeline()
        self._whole = _build(job, self.data)
        self.layout = Layout.of(self._whole.model)
        checked = self._check(job)
        self.size = checked.size
        self.trains_embedding = checked.trains_embedding
        self._is_random = checked.is_random
        self.work = Training(job.batch, 1, job.batch, trains_all=True, compute_bits=32)
        self.num_stages = spec.stages
        self.scales_loss = spec.precision == "float16"

    def _check(self, job: Job) -> CheckedModel:
        try:
            # Samples of a whole batch are padded as they will be in training.
            data = self.data.fetch(range(min(job.batch, self.data.num_train))).data
            first = self._divide(data, NUM_TRIAL_SAMPLES)[0]
            checked = check_own_model(self._whole, first.inputs)
            float(self.data.judge(checked.predictions, first.labels, torch.device("cpu")))
        except CoterieError:
            raise
        except Exception as error:
            raise UserCodeError(
                f"{job.name}: The loss could not be computed on the first samples: "
                f"{quoted(error).rstrip('.')}. Check the model, the data and the loss."
            ) from error
        return checked

    def micro_batches(self, indices: Sequence[int], max_tokens: int) -> list[StageBatch]:
        """Divide a batch. With dropout, each sample is a micro-batch with its own seed."""
        with self.inputs.reading(indices):
            data = self.data.fetch(indices).data
        batches = self._divide(data, 1 if self._is_random else max_tokens)
        return [batch for batch in batches if batch.weight]  # a mean over no labels is NaN

    def validation_batches(self, max_tokens: int) -> list[StageBatch]:
        """Return no batches, because `score` reads the test set and nothing is compressed."""
        return []

    def _divide(self, data: Any, size: int) -> list[StageBatch]:
        is_pair = isinstance(data, tuple | list) and len(data) == 2
        if not (is_pair and all(isinstance(t, Tensor) and len(t) == len(data[0]) for t in data)):
            raise JobError(
                "A split model needs batches of two tensors, the inputs and the targets, with one "
                "row for each sample. Change the dataset or `task.collate`."
            )
        model = self._whole.model
        return [
            StageBatch(x, x, x, y, self.data.weight(model, Batch([x, y], len(x))))
            for x, y in zip(data[0].split(size), data[1].split(size), strict=True)
        ]

    async def score(self, stages: Evaluator, max_tokens: int) -> dict[str, float]:
        """Evaluate the task's metrics and its loss, with predictions from the stages."""
        loop = asyncio.get_running_loop()

        def predict(inputs: Tensor) -> Tensor:
            predicting = stages.predict(torch.split(inputs, max_tokens))
            return torch.cat(asyncio.run_coroutine_threadsafe(predicting, loop).result())

        return await asyncio.to_thread(self.data.score, _RemoteModel(predict))

    def constants(self) -> Iterator[tuple[str, Tensor]]:
        """Yield the frozen parameters and the buffers, without which the model cannot be loaded."""
        for name, tensor in self._whole.model.state_dict(keep_vars=True).items():
            if not tensor.requires_grad:
                with self._whole.disk:
                    values = tensor.clone(memory_format=torch.contiguous_format)
                yield name, values

    async def provide(self, agent: RemoteAgent, shard: Shard) -> Mapping[str, Any]:
        """Send nothing, because each agent runs the model's constructor."""
        return {}

    @staticmethod
    def import_libraries(job: Job) -> None:
        """Import the user's code, and the modules that torch's optimizers load on first use."""
        _task(job)
        torch.optim.SGD([torch.zeros(1)])

    @staticmethod
    def build_shard(
        job: Job, values: Mapping[str, Any], shard: Shard, bits: int, device: str
    ) -> OwnShard:
        """Build a shard with the initial weights of an unsplit run."""
        task = _task(job)
        return OwnShard(_build(job, task), shard, task, device)


class _RemoteModel(nn.Module):
    def __init__(self, predict: Callable[[Tensor], Tensor]) -> None:
        super().__init__()
        self.forward = predict


def _spec_of(job: Job) -> TaskSpec:
    assert isinstance(job.task, TaskSpec)
    return job.task


def _task(job: Job, train: Any = range(1), test: Any = range(1)) -> Supervised:
    """Build a job's task. Agents need no data."""
    task = from_spec_on(job.name, _spec_of(job), job.root, train, test)
    assert isinstance(task, Supervised)
    if not task.is_pipeline_safe:
        raise JobError(
            "A split model needs a loss of (predictions, targets), and does not support "
            "`task.predict` or `coterie.own_loss`. Remove them, or remove `task.blocks`."
        )
    if isinstance(task.model, nn.Module):
        raise JobError(
            "`task.model` names a model that is already built, so every process would hold all of "
            "it. Name its class, or a function that builds it."
        )
    return task


def _build(job: Job, task: Supervised) -> ModelOnDisk:
    name = _spec_of(job).blocks
    assert name is not None
    with private_random_state(), initial_seed(job.seed):
        return ModelOnDisk(task.build, name)
