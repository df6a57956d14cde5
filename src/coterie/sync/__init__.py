"""Synchronisation strategies, which define how agents combine their updates.

This package does not import torch, so the coordinator can parse and price a strategy without it.
"""

from __future__ import annotations

from coterie.sync.aggregation import AggregationRule
from coterie.sync.codecs import Codec, ErrorFeedback, Pack, Sketch
from coterie.sync.exchange import Exchange, Payload, Reduce
from coterie.sync.outer_optimizers import Outer
from coterie.sync.parser import parse
from coterie.sync.recipes import RECIPES, TRANSFORMS
from coterie.sync.strategy import Strategy, chain
from coterie.sync.transforms import Clip, Every, Only, Timed, Transform

__all__ = [
    "RECIPES",
    "TRANSFORMS",
    "AggregationRule",
    "Clip",
    "Codec",
    "ErrorFeedback",
    "Every",
    "Exchange",
    "Only",
    "Outer",
    "Pack",
    "Payload",
    "Reduce",
    "Sketch",
    "Strategy",
    "Timed",
    "Transform",
    "chain",
    "parse",
]
