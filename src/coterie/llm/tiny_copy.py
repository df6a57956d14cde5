"""A narrow copy of a model with random weights, on which its architecture can be tested.

The copy keeps every block, because blocks can differ by their number and depend on each other.
"""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Mapping
from typing import Any

import torch

from coterie.data.pretrained.weights import ModelSource
from coterie.errors import JobError, quoted
from coterie.llm.attention import enable_packing, is_packed, row_arguments
from coterie.llm.skeleton import empty_model, new_model

MAX_PARAMS = 40_000_000
VOCABULARY_SIZE, HEAD_SIZE, NUM_HEADS, WINDOW = 64, 16, 2, 4
WIDTHS = ("hidden_size", "n_embd", "n_embed", "d_model", "word_embed_proj_dim")
HEADS = ("num_attention_heads", "n_head", "n_heads", "num_heads", "attention_heads")
LIMITS = {  # by the end of a key in the configuration
    ("vocab_size", "vocab_size_per_layer_input"): VOCABULARY_SIZE,
    ("intermediate_size", "intermediate_size_mlp", "n_inner", "ffn_dim", "ffn_hidden_size"): 16,
    ("_lora_rank", "_key_head_dim", "_value_head_dim"): 16,
    (*HEADS, "_value_heads", "_key_heads", "_kv_heads"): NUM_HEADS,
    ("sliding_window", "window_size", "attention_chunk_size"): WINDOW,
    ("_token_id",): 0,
}

_can_pack: dict[str, bool] = {}  # by configuration


def tiny_copy(source: ModelSource) -> tuple[ModelSource, Any]:
    """Return the source of a tiny copy, and the copy. Raise JobError if none can be built."""
    config = empty_model(source).config.to_dict()
    problem = "it stays too large"
    # Some settings, such as the factors of rotary embeddings, only fit the original head size.
    for smaller in (_shrunk(config, HEAD_SIZE), _shrunk(config, None), config):
        tiny = dataclasses.replace(source, config=smaller)
        try:
            if empty_model(tiny).num_parameters() <= MAX_PARAMS:
                model = new_model(tiny)
                with torch.no_grad():
                    model(**row_arguments(torch.arange(2), [2]))
                return tiny, model
        except Exception as error:  # each architecture has its own rules for its sizes
            problem = f"{quoted(error):.200}"
    raise JobError(
        f"{source.name} cannot be split, because no tiny copy of it can be built to test the "
        f"split ({problem}). Use an agent that can hold the whole model."
    )


def can_pack(source: ModelSource) -> bool:
    """Return whether a model gives the same results when several examples share a row."""
    key = json.dumps(source.config, default=str)
    if key not in _can_pack:
        with torch.inference_mode(False):
            tiny, model = tiny_copy(source)
            enable_packing(model)
        _can_pack[key] = _can_pack[json.dumps(tiny.config, default=str)] = is_packed(model)
    return _can_pack[key]


def _shrunk(config: Mapping[str, Any], head_size: int | None) -> dict[str, Any]:
    width, num_heads = (
        next((config[key] for key in keys if type(config.get(key)) is int), 1)
        for keys in (WIDTHS, HEADS)
    )
    size = head_size or (HEAD_SIZE if config.get("head_dim") else width // num_heads)
    limits: dict[tuple[str, ...], int] = {**LIMITS, WIDTHS: NUM_HEADS * size}
    if head_size:
        limits["head_dim", "rotary_dim"] = head_size

    def limited(key: str, value: Any) -> Any:
        if isinstance(value, Mapping):
            return _shrunk(value, head_size)
        if isinstance(value, list):
            return [limited(key, each) for each in value]
        if type(value) is not int:
            return value
        return min([value, *(limit for ends, limit in limits.items() if key.endswith(ends))])

    return {key: limited(str(key), value) for key, value in config.items()}
