"""The data and the shards with which a split language model is fine-tuned."""

from __future__ import annotations

import asyncio
import importlib
import math
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch

from coterie.cluster.workers.connected import RemoteAgent
from coterie.cluster.workers.weights import provide_weights
from coterie.config.installed import require_package
from coterie.config.job import Job
from coterie.config.language_model import LanguageModelSpec
from coterie.config.support import unsupported
from coterie.config.task_specs import TEST_LOSS
from coterie.data.pretrained.weights import ModelSource, fetch_weights, open_weights
from coterie.errors import JobError
from coterie.llm.models.size import trained_layout
from coterie.llm.models.skeleton import empty_model
from coterie.llm.models.stored_layout import stored_groups
from coterie.llm.training.attention import unpacked_warning
from coterie.llm.training.packing import count_labels, input_length, pack
from coterie.llm.training.start_adapter import StartAdapter
from coterie.llm.training_data.chat_examples import Example
from coterie.machine.compute.precision import training_dtype
from coterie.model_split import Shard, Training
from coterie.runs.log import events
from coterie.split.shards.causal_lm import CausalShard, ShardOptions, build_shard, stored_names
from coterie.split.shards.split_size import split_size
from coterie.split.shards.traits import traits_of
from coterie.split.training.feed import Feed, FeedContext, StoredFeed, evaluate_in_groups
from coterie.split.training.learner import SplitLearner
from coterie.split.training.task import Evaluator, StageBatch
from coterie.tasks.fine_tuning import LanguageModel

ADAPTER = "adapter"  # the key under which the description of a model has its earlier adapter


class PretrainedSplit:
    """What all tasks on a pretrained language model share. Creating one reads no weights."""

    def __init__(self, job: Job) -> None:
        spec = spec_of(job)
        self.source = source = ModelSource.of(spec, job.root)
        self.size, self.layout = split_size(source, spec.lora), trained_layout(source, spec.lora)
        self._start = StartAdapter.of(spec, job.root)
        self.num_stages = spec.stages
        self.max_grad_norm = spec.max_grad_norm
        self._trains_all = spec.lora is None
        self.trains_embedding = self._trains_all or self.size.ends.adapter_params > 0
        self.scales_loss = spec.precision in ("auto", "float16")

    def constants(self) -> Iterator[tuple[str, torch.Tensor]]:
        """Yield the encoders and buffers, which make the checkpoint of all weights complete."""
        if not self._trains_all:
            return
        model = empty_model(self.source)
        weights = open_weights(self.source)
        state = model.state_dict(keep_vars=True)
        groups = stored_groups(model, weights.index)
        frozen = [group for group in groups if not state[group.target].requires_grad]
        fetch_weights(weights, (name for group in frozen for name in group.sources))
        for group in frozen:
            for name, values in group.load(model, weights.read).items():
                yield name, values.to(state[name].dtype)

    async def provide(self, agent: RemoteAgent, shard: Shard) -> Mapping[str, Any]:
        """Give an agent the pretrained weights that it lacks, and describe the model."""
        weights = await asyncio.to_thread(open_weights, self.source)
        await provide_weights(agent, self.source, stored_names(self.source, shard, weights.index))
        return self.source.to_json() | await provide_adapter(agent, self._start)

    @staticmethod
    def import_libraries(job: Job) -> None:
        """Import transformers, and PEFT if the job trains an adapter."""
        require_package("transformers", "a language model")
        importlib.import_module("transformers.modeling_utils")
        if spec_of(job).lora is not None:
            require_package("peft", "LoRA")
            importlib.import_module("peft")

    @staticmethod
    def build_shard(
        job: Job, values: Mapping[str, Any], shard: Shard, bits: int, device: str
    ) -> CausalShard:
        """Build a shard from the pretrained weights."""
        spec = spec_of(job)
        source = accepted_source(job, values)
        dtype = training_dtype(spec.precision, device)
        options = ShardOptions(bits, spec.lora, spec.lora is None, job.seed, device, dtype)
        built = build_shard(source, shard, open_weights(source), options)
        if spec.lora and spec.adapter:
            StartAdapter.from_json(values[ADAPTER]).load_into(built.model, spec.lora)
        return built


