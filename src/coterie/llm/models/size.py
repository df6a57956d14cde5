"""The size of a causal language model, computed from its configuration alone."""

from __future__ import annotations

import math
import re
from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace
from typing import Any

from torch import Tensor, nn

from coterie.config.language_model import LoraSpec
from coterie.data.pretrained.weights import ModelSource
from coterie.llm.models.activation_size import SavedValues
from coterie.llm.models.cache_size import CacheSize, cache_sizes
from coterie.llm.models.compact_state import compact_parameters
from coterie.llm.models.description import blocks_of, encoder_tensors
from coterie.llm.models.remembered import remembered
from coterie.llm.models.skeleton import empty_model, with_chosen_targets, with_empty_adapter
from coterie.llm.quantization.quantized import is_from_gguf
from coterie.llm.quantization.quantized_model import stored_bits
from coterie.llm.quantization.rounding_plan import Rounding, rounding_plan
from coterie.llm.training.attention import has_eager_attention
from coterie.llm.training.lora_targets import expert_weights
from coterie.machine.dependencies.torch_modules import embedding_weights
from coterie.model_split import ModelSize, PartSize
from coterie.types import Layout

ACTIVE_EXPERTS = re.compile(r"experts_per_tok|top_?k_experts")


def model_size(source: ModelSource, lora: LoraSpec | None, generates: bool = False) -> ModelSize:
    """Return the size of each part of a model, without reading or allocating any weights.

    Caches are measured only for a model that `generates`, because that takes seconds.
    """
    return _measured_size(source, with_chosen_targets(source, lora), generates)


@remembered
def _measured_size(source: ModelSource, lora: LoraSpec | None, generates: bool) -> ModelSize:
    base = empty_model(source)
    blocks = blocks_of(base)
    unused = unused_tensors(base) & {*base.parameters()}
    caches = cache_sizes(base) if generates else [CacheSize()] * len(blocks)
    model = with_empty_adapter(base, lora)
    config = base.config.get_text_config().to_dict()
    vocabulary_size, width = base.get_input_embeddings().weight.shape
    width = getattr(base.config.get_text_config(), "hidden_size", width)
    saved = SavedValues(width)
    packed = stored_bits(source, base)
    sizes = tuple(
        _with_cache(_block_size(block, adapted, config, saved), cache)
        for block, adapted, cache in zip(blocks, blocks_of(model), caches, strict=True)
    )
    if has_eager_attention(base):
        sizes = tuple(replace(s, score_heads=config.get("num_attention_heads") or 0) for s in sizes)
    ends = {*base.parameters()}.difference(unused, *(block.parameters() for block in blocks))
    adapter_params = _count([*model.parameters()]) - _count([*base.parameters()])
    ends_size = PartSize(
        params=_count(ends),
        active_params=vocabulary_size * width,
        largest_params=max(parameter.numel() for parameter in ends),
        adapter_params=adapter_params - sum(size.adapter_params for size in sizes),
        saved_values=3 * width,
    )
    dtype = source.config.get("dtype") or source.config.get("torch_dtype")
    bits = 16 if "16" in str(dtype) else 32
    plans = rounding_plan(base, 8), rounding_plan(base, 4)
    ends_size = _with_rounded(_with_packed(ends_size, ends, packed), ends, plans, bits)
    sizes = tuple(
        _with_rounded(_with_packed(size, own, packed), own, plans, bits)
        for size, own in zip(sizes, ([*block.parameters()] for block in blocks), strict=True)
    )
    whole = ModelSize(sizes, ends_size, width, vocabulary_size, bits, _count(unused))
    return replace(whole, has_integers=is_from_gguf(source.config))


def unused_tensors(base: nn.Module) -> set[Tensor]:
    """Return the tensors of encoders that no shard holds. Runs of version 1 keep training them."""
    return {tensor for tensor in encoder_tensors(base) if not tensor.requires_grad}


@remembered
def trained_layout(source: ModelSource, lora: LoraSpec | None) -> Layout:
    """Return the names and shapes of the whole model's trainable parameters, in their order."""
    return Layout.of(with_empty_adapter(empty_model(source), lora))


def _block_size(
    block: nn.Module, adapted: nn.Module, config: Mapping[str, Any], saved_values: SavedValues
) -> PartSize:
    parameters = [*block.parameters()]
    num_active = _num_active_experts(block, config)
    experts = [stack for module in block.modules() for stack in expert_weights(module)]
    idle = sum(max(0, len(p) - (num_active or len(p))) * p[0].numel() for p in experts)
    saved, row_values = saved_values.of(block, adapted)
    sides = sum((num_active or len(p)) * sum(p.shape[1:]) for p in experts)
    saved += sides * 3 // 2 if adapted is block else sides  # Trained experts save their inputs.
    return PartSize(
        params=_count(parameters),
        active_params=_count(parameters) - idle - _count(embedding_weights(block)),
        largest_params=max((parameter.numel() for parameter in parameters), default=0),
        adapter_params=_count([*adapted.parameters()]) - _count(parameters),
        saved_values=saved,
        saved_row_values=row_values,
        mixed_values=saved_values.mixed_values(block, adapted),
        compact_params=_count(compact_parameters(block)),
    )


def _with_cache(size: PartSize, cache: CacheSize) -> PartSize:
    return replace(
        size,
        cache_values=cache.token_values,
        window_values=cache.window_values,
        window_tokens=cache.window_tokens,
        state_values=cache.state_values,
    )


def _with_packed(
    size: PartSize, parameters: Iterable[Tensor], bits: Mapping[Tensor, float]
) -> PartSize:
    packed = [each for each in parameters if each in bits]
    num_bytes = math.ceil(sum(each.numel() * bits[each] for each in packed) / 8)
    return replace(size, packed_params=_count(packed), packed_bytes=num_bytes)


def _with_rounded(
    size: PartSize,
    parameters: Collection[Tensor],
    plans: Iterable[Mapping[Tensor, Rounding]],
    other_bits: int,
) -> PartSize:
    in_8_bits, in_4_bits = (
        sum(p.numel() * (plan[p].value_bytes if p in plan else other_bits / 8) for p in parameters)
        for plan in plans
    )
    return replace(size, bytes_in_8_bits=int(in_8_bits), bytes_in_4_bits=int(in_4_bits))


def _num_active_experts(block: nn.Module, config: Mapping[str, Any]) -> int | None:
    """Return how many experts a token passes through. If that is unknown, all of them count."""
    counts = [getattr(module, "top_k", None) for module in block.modules()]
    counts += [value for key, value in config.items() if ACTIVE_EXPERTS.search(key)]
    return next((count for count in counts if type(count) is int and count > 0), None)


def _count(parameters: Collection[Tensor]) -> int:
    return sum(parameter.numel() for parameter in parameters)
