"""The generation engine, which joins the scheduler, a runner, sampling and decoding."""

from __future__ import annotations

import logging
import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor

from coterie.errors import JobError, format_size
from coterie.llm.generation.adapter_runner import has_one_row_per_token, run_adapters
from coterie.llm.generation.adapters import adapts_only_dense_layers, selecting
from coterie.llm.generation.base_engine import (
    BaseEngine,
    Response,
    StepOutputs,
    as_failure,
    checked,
    chosen_context_tokens,
    end_tokens,
    model_context_tokens,
)
from coterie.llm.generation.cache_layout import CacheBudget, CacheLayout
from coterie.llm.generation.choose_tokens import choose_tokens
from coterie.llm.generation.image_responses import ImageResponses
from coterie.llm.generation.request import Draft, Draw, Limits, Target
from coterie.llm.generation.scheduler import MAX_SCORED_TOKENS, Chunk, Scheduler, Sequence
from coterie.llm.generation.speculation.draft_model import DraftModel
from coterie.llm.generation.speculation.speculator import Speculator
from coterie.llm.generation.whole_model import whole_model_runner
from coterie.llm.generation.whole_prompt_logits import whole_prompt_logits
from coterie.llm.models.description import blocks_of
from coterie.llm.quantization.gpu_kernels import use_gpu_kernels
from coterie.machine.compute.torch_device import free_bytes
from coterie.machine.dependencies.torch_modules import base_model

CACHE_SHARE = 0.25  # of the device's free memory, which several replicas may share
# A context that the user has chosen may take more. A cache exists twice while it is being copied.
MAX_CACHE_SHARE = 0.45
CPU_BATCH_TOKENS = 256
GPU_BATCH_TOKENS = 2048

_LOGGER = logging.getLogger("coterie.serving")


@dataclass(frozen=True)
class EngineOptions:
    """The resources that an engine may use. None chooses a value that suits the device."""

    max_running: int = 32  # the requests that are computed together
    cache_bytes: int | None = None  # for all caches and snapshots, which also limits the context
    max_batch_tokens: int | None = None  # the tokens of one forward pass
    speculates: bool = True  # whether passes also verify drafted tokens
    draft: DraftModel | None = None  # Without it, drafts come only from lookup.
    has_one_client: bool = False  # If so, response times may reveal what other prompts begin with.
    context_tokens: int | None = None  # The cache grows beyond its usual share to hold this many.
    num_replicas: int = 1  # the engines that share this machine's devices


