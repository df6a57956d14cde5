"""Codecs, which compress updates, and error feedback, which corrects their error over time."""

from __future__ import annotations

from coterie.sync.codecs.base import Codec, ErrorFeedback, Pack, Sketch
from coterie.sync.codecs.low_rank import PowerSGD
from coterie.sync.codecs.quantization import E3M0, Bf16, Fp16, Int4, Int8, Sign, Stochastic
from coterie.sync.codecs.rotated_sign import RotatedSign
from coterie.sync.codecs.sparse import ChunkTopK, RandomK, TopK

__all__ = [
    "E3M0",
    "Bf16",
    "ChunkTopK",
    "Codec",
    "ErrorFeedback",
    "Fp16",
    "Int4",
    "Int8",
    "Pack",
    "PowerSGD",
    "RandomK",
    "RotatedSign",
    "Sign",
    "Sketch",
    "Stochastic",
    "TopK",
]
