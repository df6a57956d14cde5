"""Finds the rows of a table that have the same values, apart from case, spacing and zeros.

Shape suffixes: S is the number of samples.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from hashlib import blake2b
from typing import Any

import numpy as np
from numpy.typing import NDArray

from coterie.data.samples.split_record import Hashes, contains
from coterie.data.tables.column import Column

MAX_HASHED_CHARS = 1_000_000  # Texts that agree this far count as duplicates.
_MULTIPLIER = np.uint64(0x9E3779B97F4A7C15)


def hash_cells(cells: Column, rows_S: NDArray[Any]) -> Hashes:
    """Hash the cells in these rows, in the same way on every machine."""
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


def hash_values(values_S: NDArray[Any]) -> Hashes:
    """Hash numbers or times that have been parsed. NaN counts as an empty cell.

    A spreadsheet saves fewer digits than pandas, so fractions count only as far as float32 holds
    them. Larger values, such as times and codes, keep all their digits.

    >>> a, b, c, d = hash_values(np.array([4.466666666666667, 4.46666666666667, 2**30, 2**30 + 1]))
    >>> bool(a == b), bool(c == d)
    (True, False)
    """
    numbers_S = values_S.astype(np.float64)
    is_small_S = np.abs(numbers_S) < 2**24
    numbers_S[is_small_S] = numbers_S[is_small_S].astype(np.float32)
    hashes_S: NDArray[np.int64] = (numbers_S + 0.0).view(np.int64)
    hashes_S[np.isnan(values_S)] = _hash_text("")
    return hashes_S.view(np.uint64)


def _hash_text(cell: str) -> int:
    words = cell[:MAX_HASHED_CHARS].casefold().split()
    digest = blake2b(" ".join(words).encode(errors="replace"), digest_size=8).digest()
    return int.from_bytes(digest, signed=True)


def combine(columns: Iterable[Hashes]) -> Hashes:
    """Return a hash of each row from the hashes of its cells."""
    total_S = np.zeros(1, np.uint64)
    for hashes_S in columns:
        total_S = total_S + hashes_S
        for shift in (32, 29):
            total_S = (total_S ^ (total_S >> np.uint64(shift))) * _MULTIPLIER
    return total_S


def first_equal(hashes_S: Hashes) -> NDArray[np.int64]:
    """Return for each hash the position of the first one that equals it.

    >>> first_equal(hash_cells(Column(["a", "1", " A", "1.0"]), np.arange(4)))
    array([0, 1, 0, 1])
    """
    ordered_S = np.sort(hashes_S)
    first_S = np.arange(len(hashes_S))
    places = np.flatnonzero(contains(ordered_S[1:][ordered_S[1:] == ordered_S[:-1]], hashes_S))
    _, firsts, groups = np.unique(hashes_S[places], return_index=True, return_inverse=True)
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
