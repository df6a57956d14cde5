"""Finds the columns that name things, such as users and items, even if they hold whole numbers.

Rows with the same ID have similar labels, but rows with adjacent IDs do not.

Shape suffixes: S is the number of samples, V of distinct values, and K of targets.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from coterie.data.features.column_cells import FEW_VALUES
from coterie.data.features.column_types import TypedColumn
from coterie.data.features.leaks import MIN_CORRELATION

MANY_VALUES = 100
MIN_ROWS_PER_VALUE = 3
MIN_SEEN_SHARE = 0.1  # A category cannot help if nearly all held-out rows have new values.
MAX_EXAMINED_CLASSES = 5
PRIOR_ROWS = 3  # The mean label of a rare value is shrunk towards that of all rows.


def find_ids(
    inputs: Mapping[str, TypedColumn],
    targets_S: NDArray[Any],
    train: NDArray[Any],
    held_out: NDArray[Any],
) -> tuple[list[str], list[str]]:
    """Return the columns of IDs, and the decisions to print. Only training labels are read."""
    train = np.random.RandomState(0).permutation(train)
    codes = {n: c for n in inputs if (c := _codes(inputs[n], train, held_out)) is not None}
    targets_SK = _centred(targets_S[train])
    chance = max(MIN_CORRELATION, 6 / len(train) ** 0.5)
    ids = list[str]()
    notes = []
    for name in sorted(codes, key=lambda name: -codes[name].max()):
        own, adjacent = _correlations(codes[name], targets_SK)
        # A user's age also tells users apart, but it has to stay a number for new users.
        if any(_determines(codes[other], codes[name]) for other in ids):
            continue
        # Sizes, such as those of disks, have irregular prices, but their order still matters.
        if codes[name].max() < MANY_VALUES and 2 * _trend(codes[name], targets_SK) > own:
            continue
        ids += [name] * (is_id := own > max(chance, 2 * adjacent))
        is_unclear = max(own, adjacent) < chance and codes[name].max() > MANY_VALUES
        if inputs[name].keys["type"] == "number" and (is_id or is_unclear):
            notes.append(
                f"{name} is read as a {'category' if is_id else 'number'}. On rows set aside, the "
                f"label has a correlation of {own:.2f} with that of the same {name}, and of "
                f"{adjacent:.2f} with that of the next one. You can change its `type` in the job."
            )
    return ids, notes


def _codes(column: TypedColumn, train: NDArray[Any], held_out: NDArray[Any]) -> NDArray[Any] | None:
    """Return the rank of each training row's value, or None if the column cannot hold IDs."""
    if column.keys["type"] == "category" and len(column.values.distinct[0]) > MANY_VALUES:
        names, codes_S = column.values.distinct
        values_S = np.random.RandomState(0).permutation(len(names))[codes_S]  # They have no order.
    elif column.keys["type"] == "number" and "unit" not in column.keys:
        if any((part % 1 > 0).any() for part in (column.values[:1000], column.values)):
            return None
        values_S = column.values
    else:
        return None
    values_V, ranks_S, counts_V = np.unique(
        values_S[train], return_inverse=True, return_counts=True
    )
    is_seen = np.isin(values_S[held_out], values_V).sum() >= MIN_SEEN_SHARE * len(held_out)
    repeats = FEW_VALUES < len(values_V) <= len(train) / MIN_ROWS_PER_VALUE
    # In an amount, one frequent value such as 0 often differs from its neighbours.
    return ranks_S if is_seen and repeats and 4 * counts_V.max() < len(train) else None


def _centred(targets_S: NDArray[Any]) -> NDArray[Any]:
    if targets_S.dtype.kind == "i":
        targets_SK = targets_S[:, None] == np.bincount(targets_S).argsort()[-MAX_EXAMINED_CLASSES:]
    else:  # With ranks, a few extreme labels cannot decide.
        targets_SK = np.sort(targets_S).searchsorted(targets_S)[:, None]
    return np.asarray(targets_SK - targets_SK.mean(axis=0))


def _correlations(codes_S: NDArray[Any], targets_SK: NDArray[Any]) -> tuple[float, float]:
    """Predict every second row from the others with the same value, and with the next value."""
    size = codes_S.max() + 2
    sums_VK = np.stack([np.bincount(codes_S[::2], each, size) for each in targets_SK[::2].T], 1)
    means_VK = sums_VK / (np.bincount(codes_S[::2], minlength=size)[:, None] + PRIOR_ROWS)
    actual = targets_SK[1::2]
    own, adjacent = (
        float(np.vdot(found, actual) / (np.linalg.norm(found) * np.linalg.norm(actual) or 1))
        for found in (means_VK[codes_S[1::2]], means_VK[codes_S[1::2] + 1])
    )
    return own, adjacent


def _trend(codes_S: NDArray[Any], targets_SK: NDArray[Any]) -> float:
    """Return how strongly the targets correlate with the rank of a value."""
    ranks_S = codes_S - codes_S.mean()
    scale = np.linalg.norm(ranks_S) * np.linalg.norm(targets_SK)
    return float(np.linalg.norm(ranks_S @ targets_SK) / (scale or 1))


def _determines(codes_S: NDArray[Any], others_S: NDArray[Any]) -> bool:
    others_V = np.zeros(codes_S.max() + 1, others_S.dtype)
    others_V[codes_S] = others_S
    return np.array_equal(others_V[codes_S], others_S)
