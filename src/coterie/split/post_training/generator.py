"""The service with which an agent samples responses from the learner's latest adapter."""

from __future__ import annotations

import gc
import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from coterie.cluster.workers.wire import Message
from coterie.cluster.workers.worker import StageContext, command, side_command
from coterie.config.job import parse_job
from coterie.data.pretrained.weights import open_weights
from coterie.errors import Aborted, CoterieError
from coterie.llm.generation.engine import Engine, EngineOptions
from coterie.llm.generation.linear import FastLinear
from coterie.llm.generation.request import Output, Request, Sampling
from coterie.llm.models.model import adapter_weights
from coterie.machine.compute.memory_limit import release_freed_memory
from coterie.machine.compute.precision import tuned_dtype
from coterie.machine.compute.torch_device import empty_cache
from coterie.machine.dependencies.torch_modules import base_model
from coterie.model_split import Shard
from coterie.split.planning.roles import MAX_SEQUENCES
from coterie.split.shards.loading import load_shard
from coterie.split.shards.options import ShardOptions
from coterie.split.training.language_model import accepted_source, spec_of


class GeneratorService:
    """Holds the whole model. It sees only tokens, so it needs no tokenizer, data or user code."""

    _engine: Engine

    def __init__(self, context: StageContext) -> None:
        self._context = context
        self._job = parse_job({**context.offer["run"], "root": str(context.root)})
        self._parameters: list[Tensor] = []  # in the order of the adapter's vector
        self._parts: dict[tuple[int, int], Tensor] = {}  # by version and start
        self._received: tuple[int, Tensor] | None = None
        self._version = self._cancelled = -1

    @command
    def load(self, request: Message) -> None:
        """Load the base model with the values that the learner has, and an empty adapter."""
        self.unload(request)
        values = request.values
        spec = spec_of(self._job)
        device = self._context.device
        source = accepted_source(self._job, values["source"])
        dtype = tuned_dtype(spec.precision, device)
        options = ShardOptions(values["bits"], spec.lora, device=device, dtype=dtype)
        model, _ = load_shard(source, Shard(**values["shard"]), open_weights(source), options)
        named = adapter_weights(model)
        self._parameters = [named[name] for name in values["names"]]
        base: Any = base_model(model.requires_grad_(False))
        base.generation_config.eos_token_id = values["end_tokens"]
        limits = EngineOptions(
            MAX_SEQUENCES, values["cache_bytes"], speculates=False, has_one_client=True
        )
        self._engine = Engine(model, None, limits)
        release_freed_memory()

    @command
    def unload(self, request: Message) -> None:
        """Free the model."""
        self._parameters = []
        self._version = -1
        self._received = None
        self._parts = {}
        if vars(self).pop("_engine", None) is not None:
            gc.collect()
            release_freed_memory()
            empty_cache()

    @side_command
    def receive(self, request: Message) -> Message:
        """Store a part of an adapter, while a generation may be running."""
        self._parts[request.values["version"], request.values["start"]] = request.tensors["part"]
        return Message()

    @side_command
    def complete(self, request: Message) -> Message:
        """Join the parts of an adapter, which the next generation then uses."""
        parts, self._parts, version = self._parts, {}, request.values["version"]
        self._received = version, torch.cat([parts[n] for n in sorted(parts) if n[0] == version])
        return Message()

    @side_command
    def cancel(self, request: Message) -> Message:
        """End the generation with this number, because another agent has done its work."""
        self._cancelled = request.values["number"]
        return Message()

    @command
    def generate(self, request: Message) -> Message:
        """Continue groups of requests that share a prompt, and return the sampled tokens."""
        self._use_received()
        temperature = spec_of(self._job).temperature
        groups = [[*_requests(each, temperature)] for each in request.values["groups"]]
        outputs = self._run(groups, request.values["number"])
        return Message(
            {"version": self._version, "lengths": [*map(len, outputs)]},
            {
                "tokens": torch.tensor(
                    [o.token for each in outputs for o in each], dtype=torch.int32
                ),
                "logprobs": torch.tensor([o.logprob for each in outputs for o in each]),
            },
        )

    @torch.inference_mode()
    def _use_received(self) -> None:
        assert self._received is not None
        version, vector = self._received
        if version == self._version:
            return
        sizes = [math.prod(each.shape) for each in self._parameters]
        parts = torch.split(vector.to(self._context.device), sizes)
        for parameter, part in zip(self._parameters, parts, strict=True):
            parameter.copy_(part.view(parameter.shape))
        for layer in self._engine.module.modules():
            if isinstance(layer, FastLinear):
                layer.read_adapter()
        self._engine.reset()  # The caches belong to the earlier adapter.
        self._version = version

    def _run(self, groups: Sequence[Sequence[Request]], number: int) -> list[list[Output]]:
        """Start a request only once the cache has what it shares with the earlier ones."""
        engine = self._engine
        outputs = dict[tuple[int, int], list[Output]]()
        keys: dict[int, tuple[int, int]] = {}

        def start(group: int, members: range) -> None:
            keys.update((engine.add(groups[group][n]), (group, n)) for n in members)

        try:
            start(0, range(1))
            while engine.num_requests:
                if number <= self._cancelled:
                    raise Aborted("another agent has generated these responses")
                for request_id, output in engine.step():
                    if isinstance(output, CoterieError):
                        raise output
                    group, member = key = keys[request_id]
                    if key not in outputs and member == 0:
                        start(group, range(1, len(groups[group])))
                        for later in range(1, len(groups)) if group == 0 else ():
                            start(later, range(1))
                    outputs.setdefault(key, []).append(output)
        except BaseException:
            engine.reset()
            raise
        return [outputs[key] for key in sorted(outputs)]


def _requests(group: Mapping[str, Any], temperature: float) -> Iterator[Request]:
    """Sample from the distribution that the loss assumes, or greedily if there is no seed."""
    for seed in group["seeds"]:
        sampling = Sampling(
            0 if seed is None else temperature, seed=seed or 0, scales_logprobs=True
        )
        yield Request(tuple(group["prompt"]), sampling, group["max_tokens"], logprobs=0)