class SplitLanguageModel(PretrainedSplit):
    """The `SplitTask` of a causal language model that imitates responses or texts."""

    def __init__(self, job: Job) -> None:
        spec = spec_of(job)
        self.data = LanguageModel(job.name, spec, job.root)
        if self.data.has_images:
            raise JobError(unsupported("split/images"))
        super().__init__(job)
        self.data.check_tokens(self.size.vocabulary_size)
        self.work = _work(self.data.examples.train, job.batch, spec)
        self.allows_compression = spec.precision != "float32" and not job.exact
        self.warnings: Sequence[str] = self.data.examples.notes
        if spec.precision.endswith("16") and job.agents.local:  # This device may be slow in it.
            self.warnings = self.data.remarks(torch.nn.Identity())
        self.warnings = (*self.data.check_learning(torch.nn.Identity()), *self.warnings)
        self._can_pack = traits_of(self.source).can_pack
        if unpacked := unpacked_warning(self._can_pack, self.size.params):
            self.warnings = (*self.warnings, unpacked)
        self._evaluates_start = spec.evaluates_start
        self._has_dropout = bool(spec.lora and spec.lora.dropout) or _has_dropout(
            self.source.config
        )

    def micro_batches(self, indices: Sequence[int], max_tokens: int) -> list[StageBatch]:
        """Pack training examples. With dropout, each has its own row and therefore its own seed."""
        return self._pack(self.data.fetch(indices).data, 0 if self._has_dropout else max_tokens)

    def feed(self, context: FeedContext) -> Feed:
        """Return the feed of the stored examples."""
        if not self._evaluates_start:
            return StoredFeed(self)
        return _ComparingFeed(self.data.examples.validation, self._pack, context.log)

    def validation_batches(self, max_tokens: int) -> list[StageBatch]:
        """Pack the held-out examples."""
        return self._pack(self.data.examples.validation, max_tokens)

    def _pack(self, examples: Sequence[Example], max_tokens: int) -> list[StageBatch]:
        return [
            StageBatch(
                inputs=row.tokens_T,
                positions=torch.cat([torch.arange(length) for length in row.lengths]),
                label_positions=row.positions_L,
                labels=row.labels_L,
                weight=len(row.labels_L),
                arguments={"example_lengths": row.lengths},
            )
            for row in pack(examples, max_tokens if self._can_pack else 0)
        ]

    async def score(self, stages: Evaluator, max_tokens: int) -> dict[str, float]:
        """Return the mean loss on the held-out examples."""
        return {TEST_LOSS: await stages.evaluate(self.validation_batches(max_tokens))}


async def provide_adapter(agent: RemoteAgent, adapter: StartAdapter | None) -> dict[str, Any]:
    """Give an agent the tensors of an earlier adapter, and return the values that describe it."""
    if adapter is None:
        return {}
    await provide_weights(agent, adapter.weights, open_weights(adapter.weights).index)
    return {ADAPTER: adapter.to_json()}


@dataclass
class _ComparingFeed(Feed):
    """Evaluates before the first step too, and logs the validation losses for a comparison."""

    validation: Sequence[Example]
    pack: Callable[[Sequence[Example], int], Sequence[StageBatch]]
    log: events.Log
    evaluates_start = True

    async def evaluate(self, learner: SplitLearner) -> dict[str, float]:
        return await evaluate_in_groups(learner, self.validation, self.pack, self.log)


def accepted_source(job: Job, values: Mapping[str, Any]) -> ModelSource:
    """Read a model's description. Only the job that the agent has accepted can allow its code."""
    values = {key: value for key, value in values.items() if key != ADAPTER}
    return ModelSource.from_json({**values, "trust_remote_code": spec_of(job).trust_remote_code})


def spec_of(job: Job) -> LanguageModelSpec:
    """Return the `task` section of a job that trains a language model."""
    assert isinstance(job.task, LanguageModelSpec)
    return job.task


def _work(examples: Sequence[Example], batch: int, spec: LanguageModelSpec) -> Training:
    lengths = [input_length(example) for example in examples]
    return Training(
        step_tokens=math.ceil(batch * sum(lengths) / len(lengths)),
        longest_tokens=max(lengths),
        num_examples=batch,
        label_fraction=count_labels(examples) / sum(lengths),
        trains_all=spec.lora is None,
        bits=spec.bits,
        compute_bits=spec.compute_bits,
    )


def _has_dropout(config: Mapping[str, Any]) -> bool:
    """Return whether a configuration makes training random.

    >>> _has_dropout({"attention_dropout": 0.0}), _has_dropout({"text": {"resid_pdrop": 0.1}})
    (False, True)
    """
    return any(
        _has_dropout(value)
        if isinstance(value, Mapping)
        else isinstance(value, float) and value > 0 and re.search("drop|jitter|noise", str(key))
        for key, value in config.items()
    )
