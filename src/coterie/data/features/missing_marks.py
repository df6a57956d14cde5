"""Finds the marks with which columns of numbers or dates leave out a value."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping, Sequence

import numpy as np

from coterie.data.features.column_cells import FEW_VALUES, count_cells, is_blank
from coterie.data.features.column_dates import fit_language, is_date_or_time
from coterie.data.features.month_names import in_english
from coterie.data.tables.cell_amounts import unit_of, with_minus
from coterie.data.tables.column import Column
from coterie.data.tables.csv_table import CsvTable, is_number, list_columns

MAX_MARKS = 5
MAX_MARK_CHARS = 20
NUM_PROBED_ROWS = 200
_DIGIT = "[0-9\uff10-\uff19\u0660-\u0669\u06f0-\u06f9]"
_PUNCTUATION = re.compile("[-\u2010-\u2015\u2212\uff0d\u30fc/\uff0f\\\\.…?\uff1f*_]+")


def fit_marks(table: CsvTable, names: Sequence[str], label: str) -> dict[str, list[str]]:
    """Return the marks of these columns. A word that is a mark in one input is one in all."""
    marks = {name: find_marks(table.cells(name), name != label) for name in names}
    words = {mark for each in marks.values() for mark in each if not _PUNCTUATION.fullmatch(mark)}
    for name in (name for name in names if words and name != label and not marks[name]):
        marks[name] = find_marks(table.cells(name), False, words)
    return {name: each for name, each in marks.items() if each}


def find_marks(cells: Column, allows_word: bool, known: Collection[str] = ()) -> list[str]:
    """Return the punctuation, and one repeated word, that stand in the place of values.

    The model sees that a value is missing, so one word keeps its meaning. Several would merge.

    >>> find_marks(Column([*map(str, range(30)), "--", "无", "无"]), allows_word=True)
    ['--', '无']
    """
    rows = np.flatnonzero(~cells.is_number)
    if not len(rows):
        return []
    rows = rows[~cells.take(rows).contains(_DIGIT)]
    valued = np.delete(np.arange(len(cells)), rows)
    probed = set(cells.take(valued[:: 1 + len(valued) // NUM_PROBED_ROWS]))
    if not len(rows) or not probed:
        return []
    if language := fit_language(Column(sorted(probed))):
        probed = {in_english(cell, language) for cell in probed}
    if not all(map(_is_value, probed)):
        return []
    counts = count_cells(cells.take(rows).replaced(str.strip))
    # Excel's accounting format shows 0 as "$ -".
    marks = [c for c in counts if not (is_blank(c) or _is_amount_of_zero(c))]
    words = [mark for mark in marks if not _PUNCTUATION.fullmatch(mark) and mark not in known]
    if len(marks) > MAX_MARKS or len(words) > allows_word:
        return []
    for word in words:
        is_infinite = "inf" in word.lower() or "∞" in word
        if is_infinite or counts[word] < 2 or len(word) > MAX_MARK_CHARS:
            return []
        if len(cells.take(valued).distinct[0]) <= FEW_VALUES:  # It is one more category.
            return []
    return sorted(marks)


def _is_amount_of_zero(cell: str) -> bool:
    return (
        cell.count("-") == 1
        and bool(unit_of(cell.replace("-", "0")))
        and not any(map(str.islower, cell))
    )


def _is_value(cell: str) -> bool:
    signed = with_minus(cell)
    return is_number(signed) or bool(unit_of(signed)) or is_date_or_time(cell)


def note_marks(marks: Mapping[str, Sequence[str]]) -> Iterator[str]:
    """Report each mark with the columns in which it was found."""
    for mark in dict.fromkeys(mark for each in marks.values() for mark in each):
        names = list_columns([name for name, each in marks.items() if mark in each])
        yield f"{mark!r} is read as a missing value in {names}."
