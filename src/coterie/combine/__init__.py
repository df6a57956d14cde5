"""Aggregation rules, which combine the update vectors of several agents or tasks into one.

Every rule takes `rows`, a sequence of M tensors of shape (N,), and `weight_M`, their M weights,
which are usually sample counts. It returns a new tensor of shape (N,). Rows with weight zero are
ignored. A rule raises `TrainingError` if there are too few rows, or if a weight is negative or not
finite. Callers must leave out rows that are not finite, and should sort the rows, because the last
bit of a sum depends on their order.

Robust rules tolerate faulty rows. Conflict rules reconcile correct rows with different goals, such
as the gradients of several tasks. Weights are trusted: an agent that claims more than half of all
samples determines the median. Use equal weights if agents could lie about them.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING

from coterie.combine.classes import class_means, nearness
from coterie.combine.robust import (
    centred_clip,
    fltrust,
    kin,
    krum,
    median,
    multi_krum,
    trimmed_mean,
)
from coterie.combine.rows import mean

if TYPE_CHECKING:
    from coterie.combine.conflict import aligned_mtl, cagrad, imtl_g, mgda, nash_mtl, pcgrad, upgrad

__all__ = [
    "aligned_mtl",
    "cagrad",
    "centred_clip",
    "class_means",
    "fltrust",
    "imtl_g",
    "kin",
    "krum",
    "mean",
    "median",
    "mgda",
    "multi_krum",
    "nash_mtl",
    "nearness",
    "pcgrad",
    "trimmed_mean",
    "upgrad",
]


def __getattr__(name: str) -> object:
    if name not in __all__:  # conflict rules need numpy, which the planner does not load
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module("coterie.combine.conflict"), name)
