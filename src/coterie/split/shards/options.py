"""The settings with which a shard is built."""

from __future__ import annotations

from dataclasses import dataclass

import torch

from coterie.config.language_model import LoraSpec


@dataclass(frozen=True)
class ShardOptions:
    """What a shard trains, and how it stores and computes. Trained weights are always float32."""

    bits: int = 32  # of frozen weights; the ends of a model keep at least 16, or 8 as integers
    lora: LoraSpec | None = None
    trains_all: bool = False
    seed: int = 0  # of the initial weights
    device: str | torch.device = "cpu"
    dtype: torch.dtype = torch.float32  # of the computation
    uses_integers: bool = False  # for 8 and 4 bits, instead of the formats of bitsandbytes
