"""The service of an agent that holds a shard of a language model and its KV caches."""

from __future__ import annotations

import gc
import importlib
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch
from torch import Tensor

from coterie.cluster.workers.transfer import receive_temporarily
from coterie.cluster.workers.wire import Message
from coterie.cluster.workers.worker import StageContext, command
from coterie.config.installed import require_package
from coterie.config.language_model import LanguageModelSpec, LoraSpec
from coterie.data.pretrained.base_model import locate
from coterie.data.pretrained.weights import ModelSource, open_weights
from coterie.data.pretrained.weights_files import TensorFiles
from coterie.errors import Aborted, CheckpointError, JobError
from coterie.llm.generation.base_engine import model_context_tokens
from coterie.llm.generation.request import GenerationError, Sampled
from coterie.llm.generation.runner import Runner
from coterie.llm.generation.scheduler import Batch, logit_rows
from coterie.llm.models.weight_reader import generation_dtype
from coterie.llm.quantization.gpu_kernels import use_gpu_kernels
from coterie.machine.compute.host_copies import to_device
from coterie.machine.compute.memory_limit import release_freed_memory, releasing_above
from coterie.machine.compute.torch_device import device_free_bytes, empty_cache, used_bytes
from coterie.machine.files.mapped_files import release_mapped_pages
from coterie.model_split import Shard
from coterie.split.generation.shard_runner import choose_shard_runner
from coterie.split.generation.wire import Json, next_inputs, read_batch, read_sampling, sample_rows
from coterie.split.shards.causal_lm import CausalShard, ShardOptions, build_shard

FEW_TOKENS = 16  # Their activations are too small to fragment the heap.
RELEASE_FRACTION = 0.95  # of the memory limit
LOGIT_ROWS = 16  # at a time, because a row can take a megabyte
GPU_LOGIT_ROWS = 32


