"""The cells of a table by column, so that a large table needs no Python object for each cell.

Shape suffixes: S is the number of samples, and V the number of distinct values.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from functools import cached_property
from typing import Any

import numpy as np
from numpy.typing import DTypeLike, NDArray

from coterie.data.tables.cell_numbers import USUAL_NUMBERS, readings

Numbers = NDArray[np.float64]
# Arrow and Python round these numbers alike, and none of them overflows.
_PLAIN = r"^-?[0-9]{1,30}(\.[0-9]{1,30}([eE][-+]?[0-9]{1,2})?)?$"
_MAY_BE_GROUPED = r"^-?[1-9][0-9]{0,2}\.[0-9]{3}$"
# This matches all that `readings` accepts, and rules out most dates and texts.
_MAY_BE_NUMBER = r"[^ -~]|^ *((?i:true|false)|[-+]?[0-9.,' ]+([eE][-+]?[0-9]+)?) *$"
_WITHOUT_WORDS = r"^[^\p{Sc}\p{Lo}inoINO%]*$"  # It rules out amounts, and most texts beyond ASCII.
NUM_PROBED_ROWS = 20_000


class Column:
    """The cells of a column as text.

    >>> Column(["b", "a", "b"]).distinct
    (['b', 'a'], array([0, 1, 0], dtype=int32))
    """

    def __init__(self, cells: Sequence[str]) -> None:
        self._cells = cells

    def __len__(self) -> int:
        return len(self._cells)

    def __getitem__(self, row: int) -> str:
        return self._cells[row]

    def __iter__(self) -> Iterator[str]:
        return iter(self.tolist())

    def tolist(self) -> list[str]:
        """Return all cells."""
        return list(self._cells)

    def take(self, rows: NDArray[Any]) -> Column:
        """Return the cells in the rows with these indices."""
        return Column([self._cells[row] for row in rows.tolist()])

    @cached_property
    def distinct(self) -> tuple[list[str], NDArray[np.int32]]:
        """The distinct cells in order of appearance, and each row's index among them."""
        codes: dict[str, int] = {}
        codes_S = np.array([codes.setdefault(cell, len(codes)) for cell in self._cells], np.int32)
        return [*codes], codes_S

    def map(self, function: Callable[[str], Any], dtype: DTypeLike) -> NDArray[Any]:
        """Return a function's result for each row, calling it once for each distinct cell."""
        values_V, codes_S = self.distinct
        results_S: NDArray[Any] = np.array([function(value) for value in values_V], dtype)[codes_S]
        return results_S

    def contains(self, pattern: str) -> NDArray[np.bool_]:
        """Return whether each cell has a match of a pattern that Python and Arrow read alike."""
        return self.map(lambda cell: re.search(pattern, cell) is not None, bool)

    def replaced(self, function: Callable[[str], str]) -> Column:
        """Return the column with a function applied to each cell."""
        return Column(self.map(function, object).tolist())

    @cached_property
    def readings(self) -> tuple[Numbers, Numbers]:
        """Each cell's value with a decimal point and with a decimal comma, or else NaN."""
        point_S, comma_S = self.map(readings, np.float64).reshape(-1, 2).T
        return point_S, comma_S

    @property
    def is_number(self) -> NDArray[np.bool_]:
        """Whether each cell is a number with either decimal mark."""
        point_S, comma_S = self.readings
        return ~(np.isnan(point_S) & np.isnan(comma_S))


