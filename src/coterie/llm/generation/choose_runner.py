"""Chooses the fastest way to run a model that gives the logits of the model's own `generate`."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from typing import Any, Protocol

import torch
from torch import Tensor

from coterie.errors import JobError, quoted
from coterie.llm.generation.fused_block import fuse_blocks
from coterie.llm.generation.linear import packable_weights, replace_linear_layers
from coterie.llm.generation.packed_runner import PackedRunner, is_known_architecture
from coterie.llm.generation.plain_runner import PlainRunner
from coterie.llm.generation.request import Limits
from coterie.llm.generation.scheduler import Batch, Scheduler, Sequence
from coterie.machine.torch_device import free_bytes
from coterie.machine.torch_modules import base_model, device_of

PROBE_PROMPT_TOKENS, PROBE_NEW_TOKENS = 7, 3
FLOAT32_TOLERANCE, HALF_TOLERANCE = 2e-4, 0.05  # as fractions of the range of the logits

FAST = "Requests share batches and reuse cached prefixes."
CACHED = "Requests take turns, because batching is not known to be exact for this model."
UNCACHED = "Every token rereads its whole sequence, because this model's cache cannot be used."

_LOGGER = logging.getLogger("coterie.serving")


class UnsupportedModel(JobError):
    """The engine cannot reproduce what a model generates."""


class Runner(Protocol):
    """Holds a model and its KV caches, and computes the scheduler's batches."""

    splits_prompts: bool

    def run(self, batch: Batch) -> Tensor:
        """Compute a batch, and return one row of logits for each chunk that needs them."""

    def clear(self) -> None:
        """Free all caches."""


def choose_runner(module: Any, limits: Limits) -> tuple[Runner, str]:
    """Optimize a module in place, and return its runner with a sentence that describes it.

    Raises:
        UnsupportedModel: If no runner gives the logits of the module's `generate`.
    """
    model: Any = base_model(module.eval())
    is_tokenwise = _has_tokenwise_adapters(module)
    is_known = is_tokenwise and is_known_architecture(model)
    if device_of(module).type == "cpu":
        _optimize_for_cpu(model, packs=is_known)
    tolerance = FLOAT32_TOLERANCE if model.dtype.itemsize >= 4 else HALF_TOLERANCE
    with torch.inference_mode():
        tokens, expected_TV = _reference(module, limits)
        for runner, description in _candidates(module, is_known, is_tokenwise):
            try:
                error = (_replay(runner, tokens, len(expected_TV)) - expected_TV).abs().max()
            except Exception:  # An unknown architecture can fail in any way.
                _LOGGER.debug("%s failed.", type(runner).__name__, exc_info=True)
                continue
            if error <= tolerance * (expected_TV.max() - expected_TV.min()):
                runner.clear()
                return runner, description
    raise UnsupportedModel(
        f"Coterie cannot reproduce the logits that {type(model).__name__} generates from. Use a "
        "causal language model whose weights are finite."
    )


def _candidates(module: Any, is_known: bool, is_tokenwise: bool) -> Iterator[tuple[Runner, str]]:
    if is_known:
        yield PackedRunner(base_model(module)), FAST
    if is_tokenwise:
        yield PlainRunner(module, uses_cache=True), CACHED
    yield PlainRunner(module, uses_cache=False), UNCACHED


def _has_tokenwise_adapters(module: Any) -> bool:
    """Check that any adapters treat each token by itself, which prompt tuning and aLoRA do not."""
    return all(
        config.peft_type == "LORA" and not getattr(config, "alora_invocation_tokens", None)
        for config in getattr(module, "peft_config", {}).values()
    )


def _optimize_for_cpu(model: Any, packs: bool) -> None:
    """Compute in float32 if the weights fit into memory, since 16 bits are slow on most CPUs."""
    if getattr(model, "is_quantized", False):
        return
    narrow = {name: p.numel() for name, p in model.named_parameters() if p.element_size() < 4}
    if packs:  # Packed layers keep their size.
        for name in packable_weights(model):
            narrow.pop(name, None)
    if 4 * sum(narrow.values()) < free_bytes("cpu") / 2:
        if packs:
            fuse_blocks(model)
            replace_linear_layers(model)
        model.float()


def _reference(module: Any, limits: Limits) -> tuple[list[int], Tensor]:
    """Generate a few tokens with transformers, and return all tokens and the logits of the new."""
    num_prompt = max(1, min(PROBE_PROMPT_TOKENS, limits.context_tokens - PROBE_NEW_TOKENS))
    generator = torch.Generator().manual_seed(0)
    prompt = torch.randint(limits.vocabulary_size, (1, num_prompt), generator=generator)
    prompt = prompt.to(device_of(module))
    try:
        output = module.generate(
            input_ids=prompt,
            attention_mask=torch.ones_like(prompt),
            do_sample=False,
            num_beams=1,
            num_return_sequences=1,
            max_new_tokens=PROBE_NEW_TOKENS,
            max_length=None,
            eos_token_id=None,
            pad_token_id=0,
            use_cache=_has_tokenwise_adapters(module),  # PEFT's cache can misplace soft prompts.
            output_logits=True,
            return_dict_in_generate=True,
        )
    except Exception as error:
        raise UnsupportedModel(
            f"{type(base_model(module)).__name__} cannot generate text ({quoted(error):.300}). Use "
            "a causal language model."
        ) from error
    return output.sequences[0].tolist(), torch.cat(output.logits).float()


def _replay(runner: Runner, tokens: list[int], num_new: int) -> Tensor:
    """Return a runner's logits for the last tokens, in chunks and beside another sequence."""
    prompt = tokens[:-num_new]
    other, probe = Sequence(0, prompt[:-4:-1]), Sequence(1, prompt)
    scheduler = Scheduler(
        cache_tokens=64, max_batch_tokens=6, block_tokens=8, splits_prompts=runner.splits_prompts
    )
    scheduler.add(other)
    scheduler.add(probe)
    rows: list[Tensor] = []
    while len(rows) < num_new:
        batch = scheduler.schedule()
        ready = [chunk.id for chunk in batch.chunks if chunk.needs_logits]
        logits = dict(zip(ready, runner.run(batch), strict=True))
        scheduler.advance(batch)
        if other.id in logits:
            other.tokens.append(tokens[0])
        if probe.id in logits:
            rows.append(logits[probe.id].float())
            probe.tokens.append(tokens[len(probe.tokens)])
    return torch.stack(rows)
