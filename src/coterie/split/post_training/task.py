"""What the split tasks of all post-training objectives have in common."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from coterie.config.job import Job
from coterie.data.pretrained.weights import ModelSource, open_weights
from coterie.llm.models.weight_reader import generation_dtype
from coterie.llm.post_training.samples import Row, Sample, pack_samples
from coterie.llm.quantization.gpu_kernels import use_gpu_kernels
from coterie.llm.training.start_adapter import StartAdapter
from coterie.model_split import Shard
from coterie.split.generation.shard_runner import pack_shard
from coterie.split.shards.causal_lm import ShardOptions, build_shard
from coterie.split.shards.objective import ObjectiveShard
from coterie.split.shards.traits import traits_of
from coterie.split.training.language_model import (
    ADAPTER,
    PretrainedSplit,
    accepted_source,
    spec_of,
)
from coterie.split.training.step import Pipelines
from coterie.split.training.task import StageBatch
from coterie.tasks.post_training import PostTrainingData, objective_loss

IS_TEACHER = "is_teacher"  # marks the description of a shard that only scores


class ObjectiveTask(PretrainedSplit):
    """A `SplitTask` whose steps train on `Sample`s. Subclasses add `work` and `feed`."""

    allows_compression = False  # Its errors would differ between a policy and its reference.

    def __init__(self, job: Job, data: PostTrainingData) -> None:
        super().__init__(job)
        self.job = job
        self.data = data
        self.warnings: Sequence[str] = data.records.notes
        data.check_tokens(self.size.vocabulary_size)
        self.loss = objective_loss(spec_of(job), job.root)
        self.shares_prefixes = traits_of(self.source).can_share

    def micro_batches(self, samples: Sequence[Sample], max_tokens: int) -> list[StageBatch]:
        """Pack samples. Those without a gradient only add to the divisor of the loss."""
        rows = pack_samples(samples, max_tokens, self.shares_prefixes)
        batches = [_batch(row, samples) for row in rows]
        skipped = sum(each.weight for each in samples if not each.has_gradient)
        return [replace(each, weight=each.weight + skipped) for each in batches[:1]] + batches[1:]

    @staticmethod
    def build_shard(
        job: Job, values: Mapping[str, Any], shard: Shard, bits: int, device: str
    ) -> Any:
        """Build a shard of the learner, or of the teacher."""
        if not values.get(IS_TEACHER):
            trained = PretrainedSplit.build_shard(job, values, shard, bits, device)
            spec = spec_of(job)
            return ObjectiveShard(trained, objective_loss(spec, job.root), spec.temperature)
        source = accepted_source(job, values["source"])
        adapter = StartAdapter.from_json(values[ADAPTER]) if ADAPTER in values else None
        # An adapter has learned to correct the weights in the format that it was trained with.
        uses_integers = not getattr(spec_of(job).distillation, "teacher_adapter_bits", None)
        frozen = _frozen_shard(source, adapter, shard, bits, device, uses_integers)
        return ObjectiveShard(frozen, None)


def _frozen_shard(
    source: ModelSource,
    adapter: StartAdapter | None,
    shard: Shard,
    bits: int,
    device: str,
    uses_integers: bool,
) -> Any:
    dtype = torch.float32 if device == "cpu" else generation_dtype(source, bits, device)
    lora = adapter.lora if adapter else None
    options = ShardOptions(bits, lora, device=device, dtype=dtype, uses_integers=uses_integers)
    built = build_shard(source, shard, open_weights(source), options)
    if adapter:
        adapter.load_into(built.model, adapter.lora)
        built.model.requires_grad_(False)
    use_gpu_kernels(built.model)
    if device == "cpu":
        pack_shard(built)
    return built


def _batch(row: Row, samples: Sequence[Sample]) -> StageBatch:
    own = [samples[number] for number in row.numbers]
    tokens_T, positions_T, places_L, labels = row.tensors()
    if candidates := [each.candidates_LK for each in own if each.candidates_LK is not None]:
        labels = torch.cat(candidates)
    inputs = {name: torch.cat([each.inputs[name] for each in own]) for name in own[0].inputs}
    weight = sum(each.weight for each in own)
    return StageBatch(tokens_T, positions_T, places_L, labels, weight, loss_inputs=inputs)


async def score_samples(
    pipelines: Pipelines, samples: Sequence[Sample], max_tokens: int, shares: bool, **options: Any
) -> list[dict[str, Tensor]]:
    """Return the tensors of the command `score` for each sample, with a row for each label."""
    bare = [Sample(each.examples, each.weight) for each in samples]
    rows = pack_samples(bare, max_tokens, shares)
    found: list[dict[str, Tensor]] = [{} for _ in samples]
    scores = await pipelines.score([_batch(row, bare) for row in rows], options)
    for row, tensors in zip(rows, scores, strict=True):
        sizes = [bare[number].num_labels for number in row.numbers]
        for name, values in tensors.items():
            for number, part in zip(row.numbers, torch.split(values, sizes), strict=True):
                found[number][name] = part
    return found