class ArrowColumn(Column):
    """A column in a chunked Arrow array of strings without nulls."""

    def __init__(self, array: Any) -> None:
        super().__init__(array)
        self.array = array

    def __getitem__(self, row: int) -> str:
        return str(self.array[int(row)].as_py())

    def tolist(self) -> list[str]:
        cells: list[str] = self.map(str, object).tolist()  # Equal cells share one string.
        return cells

    def take(self, rows: NDArray[Any]) -> Column:
        return ArrowColumn(self.array.take(rows)) if len(rows) else Column([])

    @cached_property
    def distinct(self) -> tuple[list[str], NDArray[np.int32]]:
        values_V, codes_S = self._encode()
        return values_V.to_pylist(), codes_S

    def _encode(self) -> tuple[Any, NDArray[np.int32]]:
        encoded = self.array.dictionary_encode().combine_chunks()
        return encoded.dictionary, encoded.indices.to_numpy()

    def contains(self, pattern: str) -> NDArray[np.bool_]:
        from pyarrow import compute

        return np.asarray(compute.match_substring_regex(self.array, pattern), bool)

    def replaced(self, function: Callable[[str], str]) -> Column:
        values_V, codes_S = self.distinct
        return ArrowColumn(as_arrow(Column([*map(function, values_V)])).take(codes_S))

    @cached_property
    def readings(self) -> tuple[Numbers, Numbers]:
        top = self.array[:NUM_PROBED_ROWS]
        if 2 * len(top.unique()) > len(top):
            return _read_numbers(self.array.combine_chunks())
        values_V, codes_S = self._encode()
        point_V, comma_V = _read_numbers(values_V)
        return point_V[codes_S], comma_V[codes_S]


def _read_numbers(array: Any) -> tuple[Numbers, Numbers]:
    """Apply `readings` to an Arrow array. Only unusual numbers pass through Python."""
    from pyarrow import compute

    def matching(rows: NDArray[Any], pattern: str) -> NDArray[Any]:
        return np.compress(
            np.asarray(compute.match_substring_regex(cells(rows), pattern), bool), rows
        )

    def cells(rows: NDArray[Any]) -> Any:
        return array if len(rows) == len(array) else array.take(rows)

    point_S = np.full(len(array), np.nan)
    plain = matching(np.arange(len(array)), _PLAIN)
    point_S[plain] = cells(plain).cast("float64").to_numpy()
    mark_S = compute.find_substring(array, ".").to_numpy()
    comma_S = np.where(mark_S < 0, point_S, np.nan)
    has_three_places_S = (mark_S > 0) & (compute.binary_length(array).to_numpy() == mark_S + 4)
    grouped = matching(np.flatnonzero(has_three_places_S), _MAY_BE_GROUPED)
    comma_S[grouped] = np.round(1000 * point_S[grouped])
    others = matching(np.flatnonzero(np.isnan(point_S)), _MAY_BE_NUMBER)
    for values_S, mark, group in ((point_S, ".", ","), (comma_S, ",", ".")):
        usual = matching(others, f"^{USUAL_NUMBERS[mark]}$")
        bare = compute.replace_substring(cells(usual), group, "")
        values_S[usual] = compute.replace_substring(bare, mark, ".").cast("float64").to_numpy()
    others = matching(others[np.isnan(point_S[others]) & np.isnan(comma_S[others])], _WITHOUT_WORDS)
    point_S[others], comma_S[others] = Column(cells(others).to_pylist()).readings
    return point_S, comma_S


def as_arrow(column: Column) -> Any:
    """Return the cells of a column as a chunked Arrow array."""
    import pyarrow

    if isinstance(column, ArrowColumn):
        return column.array
    return pyarrow.chunked_array([column.tolist()], pyarrow.large_string())


def concatenate(columns: Sequence[Column]) -> Column:
    """Return the cells of several columns, one below the other."""
    if not any(isinstance(column, ArrowColumn) for column in columns):
        return Column([cell for column in columns for cell in column])
    import pyarrow

    return ArrowColumn(pyarrow.chunked_array([c for e in columns for c in as_arrow(e).chunks]))


class ColumnRows(Sequence[tuple[str, ...]]):
    """Presents columns as a sequence of rows."""

    def __init__(self, columns: Sequence[Column], num_rows: int) -> None:
        self.columns = tuple(columns)
        self._num_rows = num_rows

    def __len__(self) -> int:
        return self._num_rows

    def __getitem__(self, index: Any) -> Any:
        found = range(self._num_rows)[index]
        if isinstance(found, range):
            return tuple(self[row] for row in found)
        return tuple(column[found] for column in self.columns)

    def __iter__(self) -> Iterator[tuple[str, ...]]:
        return zip(*self.columns, strict=True) if self.columns else iter([()] * len(self))

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Sequence) and tuple(self) == tuple(other)

    def __repr__(self) -> str:
        return repr(tuple(self))
