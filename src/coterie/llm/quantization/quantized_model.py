"""Loads and measures a whole checkpoint that is already quantized."""

from __future__ import annotations

import math
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from coterie.config.language_model import LanguageModelSpec
from coterie.data.pretrained.loading import load_generation_config
from coterie.data.pretrained.model_files import download
from coterie.data.pretrained.weights import ModelSource, open_weights
from coterie.errors import JobError
from coterie.llm.models.description import blocks_of
from coterie.llm.models.skeleton import compute_buffers, empty_model, replace_tensors
from coterie.llm.models.stored_layout import check_stored, stored_groups
from coterie.llm.quantization.frozen import FrozenWeight, freeze
from coterie.llm.quantization.quantized import (
    BITSANDBYTES,
    FP8,
    GGUF,
    MXFP4,
    Quantization,
    check_bits,
    check_readable,
    check_trainable,
    quantization_of,
)
from coterie.llm.quantization.rounding_plan import BLOCK_BYTES

SCALE_BITS = 0.5  # for each value in 4 bits; the scales of values in 8 bits are negligible
HELD_BYTES = {"codes": 1, "scales": BLOCK_BYTES, "offsets": 4}  # by a kernel, per stored number


def check_base(spec: LanguageModelSpec, root: str | Path, is_resumed: bool = False) -> None:
    """Raise JobError if a job asks for something that its quantized base model does not allow."""
    config = ModelSource.without_weights(spec, root).config
    if (quantization := quantization_of(config)) is None:
        return
    # A resumed run may have `model_version` 1, which trains FP8 and MXFP4 in floating point.
    if not is_resumed or quantization.method not in (FP8, MXFP4):
        check_trainable(spec.model, quantization, trains_all=spec.lora is None)
    check_bits(spec.model, quantization, spec.bits)


def can_load_compactly(source: ModelSource) -> bool:
    """Return whether a checkpoint is quantized in a way that `load_quantized` reads."""
    if (quantization := quantization_of(source.config)) is None or not quantization.is_readable:
        return False
    if quantization.method == BITSANDBYTES:
        try:
            check_stored(empty_model(source), open_weights(source).index)
        except JobError:  # For this format, transformers rebuilds some layers, as in Llama 4.
            return False
    return True


def load_quantized(source: ModelSource, dtype: torch.dtype, *, is_compact: bool = True) -> Any:
    """Load a model on the CPU. Its quantized weights are frozen, and compute in `dtype`.

    Without `is_compact`, they become ordinary parameters.
    """
    if source.files is None:
        download(source.name, source.commit)  # Whole files arrive faster than single tensors.
    model = empty_model(source, dtype)
    weights = open_weights(source)
    check_stored(model, weights.index)
    compute_buffers(model, {*model.buffers()})
    state = model.state_dict(keep_vars=True)
    loaded: dict[Tensor, Tensor] = {}
    for group in stored_groups(model, weights.index):
        for name, values in group.load(model, weights.read).items():
            empty = state[name]
            if isinstance(values, FrozenWeight) and is_compact:
                loaded[empty] = freeze(values, 32, dtype, torch.device("cpu"))
            elif isinstance(empty, nn.Parameter):
                values = values.dense() if isinstance(values, FrozenWeight) else values
                loaded[empty] = nn.Parameter(values.to(empty.dtype), empty.requires_grad)
            else:  # A router's correction bias needs its float32 values.
                loaded[empty] = values.to(torch.promote_types(values.dtype, empty.dtype))
    replace_tensors(model, lambda each: loaded.get(each, each))
    load_generation_config(model, source.name, source.commit)
    return model


def stored_bits(source: ModelSource, model: Any) -> dict[Tensor, float]:
    """Return the bits per value, with scales, of the parameters that a checkpoint has quantized.

    `model` is the result of `empty_model`. Only the headers of the files are read. Without them,
    the result is estimated from the configuration.
    """
    if (quantization := quantization_of(source.config)) is None:
        return {}
    check_readable(source.name, quantization, "planned or split")
    bits = quantization.bits + (SCALE_BITS if quantization.bits == 4 else 0.0)
    try:
        index = open_weights(source).index
    except JobError:
        return dict.fromkeys(_usually_quantized(model, quantization), bits)
    state = model.state_dict(keep_vars=True)
    found: dict[Tensor, float] = {}
    for group in stored_groups(model, index):
        if group.packed and quantization.method == GGUF:  # Each matrix has its own format.
            parts = (part for each in group.packed.values() for part in each.parts.items())
            num_bits = 8 * sum(math.prod(index[n].shape) * HELD_BYTES[role] for role, n in parts)
            found[state[group.target]] = num_bits / state[group.target].numel()
        elif group.packed:
            # Checkpoints in FP8 can hold their experts in 4 bits.
            num_bytes = sum(index[each.parts["codes"]].num_bytes for each in group.packed.values())
            tensors = [state[name] for name in group.describe(model, index)]
            is_halved = 2 * num_bytes == sum(each.numel() for each in tensors)
            found |= dict.fromkeys(tensors, 4 + SCALE_BITS if is_halved else bits)
    return found


def _usually_quantized(model: Any, quantization: Quantization) -> list[Tensor]:
    """Return the parameters that transformers would quantize in this format."""
    layers = [layer for block in blocks_of(model) for layer in block.modules()]
    matrices: list[Tensor] = [layer.weight for layer in layers if isinstance(layer, nn.Linear)]
    stacks: list[Tensor] = [
        each
        for layer in layers
        for each in layer.parameters(recurse=False)
        if each.ndim == 3 and each.shape[1] > 1
    ]
    return {BITSANDBYTES: matrices, MXFP4: stacks}.get(quantization.method, [*matrices, *stacks])
