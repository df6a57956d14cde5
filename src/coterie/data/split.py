"""Chooses the samples that are held out, in the same way on every machine.

Shape suffixes: S is the number of samples, and G the number of groups.
"""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from coterie.errors import JobError


def choose_held_out(targets_S: NDArray[Any], fraction: float) -> NDArray[np.bool_]:
    """Choose the same rows on every machine, with an equal share of each class.

    >>> targets_S = np.arange(20) // 15
    >>> targets_S[choose_held_out(targets_S, 0.2)]
    array([0, 0, 0, 1])
    """
    order_S = np.random.RandomState(0).permutation(len(targets_S))  # Its stream never changes.
    if targets_S.dtype.kind == "i":
        order_S = order_S[np.argsort(targets_S[order_S], kind="stable")]
    is_chosen_S = np.empty(len(targets_S), bool)
    is_chosen_S[order_S] = np.diff(np.floor(np.arange(len(order_S) + 1) * fraction + 0.5)) > 0
    if min(is_chosen_S.sum(), (~is_chosen_S).sum()) < 2:
        raise JobError(
            f"{len(targets_S)} labelled rows are too few to hold out {fraction:.0%} of them and "
            "train on the rest. Add more rows."
        )
    return is_chosen_S
