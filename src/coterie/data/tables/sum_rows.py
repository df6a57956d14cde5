"""Finds the rows of totals that `parse_csv` does not know by their label, from their numbers.

Shape suffixes: S is the number of rows.
"""

from __future__ import annotations

import math
import re
from collections.abc import Collection
from dataclasses import replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from coterie.data.tables.cell_amounts import in_unit, split_unit, unit_of
from coterie.data.tables.cell_numbers import is_number
from coterie.data.tables.column import Column, ColumnRows
from coterie.data.tables.csv_table import (
    MAX_DOUBTS,
    MAX_LABEL_CHARS,
    READ_AS_SAMPLE,
    SKIPPED_AS_TOTAL,
    Cells,
    CsvTable,
    is_total,
    names_total,
)

# Subtotals and means can be equal to a sample by chance, so they also need one of these labels.
_LABEL = re.compile(
    r".*([合总總小累共]\s*[计計]|汇总|平均[值値]?|[합소총]\s*계|평균|итого?|всего|среднее|مجموع|إجمالي)"
    r"\s*[:\uff1a]?",
    re.IGNORECASE,
)
NUM_LAST_ROWS = 5  # Footnotes may follow the total.
MIN_TERMS = 3
MIN_TERMS_OF_ONE_SUM = 6
NUM_PROBED_ROWS = 100
LOOKS_LIKE_TOTAL = " looks like a total of the rows above, but is read as a sample. Remove it."
LOOKS_LIKE_FIRST_TOTAL = LOOKS_LIKE_TOTAL.replace("above", "below")


def without_sums(table: CsvTable, known: Collection[str], skips: bool) -> CsvTable:
    """Report the rows that summarise others, and with `skips`, remove them.

    A `known` value, such as a category, never labels such a row.
    """
    table = _without_later_sums(table, known, skips)
    below = np.arange(1, len(table.rows))
    if len(below) < MIN_TERMS or (label := _label(table.rows[0])) in known:
        return table
    if not _is_grand_total(table, 0, below):
        return table
    # The row stays, because one such as the whole country may need a prediction of its own.
    note = f"Line {table.line_numbers[0]} ({label!r:.60}){LOOKS_LIKE_FIRST_TOTAL}"
    return replace(table, notes=(*table.notes, note))


def may_end_in_sum(excerpt: CsvTable) -> bool:
    """Check, from a table's first and last rows, whether `without_sums` could remove any."""
    if (last := _last_with_amount(excerpt)) is None:
        return False
    is_labelled = _is_label(_label(excerpt.rows[last]), ())
    return is_labelled or bool(_large_columns(excerpt, last, np.arange(last)))


def _last_with_amount(table: CsvTable) -> int | None:
    last_rows = range(len(table.rows) - 1, 0, -1)[:NUM_LAST_ROWS]
    return next((row for row in last_rows if any(map(_is_amount, table.rows[row]))), None)


def _without_later_sums(table: CsvTable, known: Collection[str], skips: bool) -> CsvTable:
    last = _last_with_amount(table)
    if last is None or (label := _label(table.rows[last])) in known:
        return table
    if _is_label(label, ()):
        verdicts = _labelled_totals(table, known)
    else:
        verdicts = {last: True} if _is_grand_total(table, last, np.arange(last)) else {}
    notes = list(table.notes)
    for row, is_sum in verdicts.items():
        start = f"Line {table.line_numbers[row]} ({_label(table.rows[row])!r:.60})"
        if is_sum:
            notes = [note for note in notes if note != start + READ_AS_SAMPLE]
            notes.append(start + (SKIPPED_AS_TOTAL if skips else LOOKS_LIKE_TOTAL))
        elif start + READ_AS_SAMPLE not in notes and _LABEL.fullmatch(_label(table.rows[row])):
            notes.append(start + READ_AS_SAMPLE)
    sums = [row for row, is_sum in verdicts.items() if is_sum and skips]
    if not sums:
        return replace(table, notes=tuple(notes)) if verdicts else table
    kept = np.delete(np.arange(len(table.rows)), sums)
    rows = ColumnRows([column.take(kept) for column in table.columns], len(kept))
    lines = np.asarray(table.line_numbers)[kept].tolist()
    return replace(table, rows=rows, line_numbers=lines, notes=tuple(notes))