class GenerationStage:
    """Is prepared with `load`, `fetch_adapter` and `start`, and then computes batches in order."""

    shard: CausalShard
    runner: Runner

    def __init__(self, context: StageContext) -> None:
        self._context = context
        self._task = context.offer.get("run", {}).get("task") or {}
        require_package("transformers", "a language model")
        # The agent's idle memory is measured next, and must include these imports.
        for name in ("auto.modeling_auto", "llama.modeling_llama"):
            importlib.import_module(f"transformers.models.{name}")
        if self._task.get("lora"):
            require_package("peft", "LoRA")
            importlib.import_module("peft")
        self._adapter: TemporaryDirectory[str] | None = None
        self._pipeline = self._next_number = self._last_position = 0

    @command
    def unload(self, request: Message) -> None:
        """Free the shard and its caches."""
        vars(self).pop("runner", None)
        self._delete_adapter_file()
        if vars(self).pop("shard", None) is not None:
            gc.collect()
            release_freed_memory()
            empty_cache()

    @command
    def load(self, request: Message) -> Message:
        """Build a shard, and return the names of the adapter's tensors that it needs."""
        self.unload(request)
        values = request.values
        device = self._context.device
        source = ModelSource.from_json(values["source"])
        self._check_code(source)
        options = ShardOptions(
            bits=values["bits"],
            lora=values["lora"] and LoraSpec.model_validate(values["lora"]),
            device=device,
            dtype=generation_dtype(source, values["bits"], device),
            uses_integers=values.get("uses_integers", False),
        )
        self._weights = open_weights(source)
        self.shard = build_shard(source, Shard(**values["shard"]), self._weights, options)
        self._last_position = model_context_tokens(self.shard.model.config.get_text_config()) - 1
        return Message({"adapter_names": list(self.shard.trained_parameters())})

    @command
    async def fetch_adapter(self, request: Message) -> None:
        """Fetch this shard's part of the adapter."""
        self._adapter = await receive_temporarily(self._context, request)

    def _set_adapter(self) -> None:
        paths = Path(self._adapter.name).glob("*.safetensors") if self._adapter else ()
        adapter = TensorFiles.open(paths)
        for name, parameter in self.shard.trained_parameters().items():
            if name not in adapter.index or adapter.index[name].shape != parameter.shape:
                raise CheckpointError(
                    f"The run has no weights that fit {name}. Restore `task.model` and "
                    "`task.lora` in its job.yaml to the values with which it was trained."
                )
            parameter.detach().copy_(adapter.read(name))

    def _delete_adapter_file(self) -> None:
        if self._adapter is not None:
            self._adapter.cleanup()
            self._adapter = None

    @command
    def start(self, request: Message) -> Message:
        """Optimize the shard, and describe its caches and any reason why it is slow."""
        self._set_adapter()
        self._delete_adapter_file()
        use_gpu_kernels(self.shard.model)
        _use_threads(request)
        choice = choose_shard_runner(self.shard, self._weights, self._spare_bytes)
        self.runner, self._is_packed = choice.runner, choice.path == "packed"
        release_freed_memory()
        release_mapped_pages()
        return Message({"layout": self.runner.layout.to_json(), "slow_path": choice.slow_path})

    @command
    @torch.inference_mode()
    def embed(self, request: Message) -> Message:
        """Return the first block's input for pairs of a start position and tokens."""
        return Message(tensors={"hidden": self._embed(request.values["chunks"])})

    @command
    @torch.inference_mode()
    def forward(self, request: Message) -> Message:
        """Run the blocks on a batch. The last stage also samples tokens and embeds them."""
        values = request.values
        batch = read_batch(request.values)
        if values["pipeline"] < self._pipeline:  # Its input has arrived late.
            raise Aborted("the batch belongs to an earlier pipeline")
        self._pipeline = values["pipeline"]
        if values["number"] == 0:
            self.runner.clear()
        elif values["number"] != self._next_number:
            raise GenerationError("An earlier batch has failed. Send the request again.")
        _use_threads(request)
        self._next_number = 0
        with self._limiting_memory(request.tensors["hidden"].shape[1]):
            hidden_1TH = self.runner.run(batch, request.tensors["hidden"])
        self._next_number = values["number"] + 1
        if not self.shard.shard.has_ends:
            return Message(tensors={"hidden": hidden_1TH})
        return self._sample(batch, hidden_1TH, values["samplings"])

    def _limiting_memory(self, num_tokens: int) -> AbstractContextManager[None]:
        if (limit_bytes := self._context.memory_bytes) and num_tokens > FEW_TOKENS:
            return releasing_above(int(RELEASE_FRACTION * limit_bytes))
        return nullcontext()

    def _check_code(self, source: ModelSource) -> None:
        """Refuse a model's own code, unless the job that this agent has accepted allows it."""
        if not source.trust_remote_code:
            return
        if self._task.get("trust_remote_code"):
            spec = LanguageModelSpec.model_validate(self._task)
            if locate(spec, self._context.root) == (source.name, source.commit):
                return
        raise JobError(
            f"This agent may not run the code of {source.name}. Serve a run whose job names that "
            "model and sets `trust_remote_code`."
        )

    def _sample(self, batch: Batch, hidden_1TH: Tensor, samplings: Sequence[Json]) -> Message:
        if not samplings:
            return Message({"sampled": [], "embedded": []})
        rows = to_device(torch.tensor(logit_rows(batch.chunks)), hidden_1TH.device)
        size = LOGIT_ROWS if hidden_1TH.is_cpu else GPU_LOGIT_ROWS
        sampled = list[Sampled | str]()
        draws = [row for each in samplings for row in read_sampling(each)]
        for part in torch.split(hidden_1TH[:, rows], size, 1):
            sampled += sample_rows(self.shard.logits(part)[0], draws[len(sampled) :][:size])
        chunks = [*next_inputs(samplings, sampled, self._last_position)]
        tensors = {"hidden": self._embed(chunks)} if chunks else {}
        return Message({"sampled": sampled, "embedded": chunks}, tensors)

    def _embed(self, chunks: Sequence[Any]) -> Tensor:
        tokens = [torch.tensor(each) for _, each in chunks]
        positions = [torch.arange(start, start + len(each)) for start, each in chunks]
        if self._is_packed:
            return self.shard.embed(torch.cat(tokens), torch.cat(positions))
        return torch.cat(list(map(self.shard.embed, tokens, positions)), 1)

    def _spare_bytes(self) -> int:
        device = self._context.device
        limit_bytes = self._context.memory_bytes
        free_bytes = device_free_bytes(device)
        return min(free_bytes, limit_bytes - used_bytes(device)) if limit_bytes else free_bytes


def _use_threads(request: Message) -> None:
    if request.values.get("num_threads") not in (None, torch.get_num_threads()):
        torch.set_num_threads(request.values["num_threads"])