class Engine(BaseEngine):
    """Generates with a module in this process.

    The module is optimized in place. It still computes logits and can `generate`, but it can no
    longer be trained or saved, and hooks that its blocks get later may be skipped. `path` names the
    way in which it is run. If that way is slow, `slow_path` says why, and the engine logs it.

    If several adapters are attached to the module, `adapters` gives the tokenizer of each.
    Without a tokenizer, outputs have no text.

    Raises:
        UnsupportedModel: If the engine cannot reproduce what the module generates.
    """

    def __init__(
        self,
        module: Any,
        tokenizer: Any,
        options: EngineOptions | None = None,
        adapters: Mapping[str, Any] | None = None,
    ) -> None:
        options = options or EngineOptions()
        tokenizers = adapters or {"": tokenizer}
        self.module = module
        model: Any = base_model(module)
        config = model.config.get_text_config()
        limits = Limits(model_context_tokens(config), config.vocab_size, tuple(tokenizers))
        can_share = len(tokenizers) > 1 and adapts_only_dense_layers(model, blocks_of(model))
        use_gpu_kernels(model)
        with selecting(limits.adapters[0]):
            self._runner, self.path, self.slow_path = whole_model_runner(module, limits)
        self.shares_passes = (
            can_share and self.path == "packed" and has_one_row_per_token(self._runner)
        )
        if self.slow_path:
            _LOGGER.warning("%s", self.slow_path)
        wanted_tokens = chosen_context_tokens(config, options.context_tokens)
        budget = _cache_budget(self._runner.layout, options, model.device)
        context_tokens = budget.longest(wanted_tokens)
        self.cache_bytes = budget.total_bytes
        self.cache_layout = budget.layout
        default_batch_tokens = CPU_BATCH_TOKENS if model.device.type == "cpu" else GPU_BATCH_TOKENS
        self._scheduler = Scheduler(
            context_tokens,
            options.max_running,
            options.max_batch_tokens or default_batch_tokens,
            budgets=(budget,),
            has_one_client=options.has_one_client,
        )
        self._speculator = Speculator(limits.vocabulary_size, options.speculates, options.draft)
        self._images = ImageResponses(module, context_tokens)
        self.limits = replace(limits, context_tokens=context_tokens)
        super().__init__(tokenizer, (), options.max_running)
        self._tokenizers = {
            name: (each, end_tokens(model.generation_config, each))
            for name, each in tokenizers.items()
        }

    def step(self) -> StepOutputs:
        """Compute one batch, and return the new outputs by request id. An error ends one."""
        if not self._responses:
            return []
        batch = self._scheduler.schedule()
        batch, drafts, finish = self._speculator.extend(batch, self._scheduler, self._responses)
        with_images = {key for key, each in self._responses.items() if each.request.images}
        texts, image_chunks = self._images.take(batch, with_images)
        try:
            computed = run_adapters(self._runner, texts, self._adapter_of, self.shares_passes)
        except Exception as error:
            return self._fail_running(error)
        self._scheduler.advance(batch)
        outputs: StepOutputs = []
        draws: dict[Chunk, list[tuple[Tensor, Draw]]] = {}
        for chunk, logits_NV in (*computed, *((each, torch.empty(0)) for each in image_chunks)):
            with self._ending_on_error(chunk.id, outputs), selecting(self._adapter_of(chunk)):
                self._score(chunk, logits_NV)
                if chunk.needs_logits:
                    draws[chunk] = self._draws(chunk, logits_NV, drafts.get(chunk.id, Draft()))
        try:
            chosen = iter(choose_tokens([row for rows in draws.values() for row in rows]))
        except Exception as error:  # The device has failed or is full.
            return outputs + self._fail_running(error)
        finish()
        for chunk, rows in draws.items():
            outputs += self._accept(chunk, [next(chosen) for _ in rows])
        return outputs

    def _adapter_of(self, chunk: Chunk) -> str:
        return self._responses[chunk.id].request.adapter

    def _score(self, chunk: Chunk, logits_NV: Tensor) -> None:
        """Record the log-probabilities of the prompt's tokens that a chunk predicts."""
        response = self._responses[chunk.id]
        start = 0
        if chunk.targets:
            _record_scores(response, chunk.start, logits_NV[: len(chunk.targets)])
        elif response.is_scoring and not self._runner.layout.splits_prompts:
            for part in whole_prompt_logits(
                self.module, response.request.prompt, MAX_SCORED_TOKENS
            ):
                _record_scores(response, start, part)
                start += len(part)

    def _draws(self, chunk: Chunk, logits_NV: Tensor, draft: Draft) -> list[tuple[Tensor, Draw]]:
        """Ask for a chunk's new tokens. The logits of a response to images are computed here."""
        response = self._responses[chunk.id]
        if images := response.request.images:
            return [(self._images.logits(chunk, images), response.draw)]
        return [*zip(logits_NV[len(chunk.targets) :], draft.draws(response.draw), strict=True)]

    def _enqueue(self, sequence: Sequence) -> None:
        # Equal tokens may stand for different images.
        sequence.is_private = self._responses[sequence.id].request.images is not None
        if not self._runner.layout.splits_prompts:  # One pass would hold all of their logits.
            sequence.num_targets = 0
        self._scheduler.add(sequence)

    def _remove(self, sequence: Sequence) -> None:
        self._scheduler.remove(sequence)
        self._images.stop(sequence.id)

    def _fail_running(self, cause: Exception) -> StepOutputs:
        """End the running requests, whose caches may be half written. The others keep waiting."""
        failed = self._scheduler.running
        waiting = self._scheduler.waiting
        kept = {sequence.id: self._responses[sequence.id] for sequence in waiting}
        self.reset()
        self._responses = kept
        self._scheduler.waiting.extend(waiting)
        return [(sequence.id, as_failure(cause)) for sequence in failed]

    def reset(self) -> None:
        """Drop all requests, and free all caches."""
        self._responses = {}
        self._scheduler = replace(self._scheduler)
        self._runner.clear()
        self._images.clear()
        self._speculator.clear()


def _record_scores(response: Response, start: int, logits_NV: Tensor) -> None:
    prompt = response.request.prompt
    num_top = response.request.prompt_logprobs or 0
    targets = (Target(token, num_top) for token in prompt[start + 1 :])
    scores = choose_tokens([*zip(logits_NV, targets, strict=False)])
    response.scores.update(enumerate(map(checked, scores), start + 1))


def _cache_budget(layout: CacheLayout, options: EngineOptions, device: torch.device) -> CacheBudget:
    cache_bytes = largest_bytes = options.cache_bytes or 0
    if options.cache_bytes is None:
        num_devices = torch.get_device_module(device).device_count()
        num_sharing = math.ceil(options.num_replicas / max(1, num_devices))
        available_bytes = free_bytes(device.type)
        largest_bytes = int(MAX_CACHE_SHARE * available_bytes / num_sharing)
        cache_bytes = min(int(CACHE_SHARE * available_bytes), largest_bytes)
    if tokens := options.context_tokens:
        if (needed_bytes := layout.num_bytes(tokens)) > largest_bytes:
            raise JobError(
                f"A context of {tokens:,} tokens needs {format_size(needed_bytes, 'MB')} for its "
                f"KV cache, but only {format_size(largest_bytes, 'MB')} are available. Free some "
                f"memory, or set --context to {CacheBudget(layout, largest_bytes).longest(tokens)} "
                "or less."
            )
        cache_bytes = max(cache_bytes, needed_bytes)
    if cache_bytes < layout.num_bytes(2):
        raise JobError(
            f"The KV cache has only {format_size(cache_bytes, 'MB')}, which is too little for this "
            "model. Free some memory, or use a smaller model."
        )
    return CacheBudget(layout, cache_bytes)
