"""The compact form of a table's rows, which the first layer of the model expands.

A row has one code for each number, listed category and part of a date. The token IDs of its texts
and hashed categories follow, padded with `MISSING`. The codes of a record depend only on that
record and the job, which record-level privacy needs.

Shape suffixes: S is the number of samples, V of distinct values, W of codes, and T of tokens.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from coterie.config.column_spec import DEFAULT_TOKENS, ColumnSpec
from coterie.data.features.column_cells import MISSING, UNKNOWN, category_indices, spelling
from coterie.data.features.dates import PART_SIZES, as_years, date_part
from coterie.data.features.text_tokens import (
    HASHES_PER_CATEGORY,
    Tokenize,
    hash_category,
    hash_words,
)

TEXTS_PER_CALL = 1024


@dataclass(frozen=True)
class Code:
    """A position among `size` bins, or without `fill`, the index of one of `size` values."""

    size: int
    fill: float | None = None  # the position of a missing number


def codes_of(column: ColumnSpec) -> list[Code]:
    """Describe a column's codes, apart from its tokens.

    >>> codes_of(ColumnSpec(name="age", bins=[0, 20, 60]))
    [Code(size=2, fill=1.25)]
    """
    if column.factors:
        return []
    codes = [Code(PART_SIZES[part]) for part in column.date_parts]
    if edges := column.bins or column.years:
        fill = (edges[0] + edges[-1]) / 2 if column.fill is None else column.fill
        codes.append(Code(len(edges) - 1, _positions(np.array(fill), edges).item()))
    return [Code(len(column.categories or ()))] if column.kind == "category" else codes


def num_tokens(column: ColumnSpec) -> int:
    """Return the number of token IDs that a column has in each row."""
    if column.kind == "text":
        return column.max_tokens or DEFAULT_TOKENS
    if column.factors:
        return 1
    return HASHES_PER_CATEGORY if column.num_buckets else 0


def column_of_codes(columns: Sequence[ColumnSpec]) -> list[str]:
    """Return the name of the column from which each code of a row comes."""
    names = [column.name for column in columns for _ in codes_of(column)]
    return names + [column.name for column in columns for _ in range(num_tokens(column))]


def encode_compact(
    values: Mapping[str, Any], columns: Sequence[ColumnSpec], tokenize: Tokenize | None = None
) -> NDArray[np.float32]:
    """Return the codes of each row. `values` holds numbers, dates in seconds, and other cells.

    >>> encode_compact({"age": [30, np.nan]}, [ColumnSpec(name="age", bins=[0, 20, 60])]).tolist()
    [[1.25], [-1.0]]
    """
    start = sum(len(codes_of(column)) for column in columns)
    shape = len(values[columns[0].name]), start + sum(map(num_tokens, columns))
    codes_SW = np.empty(shape, np.float32)
    for place, codes_S in enumerate(each for c in columns for each in _codes(values[c.name], c)):
        codes_SW[:, place] = codes_S
    for column in filter(num_tokens, columns):
        cells, indices_S = values[column.name].distinct
        tokens_VT = np.full((len(cells), num_tokens(column)), MISSING, np.float32)
        for row, tokens in enumerate(_tokens(cells, column, tokenize)):
            tokens_VT[row, : len(tokens)] = tokens
        codes_SW[:, start : start + num_tokens(column)] = tokens_VT[indices_S]
        start += num_tokens(column)
    return codes_SW


def _codes(values: Any, column: ColumnSpec) -> Iterator[NDArray[Any]]:
    if column.kind == "category" and not column.factors:
        yield category_indices(values, column.categories or ())
    for part in column.date_parts:
        yield np.where(np.isnan(values), MISSING, date_part(np.nan_to_num(values), part))
    if column.years:
        yield _positions(as_years(values), column.years)
    if column.bins:
        yield _positions(values, column.bins)


def _positions(values_S: NDArray[Any], edges: Sequence[float]) -> NDArray[Any]:
    positions_S = np.interp(values_S, edges, range(len(edges)))
    return np.asarray(np.where(np.isnan(values_S), MISSING, positions_S))


def _tokens(
    cells: Sequence[str], column: ColumnSpec, tokenize: Tokenize | None
) -> Iterator[list[int]]:
    num_buckets = column.num_buckets
    limit = num_tokens(column)
    if column.kind == "category":
        indices_V = category_indices(cells, column.categories or ())
        for cell, index in zip(cells, indices_V, strict=True):
            is_hashed = index == UNKNOWN and num_buckets
            hashes = hash_category(spelling(cell), num_buckets) if is_hashed else []
            yield [num_buckets + index] if column.factors and index >= 0 else hashes[:limit]
    elif tokenize is None:
        yield from (hash_words(cell, num_buckets, limit, bool(column.subwords)) for cell in cells)
    else:
        for start in range(0, len(cells), TEXTS_PER_CALL):
            yield from tokenize([c.strip() for c in cells[start : start + TEXTS_PER_CALL]], limit)
