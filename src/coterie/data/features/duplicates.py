"""Finds the rows of a table that have the same values, apart from case, spacing and zeros.

Shape suffixes: S is the number of samples.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from coterie.data.tables.cell_numbers import is_number
from coterie.data.tables.column import Column

Hashes = NDArray[np.uint64]
MAX_HASHED_CHARS = 1_000_000  # Texts that agree this far count as duplicates.
_MULTIPLIER = np.uint64(0x9E3779B97F4A7C15)


def hash_cells(cells: Column, rows_S: NDArray[Any]) -> Hashes:
    """Hash the cells in these rows. The hashes of texts differ between processes."""
    if 2 * len(rows_S) < len(cells):
        cells, rows_S = cells.take(rows_S), np.arange(len(rows_S))
    point_S, comma_S = (each[rows_S] for each in cells.readings)
    numbers_S = np.where(np.isnan(point_S), comma_S, point_S) + 0.0  # This turns -0 into 0.
    words = np.flatnonzero(~(np.abs(numbers_S) < 2**53))  # Longer codes would be rounded.
    hashes_S: NDArray[np.int64] = numbers_S.view(np.int64)
    if 2 * len(words) > len(cells):
        hashes_S[words] = cells.map(_hash_text, np.int64)[rows_S[words]]
    else:
        hashes_S[words] = cells.take(rows_S[words]).map(_hash_text, np.int64)
    return hashes_S.view(np.uint64)


def _hash_text(cell: str) -> int:
    words = cell[:MAX_HASHED_CHARS].casefold().split()
    return hash(" ".join(["text", *words]))  # "" would have the hash of 0.


def combine(columns: Iterable[Hashes]) -> Hashes:
    """Return a hash of each row from the hashes of its cells."""
    total_S = np.zeros(1, np.uint64)
    for hashes_S in columns:
        total_S = total_S + hashes_S
        for shift in (32, 29):
            total_S = (total_S ^ (total_S >> np.uint64(shift))) * _MULTIPLIER
    return total_S


def first_equal(columns: Sequence[Column], rows_S: NDArray[Any]) -> NDArray[np.int64]:
    """Return for each of these rows the position of the first one with the same values.

    >>> first_equal([Column(["a", "b", " A"]), Column(["1", "1", "1.0"])], np.arange(3))
    array([0, 1, 0])
    """
    first_S = np.arange(len(rows_S))
    places = first_S.copy()
    hashes = np.zeros(len(rows_S), np.uint64)
    # Numbers are cheap to hash, and usually leave few rows for which the texts matter.
    for num, cells in enumerate(sorted(columns, key=lambda each: not is_number(each[0])), start=1):
        hashes = combine([hashes, hash_cells(cells, rows_S[places])])
        if num % 3 == 0 or not is_number(cells[0]):
            _, groups, sizes = np.unique(hashes, return_inverse=True, return_counts=True)
            places = places[sizes[groups] > 1]
            hashes = hashes[sizes[groups] > 1]
            if not len(places):
                return first_S
    _, firsts, groups = np.unique(hashes, return_index=True, return_inverse=True)
    first_S[places] = places[firsts[groups]]
    return first_S


def count_chance_repeats(columns: Sequence[Column], rows_S: NDArray[Any]) -> int:
    """Count the rows that would repeat if the columns were independent."""
    return count_shuffled_repeats(hash_cells(each, rows_S) for each in columns)


def count_shuffled_repeats(columns: Iterable[Hashes]) -> int:
    """Shuffle each column of hashes, and count the rows that repeat."""
    random = np.random.RandomState(0)
    hashes_S = np.sort(combine(map(random.permutation, columns)))
    return int((hashes_S[1:] == hashes_S[:-1]).sum())
