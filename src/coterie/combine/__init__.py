"""Aggregation rules: they combine rows, of workers or of tasks, into one.

Every rule takes M rows of shape (N,), each with a weight, mostly its number of samples, and
returns one new row. Rows of weight zero are ignored. Sums depend on their order in the last bit,
so callers sort the rows first. Callers must also leave out rows that are not finite, since
comparisons with NaN are false. All rules raise TrainingError when there are too few rows, or when
a weight is not a finite number of at least zero.

Weights are trusted: a member that claims more than half of all samples determines the median. Give
equal weights where members could lie about them. Robust rules tolerate wrong rows; conflict rules
reconcile correct rows with different goals, such as the gradients of several tasks.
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
    from coterie.combine.conflict import aligned_mtl as aligned_mtl
    from coterie.combine.conflict import cagrad as cagrad
    from coterie.combine.conflict import imtl_g as imtl_g
    from coterie.combine.conflict import mgda as mgda
    from coterie.combine.conflict import nash_mtl as nash_mtl
    from coterie.combine.conflict import pcgrad as pcgrad
    from coterie.combine.conflict import upgrad as upgrad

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

_CONFLICT_RULES = ("aligned_mtl", "cagrad", "imtl_g", "mgda", "nash_mtl", "pcgrad", "upgrad")


def __getattr__(name: str) -> object:
    if name not in _CONFLICT_RULES:  # they need numpy, which the planner does not load
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module("coterie.combine.conflict"), name)
