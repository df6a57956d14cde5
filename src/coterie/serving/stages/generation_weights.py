"""Finds the weights of a language model without loading them, and gives agents their shards."""

from __future__ import annotations

import math
from dataclasses import asdict, dataclass, replace
from functools import cached_property
from pathlib import Path

import torch

from coterie.cluster.workers.connected import RemoteAgent
from coterie.cluster.workers.transfer import send_files
from coterie.cluster.workers.weights import provide_weights
from coterie.cluster.workers.wire import Message
from coterie.config.language_model import LanguageModelSpec, LoraSpec
from coterie.config.support import unsupported
from coterie.data.pretrained.weights import ModelSource, open_weights
from coterie.data.pretrained.weights_files import TensorFiles
from coterie.errors import CheckpointError, JobError
from coterie.llm.generation.cache_layout import CacheLayout
from coterie.llm.models.size import model_size
from coterie.llm.models.skeleton import empty_model
from coterie.llm.models.stored_layout import check_stored
from coterie.model_split import Generation, ModelSize, PlannedStage
from coterie.runs.checkpoints.safetensors_header import Header
from coterie.serving.loading.in_bits import pretrained_source, trained_bits
from coterie.serving.loading.source import Source
from coterie.split.planning.memory import PROCESS_BYTES, fits_whole
from coterie.split.shards.causal_lm import stored_names
from coterie.split.shards.split_size import split_size

FLOAT_DTYPES = (torch.float16, torch.bfloat16, torch.float32, torch.float64)  # not quantized


def fits_one_process(source: Source, memory_bytes: int, is_cuda: bool) -> bool:
    """Check whether a replica can load the whole model. A model that cannot be split has to."""
    try:
        size = model_size(base_source(source), None)
    except JobError:
        return True
    if source.is_huggingface:  # It is loaded in the precision of its files.
        return PROCESS_BYTES + size.file_bytes <= memory_bytes
    spec = source.spec
    gpu_bits = 0
    if isinstance(spec, LanguageModelSpec) and is_cuda:
        gpu_bits = (spec.compute_bits or 16) if spec.lora else 32
    bits = min(getattr(spec, "bits", None) or gpu_bits, gpu_bits) or None
    work = Generation(context_tokens=0, bits=bits, uses_integers=False)
    return fits_whole(size, work, memory_bytes, gpu_bits)


def fits_in_bits(source: Source, bits: int, memory_bytes: int, is_gpu: bool) -> bool:
    """Check whether one process can hold a model in `bits`. An adapter's folder cannot be split."""
    if source.is_adapter:
        return True
    work = Generation(context_tokens=0, bits=bits, uses_integers=not trained_bits(source))
    gpu_bits = is_gpu * max(bits, 16)
    return fits_whole(model_size(base_source(source), None), work, memory_bytes, gpu_bits)


def base_source(source: Source) -> ModelSource:
    """Describe the pretrained model of a source, or raise `JobError` if it cannot be split."""
    if source.is_adapter:
        raise JobError(unsupported("serve-split/adapter", str(source.path)))
    return pretrained_source(source)


@dataclass(frozen=True, eq=False)
class GenerationWeights:
    """One version of a language model. Its files stay readable after a run replaces them."""

    version: str
    model: ModelSource
    stored: TensorFiles
    lora: LoraSpec | None = None
    adapter: Header | None = None
    uses_integers: bool = True  # unless the adapter was trained on the formats of bitsandbytes

    def __post_init__(self) -> None:
        check_stored(empty_model(self.model), self.stored.index)

    @classmethod
    def open(cls, source: Source, base: ModelSource, step: str) -> GenerationWeights:
        """Find the weights of a run's step, or the present ones of a folder."""
        if not isinstance(source.spec, LanguageModelSpec):
            model = base_source(source)
            if model.config != base.config:
                raise JobError(f"The configuration in {source.path} has changed. Start again.")
            return cls(source.newest_version(), model, open_weights(model))
        trained = source.weights(step)
        if (lora := source.spec.lora) is None:
            model = base.with_weights(trained.paths)
            return cls(trained.version, model, open_weights(model))
        adapter, uses_integers = Header.open(trained.paths), not trained_bits(source)
        weights = cls(trained.version, base, open_weights(base), lora, adapter, uses_integers)
        weights._check_adapter(source.path)
        return weights

    def _check_adapter(self, run: Path) -> None:
        """Refuse an adapter with other layers than the job names, since no agent sees all."""
        assert self.adapter is not None
        expected = sum(part.adapter_params for part in self.size.parts(self.size.whole))
        if sum(math.prod(each.shape) for each in self.adapter.tensors.values()) != expected:
            raise CheckpointError(
                "The trained adapter does not fit the model. Restore `task.model` and `task.lora` "
                f"in {run / 'job.yaml'} to the values with which the run was trained."
            )

    @cached_property
    def size(self) -> ModelSize:
        """The model's size, with the precision of its files and not that of its configuration."""
        size = split_size(self.model, self.lora, generates=True)
        wide = (e for e in self.stored.index.values() if e.dtype in FLOAT_DTYPES)
        largest = max(wide, key=lambda each: each.num_bytes)
        return replace(size, stored_bits=8 * largest.dtype.itemsize)

    async def provide(self, agent: RemoteAgent, stage: PlannedStage) -> None:
        """Send an agent the weights of a shard, while it keeps computing with its present one."""
        names = stored_names(self.model, stage.shard, list(self.stored.index))
        await provide_weights(agent, self.model, names)

    async def load(self, agent: RemoteAgent, stage: PlannedStage) -> tuple[CacheLayout, str]:
        """Load a provided shard, and return its cache layout and any reason why it is slow."""
        values = {"source": self.model.to_json(), "shard": asdict(stage.shard), "bits": stage.bits}
        lora = self.lora and self.lora.model_dump(mode="json")
        values |= {"lora": lora, "uses_integers": self.uses_integers}
        loaded = await agent.call("generate.load", Message(values))
        if self.adapter is not None:
            # The agent refuses to start if one of its tensors is missing.
            wanted = set(loaded.values["adapter_names"])
            tensors = {n: each for n, each in self.adapter.tensors.items() if n in wanted}
            files = {"adapter.safetensors": Header(tensors, {}).ranges()}
            name = f"an adapter for {self.model.name}"
            await send_files(agent, "generate.fetch_adapter", name, files)
        # Packing fixes the kernels' threads, and one response lets a local stage use all cores.
        is_fixed = agent.is_local and (stage.bits < 16 or self.size.has_integers)
        threads = Message({"num_threads": torch.get_num_threads() if is_fixed else None})
        started = (await agent.call("generate.start", threads)).values
        return CacheLayout.from_json(started["layout"]), started["slow_path"]
