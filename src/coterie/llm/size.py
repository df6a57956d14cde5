"""The size of a causal language model, computed from its configuration alone."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

from torch import Tensor, nn

from coterie.config.language_model import LoraSpec
from coterie.data.pretrained.weights import ModelSource
from coterie.errors import JobError
from coterie.llm.model import blocks_of
from coterie.llm.skeleton import empty_model, with_empty_adapter
from coterie.model_split import ModelSize, PartSize
from coterie.types import Layout

COMPOSITE_ACTIVATIONS = ("NewGELUActivation", "FastGELUActivation")  # each step saves a tensor


def model_size(source: ModelSource, lora: LoraSpec | None) -> ModelSize:
    """Return the size of each part of a model, without reading or allocating any weights."""
    base = empty_model(source)
    model, blocks = with_empty_adapter(base, lora), blocks_of(base)
    if not blocks:
        raise JobError(f"{source.name} has no list of blocks to split. Choose another model.")
    config = base.config.get_text_config()
    vocabulary_size, width = base.get_input_embeddings().weight.shape
    width = getattr(config, "hidden_size", width)
    sizes = tuple(
        _block_size(block, adapted, config, width)
        for block, adapted in zip(blocks, blocks_of(model), strict=True)
    )
    ends = {*base.parameters()}.difference(*(block.parameters() for block in blocks))
    adapter_params = _count([*model.parameters()]) - _count([*base.parameters()])
    ends_size = PartSize(
        params=_count(ends),
        active_params=vocabulary_size * width,
        largest_params=max(parameter.numel() for parameter in ends),
        adapter_params=adapter_params - sum(size.adapter_params for size in sizes),
        saved_values=3 * width,
    )
    dtype = source.config.get("dtype") or source.config.get("torch_dtype")
    return ModelSize(sizes, ends_size, width, vocabulary_size, 16 if "16" in str(dtype) else 32)


def trained_layout(source: ModelSource, lora: LoraSpec | None) -> Layout:
    """Return the names and shapes of the whole model's trainable parameters, in their order."""
    return Layout.of(with_empty_adapter(empty_model(source), lora))


def _block_size(block: nn.Module, adapted: nn.Module, config: Any, width: int) -> PartSize:
    parameters = [*block.parameters()]
    num_active = getattr(config, "num_experts_per_tok", None)
    experts = [p for name, p in block.named_parameters() if p.ndim == 3 and "expert" in name]
    unused = sum((len(p) - (num_active or len(p))) * p[0].numel() for p in experts)
    saved = _saved_values(block, adapted, width)
    saved += sum((num_active or len(p)) * sum(p.shape[1:]) * 3 // 2 for p in experts)
    return PartSize(
        params=_count(parameters),
        active_params=_count(parameters) - unused,
        largest_params=max(parameter.numel() for parameter in parameters),
        adapter_params=_count([*adapted.parameters()]) - _count(parameters),
        saved_values=saved,
        cache_values=_cache_values(config, width),
    )


def _saved_values(block: nn.Module, adapted: nn.Module, width: int) -> int:
    """Estimate the activations per token that autograd keeps outside of experts."""
    shapes = [parameter.shape for parameter in block.parameters() if parameter.ndim == 2]
    # One side of each matrix is the hidden state, and the values on its other side are saved.
    sides = [rows if columns == width else columns for rows, columns in shapes]
    kinds = [type(module).__name__ for module in block.modules()]
    num_steps = 3 if any(kind in COMPOSITE_ACTIVATIONS for kind in kinds) else 1
    per_norm = 3 if adapted is block else 2  # a trained norm also saves the normalized values
    saved = sum(sides) + num_steps * max(sides, default=0)
    saved += per_norm * width * sum("Norm" in kind for kind in kinds)
    for name, layer in adapted.named_modules():
        if isinstance(layer, nn.Linear) and ".lora_A." in name:
            dropout = adapted.get_submodule(name.replace("lora_A", "lora_dropout"))
            saved += 2 * layer.in_features if isinstance(dropout, nn.Dropout) else 0
    return saved


def _cache_values(config: Any, width: int) -> int:
    num_heads = getattr(config, "num_attention_heads", None) or 1
    size = getattr(config, "qk_head_dim", None) or getattr(config, "head_dim", None)
    num_cached = getattr(config, "num_key_value_heads", None) or num_heads
    return 2 * num_cached * (size or width // num_heads)


def _count(parameters: Collection[Tensor]) -> int:
    return sum(parameter.numel() for parameter in parameters)
