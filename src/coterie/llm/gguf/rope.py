"""Restores the parameters of rotary position embeddings, some of which GGUF stores as tensors."""

from __future__ import annotations

import math
from typing import Any

import torch

from coterie.llm.gguf.file import UnsupportedError
from coterie.llm.gguf.settings import Settings

DEFAULT_THETA = 10_000.0
DIVISORS = "rope_freqs.weight"  # a divisor for each frequency
UNKNOWN_DIVISORS = f"an unknown kind of RoPE scaling in {DIVISORS}"
ORIGINAL_LENGTH = "original_max_position_embeddings"
YARN_KEYS = {
    "attention_factor": "rope.scaling.yarn_attn_factor",
    "beta_fast": "rope.scaling.yarn_beta_fast",
    "beta_slow": "rope.scaling.yarn_beta_slow",
    "truncate": "rope.scaling.yarn_truncate",
}


def rope_parameters(file: Settings, head_dim: int, may_be_partial: bool = False) -> dict[str, Any]:
    """Return `rope_parameters` for the configuration of transformers."""
    rope = {"rope_type": "default", "rope_theta": file.get("rope.freq_base", DEFAULT_THETA)}
    if may_be_partial:
        rope["partial_rotary_factor"] = file.get("rope.dimension_count", head_dim) / head_dim
    else:
        file.expect("rope.dimension_count", head_dim)
    file.skip("rope.scaling.finetuned")
    length = file.get("rope.scaling.original_context_length") or file["context_length"]
    if file.has_tensor("rope_factors_long.weight"):
        return rope | _longrope(file) | {ORIGINAL_LENGTH: length}
    file.expect("rope.scaling.attn_factor", 1.0)
    file.expect("rope.scaling.type", "none", "linear", "yarn")
    kind = file.get("rope.scaling.type", "linear")
    factor = file.get("rope.scaling.factor", file.get("rope.scale_linear")) or 1.0
    if kind == "yarn":
        stated = {name: file[key] for name, key in YARN_KEYS.items() if key in file.values}
        return rope | stated | {"rope_type": kind, "factor": factor, ORIGINAL_LENGTH: length}
    if kind == "linear" and factor != 1:
        return rope | {"rope_type": kind, "factor": factor}
    if file.has_tensor(DIVISORS):
        divisors = file.vector(DIVISORS)
        if 2 * len(divisors) != file.get("rope.dimension_count", head_dim):
            raise UnsupportedError(UNKNOWN_DIVISORS)
        if divisors.max() > 1e20:
            return rope | _proportional(divisors)
        if (divisors != 1).any():
            return rope | _llama3(divisors, rope["rope_theta"], length // 2)
    return rope


def _longrope(file: Settings) -> dict[str, Any]:
    file.expect("rope.scaling.type", "longrope")
    return {
        "rope_type": "longrope",
        "factor": file["context_length"] / file["rope.scaling.original_context_length"],
        "attention_factor": file.get("rope.scaling.attn_factor", 1.0),
        "long_factor": file.vector("rope_factors_long.weight").tolist(),
        "short_factor": file.vector("rope_factors_short.weight").tolist(),
    }


def _proportional(divisors: torch.Tensor) -> dict[str, Any]:
    """Describe divisors that stop the rotation of the last dimensions."""
    num_rotated = int((divisors == 1).sum())
    if divisors[num_rotated:].min() < 1e20:
        raise UnsupportedError(UNKNOWN_DIVISORS)
    return {"rope_type": "proportional", "partial_rotary_factor": num_rotated / len(divisors)}


def _llama3(divisors: torch.Tensor, theta: float, length: int) -> dict[str, Any]:
    """Find parameters of Llama 3's scaling that give these divisors. Any `length` has some.

    The share of the unscaled frequency rises linearly with the turns that fit into `length`.
    """
    factor = float(divisors.max())
    count = len(divisors)
    turns = length / (2 * math.pi) * theta ** (-torch.arange(count, dtype=torch.float64) / count)
    shares = (factor / divisors - 1) / (factor - 1)
    first, last = int((divisors == 1).sum()), int((divisors < factor).sum()) - 1
    # If fewer than two frequencies lie on the ramp, their neighbours define it.
    for a, b in ((first, last), (first - 1, last), (first, last + 1), (first - 1, last + 1)):
        if 0 <= a < b < count:
            width = float((turns[a] - turns[b]) / (shares[a] - shares[b]))
            low = float(turns[b] - shares[b] * width)
            if low > 0 and torch.allclose(((turns - low) / width).clamp(0, 1), shares, atol=1e-6):
                ramp = {"low_freq_factor": low, "high_freq_factor": low + width}
                return {"rope_type": "llama3", "factor": factor, ORIGINAL_LENGTH: length, **ramp}
    raise UnsupportedError(UNKNOWN_DIVISORS)