def _is_amount(cell: str) -> bool:
    return is_number(cell) or bool(unit_of(cell))


def _label(row: Cells) -> str:
    return next((cell.strip() for cell in row if cell.strip()), "")


def _is_label(label: str, known: Collection[str]) -> bool:
    if len(label) > MAX_LABEL_CHARS or label in known:
        return False
    return bool(_LABEL.fullmatch(label)) or names_total(label, known)


def _labelled_totals(table: CsvTable, known: Collection[str]) -> dict[int, bool]:
    """Return whether each row with the label of a total summarises its group or all rows above."""
    rows = np.arange(1, len(table.rows))
    labelled = []
    for column in table.columns:
        cells = column.take(rows)
        labelled += rows[cells.map(lambda cell: _is_label(cell.strip(), known), bool)].tolist()
        rows = rows[cells.map(lambda cell: not cell.strip(), bool)]
    verdicts = dict[int, bool]()
    for row in sorted(labelled):
        totals = [each for each, is_sum in verdicts.items() if is_sum]
        groups = np.arange(max(totals, default=-1) + 1, row), np.delete(np.arange(row), totals)
        verdicts[row] = any(_summarises(table, row, above) for above in groups)
        if len(verdicts) - sum(verdicts.values()) == MAX_DOUBTS:
            break
    return verdicts


def _summarises(table: CsvTable, row: int, above: NDArray[Any]) -> bool:
    matches = []
    for column in (each for each in table.columns if _is_amount(each[row])):
        readings = _amounts(column, above, row).readings
        if any(stated := [None if np.isnan(each[-1]) else float(each[-1]) for each in readings]):
            matches.append(is_total(stated, [each[:-1] for each in readings]))
    return 2 * sum(matches) > len(matches)


def _is_grand_total(table: CsvTable, row: int, others: NDArray[Any]) -> bool:
    """Check whether a row starts unlike the others, and most of its numbers are sums."""
    large = _large_columns(table, row, others)
    num_terms = [num for each in large if (num := _count_terms(each, others, row)) >= MIN_TERMS]
    is_enough = len(num_terms) > 1 or sum(num_terms) >= MIN_TERMS_OF_ONE_SUM
    return is_enough and 2 * len(num_terms) >= sum(map(_is_amount, table.rows[row]))


def _large_columns(table: CsvTable, row: int, others: NDArray[Any]) -> list[Column]:
    """Return the columns in which a row could be a sum, if they are at least half of its own."""
    first, top = table.columns[0], others[:NUM_PROBED_ROWS]
    if _is_amount(first[row]) or first[row] in first.take(top).tolist():
        return []
    columns = [each for each in table.columns if _is_amount(each[row])]
    large = [each for each in columns if _exceeds(each, top, row)]
    return large if 2 * len(large) >= len(columns) else []


def _exceeds(column: Column, above: NDArray[Any], row: int) -> bool:
    sizes = (abs(each) for each in _amounts(column, above, row).readings)
    return any(each[-1] > np.nan_to_num(each[:-1]).max() for each in sizes)


def _count_terms(column: Column, others: NDArray[Any], row: int) -> int:
    """Return how many nonzero numbers add up to the one in this row, or 0 if they do not."""
    for values_S in _amounts(column, others, row).readings:
        terms_S = np.nan_to_num(values_S[:-1])
        if math.isclose(values_S[-1], terms_S.sum(), rel_tol=1e-3):
            return int(np.count_nonzero(terms_S))
    return 0


def _amounts(column: Column, above: NDArray[Any], row: int) -> Column:
    """Return the cells above a row, followed by its own, as numbers in the unit of that one."""
    cells = column.take(np.append(above, row))
    unit = split_unit(column[row])[1] or ""
    return cells if cells.is_number.all() else cells.replaced(lambda cell: in_unit(cell, unit))
