"""Synchronisation strategies, which define how agents combine their updates.

This package does not import torch, so the coordinator can parse and price a strategy without it.
"""

from __future__ import annotations

from coterie.sync.aggregation import (
    AggregationRule,
    CentredClip,
    Kin,
    Krum,
    Mean,
    Median,
    MultiKrum,
    TrimmedMean,
)
from coterie.sync.async_server import Merge, Push
from coterie.sync.codecs import (
    E3M0,
    Bf16,
    ChunkTopK,
    Codec,
    ErrorFeedback,
    Fp16,
    Int4,
    Int8,
    Pack,
    PowerSGD,
    RandomK,
    RotatedSign,
    Sign,
    Sketch,
    Stochastic,
    TopK,
)
from coterie.sync.exchange import Exchange, Payload, Reduce
from coterie.sync.gossip import Gossip, Pairs
from coterie.sync.groups import Islands, Pipeline
from coterie.sync.outer_optimizers import DelayedNesterov, Outer, OuterAdam, OuterYogi
from coterie.sync.parser import parse
from coterie.sync.privacy import Noise
from coterie.sync.recipes import RECIPES, TRANSFORMS
from coterie.sync.strategy import Strategy, chain
from coterie.sync.transforms import Clip, Discount, DyLU, Even, Every, Only, Prox, Timed, Transform

__all__ = [
    "E3M0",
    "RECIPES",
    "TRANSFORMS",
    "AggregationRule",
    "Bf16",
    "CentredClip",
    "ChunkTopK",
    "Clip",
    "Codec",
    "DelayedNesterov",
    "Discount",
    "DyLU",
    "ErrorFeedback",
    "Even",
    "Every",
    "Exchange",
    "Fp16",
    "Gossip",
    "Int4",
    "Int8",
    "Islands",
    "Kin",
    "Krum",
    "Mean",
    "Median",
    "Merge",
    "MultiKrum",
    "Noise",
    "Only",
    "Outer",
    "OuterAdam",
    "OuterYogi",
    "Pack",
    "Pairs",
    "Payload",
    "Pipeline",
    "PowerSGD",
    "Prox",
    "Push",
    "RandomK",
    "Reduce",
    "RotatedSign",
    "Sign",
    "Sketch",
    "Stochastic",
    "Strategy",
    "Timed",
    "TopK",
    "Transform",
    "TrimmedMean",
    "chain",
    "parse",
]
