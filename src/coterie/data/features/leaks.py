"""Finds columns that number the rows or give the label away, and so inflate the held-out score.

Shape suffixes: S is the number of samples, and C the number of columns.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from coterie.data.features.column_types import TypedColumn
from coterie.data.features.duplicates import hash_cells
from coterie.data.tables.csv_table import list_columns

MIN_ROWS, MAX_ROWS, MAX_CELLS = 30, 20_000, 4_000_000  # of the sample that is examined
MIN_CONSECUTIVE = 20  # Measurements with this many consecutive values would also have equal ones.
MAX_YEARS = 300  # Fewer consecutive numbers that start above 1 may be years or ages.
# These are fractions of the error of a prediction from a random row.
MAX_CLASS_ERROR = 0.04
MAX_NUMBER_ERROR = 0.01
MAX_LINEAR_ERROR = 1e-6
MAX_LINEAR_COLUMNS = 100
MIN_CORRELATION = 0.05


def are_unique_integers(values_S: NDArray[Any]) -> bool:
    """Check whether all values are whole, and none repeats."""
    parts = values_S[:1000], values_S  # The first rows rule out most columns.
    return all((each == each.round()).all() and np.diff(np.sort(each)).all() for each in parts)


def is_row_number(values_S: NDArray[Any]) -> bool:
    """Check whether a column numbers the rows, even if they were shuffled or filtered since.

    >>> is_row_number(np.delete(np.arange(50.0), 8)), is_row_number(np.arange(1970.0, 2020))
    (True, False)
    """
    if not are_unique_integers(values_S):
        return False
    num_consecutive = int((np.diff(np.sort(values_S)) == 1).sum())
    if values_S.min() in (0, 1):
        return num_consecutive >= MIN_CONSECUTIVE or bool((np.diff(values_S) == 1).all())
    return num_consecutive >= MAX_YEARS and bool(values_S.min() > 0)


def follows_label(values_S: NDArray[Any], targets_S: NDArray[Any]) -> bool:
    """Check whether the ranks of a column are correlated with the label beyond chance."""
    is_present_S = ~np.isnan(values_S)
    ranks = [
        np.sort(each).searchsorted(each)
        for each in (values_S[is_present_S], targets_S[is_present_S])
    ]
    if not is_present_S.any() or not all(map(np.ptp, ranks)):
        return False
    return bool(
        abs(np.corrcoef(*ranks)[0, 1]) > max(MIN_CORRELATION, 3 / is_present_S.sum() ** 0.5)
    )


def note_leaks(
    inputs: Mapping[str, TypedColumn], label: str, targets_S: NDArray[Any], rows: NDArray[Any]
) -> list[str]:
    """Warn about suspicious inputs. `rows` are the training rows without duplicates."""
    if len(rows) < MIN_ROWS:
        return []
    rows = np.random.RandomState(0).permutation(rows)[: min(MAX_ROWS, MAX_CELLS // len(inputs))]
    numbers = {n: c.values for n, c in inputs.items() if c.keys["type"] == "number"}
    targets = targets_S[rows]
    notes = []
    if counters := [name for name, values_S in numbers.items() if _may_count_rows(values_S)]:
        notes.append(
            f"The values of {list_columns(counters)} look like row numbers. If they are, leave "
            "them out with --ignore."
        )
    # With ranks, a few extreme labels cannot hide a leak.
    ranks = targets if targets.dtype.kind == "i" else np.sort(targets).searchsorted(targets) / 1.0
    names = [name for name, column in inputs.items() if _reveals(column, rows, ranks)]
    if len(numbers) <= min(MAX_LINEAR_COLUMNS, len(rows) // 5):
        names += _linear_terms({n: v[rows] for n, v in numbers.items()}, targets)
    if listed := list_columns([*dict.fromkeys(names)]):
        notes.append(
            f"The label {label} follows almost exactly from {listed}. "
            "If a column is not known at prediction time, leave it out with --ignore."
        )
    return notes


def _may_count_rows(values_S: NDArray[Any]) -> bool:
    if not are_unique_integers(values_S):
        return False
    is_sorted = np.ptp(np.sign(np.diff(values_S))) == 0
    return bool(is_sorted or (np.diff(np.sort(values_S)) == 1).sum() >= MIN_CONSECUTIVE)


def _reveals(column: TypedColumn, rows: NDArray[Any], targets_S: NDArray[Any]) -> bool:
    """Check whether shuffled rows with equal or adjacent values have nearly the same label."""
    is_ordered = isinstance(column.values, np.ndarray)
    values_S = column.values[rows] if is_ordered else hash_cells(column.values, rows)
    order_S = np.argsort(values_S, kind="stable")
    values_S, steps, chance = values_S[order_S], np.diff(targets_S[order_S]), np.diff(targets_S)
    if np.count_nonzero(chance) < MIN_ROWS // 2:
        return False
    if (is_equal := values_S[1:] == values_S[:-1]).mean() > (0.9 if is_ordered else 0.5):
        if np.ptp(targets_S[order_S][1:][is_equal]):
            steps = steps[is_equal]
    elif not is_ordered:
        return False
    if targets_S.dtype.kind == "i":
        return bool((steps != 0).mean() <= MAX_CLASS_ERROR * (chance != 0).mean())
    return bool(np.square(steps).mean() <= MAX_NUMBER_ERROR * np.square(chance).mean())


def _linear_terms(numbers: Mapping[str, NDArray[Any]], targets_S: NDArray[Any]) -> list[str]:
    """Return the columns of which the label is a weighted sum, such as the parts of a total."""
    names = [name for name, values_S in numbers.items() if 0 < values_S.std() < np.inf]
    if not names or not np.ptp(targets_S):
        return []
    all_SC = np.stack([targets_S, *(numbers[name] for name in names)], axis=1)
    all_SC = (all_SC - all_SC.mean(axis=0)) / all_SC.std(axis=0)
    weights_C = np.linalg.lstsq(all_SC[:, 1:], all_SC[:, 0], rcond=None)[0]
    if np.square(all_SC[:, 1:] @ weights_C - all_SC[:, 0]).mean() > MAX_LINEAR_ERROR:
        return []
    return [name for name, weight in zip(names, weights_C, strict=True) if abs(weight) > 1e-3]
