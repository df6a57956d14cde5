"""Generates with a model's own `generate`, which starts at once but is slower for each token."""

from __future__ import annotations

from typing import Any

import torch
from torch import nn

from coterie.llm.chat.image_inputs import ImageInputs
from coterie.llm.generation.base_engine import (
    BaseEngine,
    StepOutputs,
    end_tokens,
    model_context_tokens,
)
from coterie.llm.generation.choose_tokens import choose_tokens
from coterie.llm.generation.image_responses import ImageResponses
from coterie.llm.generation.request import Limits
from coterie.llm.generation.scheduler import Chunk, Sequence
from coterie.machine.compute.torch_device import free_bytes
from coterie.machine.dependencies.torch_modules import base_model

# On a CPU, preparing an `Engine` takes longer than it saves on a response of this length.
MAX_BRIEF_TOKENS = 64


class PlainEngine(BaseEngine):
    """Runs a module without optimizing it. It neither batches requests nor scores prompts."""

    def __init__(self, module: Any, tokenizer: Any) -> None:
        model: Any = base_model(module.eval())
        config = model.config.get_text_config()
        self.limits = Limits(model_context_tokens(config), config.vocab_size)
        self._generations = ImageResponses(module, self.limits.context_tokens)
        super().__init__(tokenizer, end_tokens(model.generation_config, tokenizer), 1)

    def step(self) -> StepOutputs:
        """Generate one token of the oldest request."""
        outputs = StepOutputs()
        for key, response in [*self._responses.items()][:1]:
            request = response.request
            tokens = tuple(response.sequence.tokens)
            is_first = len(tokens) == len(request.prompt) + len(request.generated)
            start = 0 if is_first else len(tokens) - 1
            chunk = Chunk(key, start, tokens[start:], needs_logits=True)
            mask = {"attention_mask": torch.ones(1, len(request.prompt), dtype=torch.long)}
            inputs = request.images or ImageInputs(request.prompt, mask, {})
            with self._ending_on_error(key, outputs):
                logits_V = self._generations.logits(chunk, inputs)
                outputs += self._accept(chunk, choose_tokens([(logits_V, response.draw)]))
        return outputs

    def reset(self) -> None:
        """Drop all requests and their caches."""
        self._responses = {}
        self._generations.clear()

    def _enqueue(self, sequence: Sequence) -> None:
        pass

    def _remove(self, sequence: Sequence) -> None:
        self._generations.stop(sequence.id)


def is_faster_without_preparation(module: Any, num_tokens: int) -> bool:
    """Return whether a `PlainEngine` in float32 is the quickest way to generate some tokens."""
    weights = [*module.parameters()]
    # Adapters and quantized weights need the checks and the kernels of an `Engine`.
    is_plain = all(type(each) is nn.Parameter and each.is_cpu for each in weights) and not any(
        getattr(module, name, None) for name in ("peft_config", "is_quantized")
    )
    fits = 4 * sum(each.numel() for each in weights) < free_bytes("cpu") / 2
    return num_tokens <= MAX_BRIEF_TOKENS and is_plain and fits
