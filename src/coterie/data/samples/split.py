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
    is_chosen_S = _stratified(targets_S, fraction)
    if min(is_chosen_S.sum(), (~is_chosen_S).sum()) < 2:
        raise JobError(
            f"{len(targets_S)} labelled rows are too few to hold out {fraction:.0%} of them and "
            "train on the rest. Add more rows."
        )
    return is_chosen_S


def _stratified(targets_S: NDArray[Any], fraction: float) -> NDArray[np.bool_]:
    order_S = np.random.RandomState(0).permutation(len(targets_S))  # Its stream never changes.
    if targets_S.dtype.kind == "i":
        order_S = order_S[np.argsort(targets_S[order_S], kind="stable")]
    is_chosen_S = np.empty(len(targets_S), bool)
    is_chosen_S[order_S] = np.diff(np.floor(np.arange(len(order_S) + 1) * fraction + 0.5)) > 0
    return is_chosen_S


def choose_groups(
    first_S: NDArray[Any], targets_S: NDArray[Any], fraction: float, name: str
) -> NDArray[np.bool_]:
    """Choose a fraction of the groups. `first_S` is the first sample of each sample's group."""
    firsts_G = np.flatnonzero(first_S == np.arange(len(first_S)))
    is_chosen_S = np.zeros(len(first_S), bool)
    is_chosen_S[firsts_G] = _stratified(targets_S[firsts_G], max(fraction, 1 / len(firsts_G)))
    return _checked(is_chosen_S[first_S], name)


def choose_latest(times_S: NDArray[Any], fraction: float, name: str) -> NDArray[np.bool_]:
    """Choose the latest samples, and keep equal times on one side.

    >>> choose_latest(np.array([3, 1, 2, 3, 1]), 0.2, "day").tolist()
    [True, False, False, True, False]
    """
    times_G, counts_G = np.unique(times_S, return_counts=True)
    misses = np.abs(counts_G.cumsum()[:-1] - (1 - fraction) * len(times_S))
    return _checked(times_S > times_G[misses.argmin() if len(misses) else 0], name)


def _checked(is_chosen_S: NDArray[np.bool_], name: str) -> NDArray[np.bool_]:
    if min(is_chosen_S.sum(), (~is_chosen_S).sum()) < 2:
        raise JobError(
            f"There are too few different values of {name} to hold out some rows and train on the "
            "rest. Add more rows, or choose another split."
        )
    return is_chosen_S
