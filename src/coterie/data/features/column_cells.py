"""Recognises missing values, and matches the cells of a column with categories."""

from __future__ import annotations

import unicodedata
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from typing import Any

import numpy as np
from numpy.typing import NDArray

from coterie.data.tables.column import Column
from coterie.data.tables.csv_table import CsvTable, is_missing

MISSING, UNKNOWN = -1, -2  # in place of the index of a category
# These mark missing inputs, but as labels they are more often classes.
CLASS_WORDS = ("none", "-")
MAX_WRONG_SHARE = 0.1  # Up to this share of words among numbers or dates are taken for mistakes.
MAX_SAMPLED_CHARS = 50_000
NUM_SAMPLED = 1000
FEW_VALUES = 20


def spelling(name: str) -> str:
    """Return a form of a name that ignores case, spacing and the format of numbers.

    >>> spelling(" New  York"), spelling("7,0")
    ('new york', '7.0')
    """
    with suppress(ValueError):
        # Longer codes would collide, and so would 1_12 and 11_2, which Python reads as 112.
        if "_" not in name and abs(number := float(name.replace(",", "."))) < 2**53:
            return repr(number)
    return unicodedata.normalize("NFKC", " ".join(name.split()).casefold())


def is_blank(cell: str) -> bool:
    """Check whether a cell is empty or holds a marker for a missing value."""
    return not cell.lstrip() or (is_missing(cell) and "inf" not in cell.lower())


def lacks_label(cell: str) -> bool:
    """Check whether a cell that should hold a class is missing."""
    return is_blank(cell) and cell.strip().lower() not in CLASS_WORDS


@lru_cache(maxsize=4096)
def _index_of(categories: tuple[str, ...]) -> Callable[[str], int | None]:
    exact = {name: index for index, name in enumerate(categories)}
    counts = Counter(map(spelling, categories))
    similar = {key: n for name, n in exact.items() if counts[key := spelling(name)] == 1}
    return lambda cell: (
        exact[name] if (name := cell.strip()) in exact else similar.get(spelling(cell))
    )


def category_indices(
    cells: Iterable[str], categories: Sequence[str], is_absent: Callable[[str], bool] = is_blank
) -> NDArray[np.int64]:
    """Return the index of each cell's category, or else `MISSING` or `UNKNOWN`.

    >>> category_indices(["B", "?", "c", "None"], ["a", "b", "none"])
    array([ 1, -1, -2,  2])
    """
    index_of = _index_of(tuple(categories))

    def find(cell: str) -> int:
        index = index_of(cell)
        return index if index is not None else MISSING if is_absent(cell) else UNKNOWN

    return (cells if isinstance(cells, Column) else Column([*cells])).map(find, np.int64)


def without_marks(table: CsvTable, marks: Mapping[str, Sequence[str] | None]) -> CsvTable:
    """Empty the cells that hold one of their column's marks for a missing value.

    >>> without_marks(CsvTable(("a",), [("-999.0",), ("1",)], [2, 3]), {"a": ["-999"]}).column("a")
    ['', '1']
    """

    def emptied(cells: Column, own: Sequence[str]) -> Column:
        spellings = {*map(spelling, own)}
        return cells.replaced(lambda cell: "" if spelling(cell) in spellings else cell)

    changed = {n: emptied(table.cells(n), own) for n in table.names if (own := marks.get(n))}
    return table.with_cells(changed) if changed else table


def count_cells(cells: Column, rows: NDArray[Any] | slice = slice(None)) -> Counter[str]:
    """Count how often each cell occurs in these rows."""
    values, codes = cells.distinct
    counts = np.bincount(codes[rows], minlength=len(values)).tolist()
    return Counter({value: num for value, num in zip(values, counts, strict=True) if num})


def sample_cells(cells: Column) -> list[str]:
    """Return the starts of cells from all over a column, without missing values."""
    return [cell[:MAX_SAMPLED_CHARS] for cell in _whole_cells(cells)]


def _whole_cells(cells: Column) -> list[str]:
    if len(cells) <= NUM_SAMPLED:
        return [cell for cell in cells if not is_blank(cell)]
    rows = np.random.RandomState(0).randint(len(cells), size=NUM_SAMPLED)
    sample = [cell for cell in cells.take(rows) if not is_blank(cell)]
    if 10 * len(sample) < NUM_SAMPLED:
        return [cell for cell in cells.distinct[0][:NUM_SAMPLED] if not is_blank(cell)]
    return sample


def locate(table: CsvTable, name: str, row: int | np.integer[Any]) -> str:
    """Quote a cell and its line for a message."""
    cell = table.cells(name)[int(row)]
    line = table.line_numbers[int(row)]
    return f"{cell.strip()!r:.60} in {table.row_word} {line}"
