"""Reads the numbers in columns, with their units and decimal marks.

Shape suffixes: S is the number of samples.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial

import numpy as np

from coterie.data.features.column_cells import is_blank, locate
from coterie.data.tables.arrow_cells import bare_amounts
from coterie.data.tables.cell_amounts import (
    MAGNITUDES,
    NEGATIVE_MARKS,
    in_unit,
    split_magnitude,
    with_minus,
)
from coterie.data.tables.column import Column, Numbers
from coterie.data.tables.csv_table import CsvTable
from coterie.errors import JobError

POINT_CURRENCIES = ("$", "US$", "£", "¥", "₹")  # With these, 1,200 is not a fraction.
_EAST_ASIAN = re.compile("[\u3040-\u9fff\uac00-\ud7af]")


@dataclass(frozen=True)
class Notation:
    """How the numbers of a column are written."""

    unit: str | None = None
    decimal: str | None = None


def with_minus_signs(table: CsvTable, names: Iterable[str]) -> CsvTable:
    """Rewrite the negative amounts of these columns that look like (12.50) or 12.50-."""
    changed = {}
    for name in names:
        cells = table.cells(name)
        others = cells.take(np.flatnonzero(~cells.is_number))
        if others.contains(NEGATIVE_MARKS).any() and any(
            with_minus(cell) != cell for cell in others.distinct[0]
        ):
            changed[name] = cells.replaced(with_minus)
    return table.with_cells(changed) if changed else table


def _without_units(table: CsvTable, units: Mapping[str, str | None]) -> CsvTable:
    def strip(cells: Column, unit: str) -> Column:
        return bare_amounts(cells, unit) or cells.replaced(partial(in_unit, unit=unit))

    names = [name for name, unit in units.items() if unit or _has_magnitudes(table.cells(name))]
    return table.with_cells({name: strip(table.cells(name), units[name] or "") for name in names})


def _has_magnitudes(cells: Column) -> bool:
    rows = np.flatnonzero(~cells.is_number)
    return bool(len(rows) and cells.take(rows).contains("|".join(MAGNITUDES)).any())


def numbers_with_gaps(table: CsvTable, names: Sequence[str]) -> dict[str, Numbers]:
    """Return columns with one unknown decimal mark as numbers, with NaN for gaps."""
    if not names:
        return {}
    return dict(zip(names, table.select(names).numbers(is_blank).T, strict=True))


def fit_notations(
    table: CsvTable, units: Mapping[str, str | None]
) -> tuple[dict[str, Notation], list[str]]:
    """Find the decimal mark of these columns, or raise JobError if it is ambiguous."""
    bare = _without_units(table, units)
    if table.decimal:  # It applies to the file's numbers, and amounts are stored as text.
        groups = [(replace(bare, decimal=""), [name]) for name, unit in units.items() if unit]
    else:
        groups = [(bare, [*units])]
    marks = dict[str, str | None]()
    for part, names in groups:
        mark = _fit_decimal(part, {name: units[name] for name in names})
        marks |= dict.fromkeys(names, mark)
    notes = [*_note_commas(table, [name for name in units if name not in marks])]
    return {name: Notation(unit, marks.get(name)) for name, unit in units.items()}, notes


def _note_commas(table: CsvTable, names: Sequence[str]) -> Iterator[str]:
    """Report texts such as 1,250 in a file whose own numbers do not show their decimal mark."""
    for name in names:
        point_S, comma_S = table.cells(name).readings
        if len(rows := np.flatnonzero(abs(point_S) > abs(comma_S))):
            yield (
                f"The column {name} has {locate(table, name, rows[0])}, which is read as "
                f"{point_S[rows[0]]:.12g}. If that is a decimal comma, store the column as numbers."
            )


def _fit_decimal(table: CsvTable, units: Mapping[str, str | None]) -> str | None:
    pairs = {name: table.cells(name).readings for name in units}
    has_point = any((np.isnan(b) > np.isnan(a)).any() for a, b in pairs.values())
    has_comma = any((np.isnan(a) > np.isnan(b)).any() for a, b in pairs.values())
    if has_point != has_comma:
        return "." if has_point else ","
    amounts = (pairs[name] for name, unit in units.items() if _has_point(table, name, unit))
    if not has_comma and any((abs(a) > abs(b)).any() for a, b in amounts):
        return "."
    ambiguous = [name for name, (a, b) in pairs.items() if (abs(a - b) > 0).any()]
    if any(units[name] for name in ambiguous) and table.separator == ",":
        table = replace(table, separator="")  # Commas between cells say nothing about 1.200 €.
    if has_comma or ambiguous:
        numbers_with_gaps(table, [*units])  # This refuses mixed and doubtful marks.
    return "." if ambiguous else None


def _has_point(table: CsvTable, name: str, unit: str | None) -> bool:
    """Check for a currency or a language that does not use a decimal comma."""
    # Excel separates cells with semicolons on a system that has a decimal comma.
    words = (unit or "") + (name if table.separator == "," else "")
    return unit in POINT_CURRENCIES or bool(_EAST_ASIAN.search(words))


def read_numbers(
    table: CsvTable, notations: Mapping[str, Notation]
) -> tuple[dict[str, Numbers], list[str]]:
    """Return these columns as numbers with NaN for missing values, and warnings."""
    table = with_minus_signs(table, notations)
    bare = _without_units(table, {name: each.unit for name, each in notations.items()})
    # A federated guest's file need not be written like the owner's.
    unknown = [name for name, each in notations.items() if not each.decimal or table.is_by_record]
    numbers = numbers_with_gaps(bare, unknown)
    known = {name: each for name, each in notations.items() if name not in numbers}
    numbers |= {name: _read_known(table, bare, name, each) for name, each in known.items()}
    if not table.decimal:
        _check_one_mark(bare, known)
    for name in (name for name, each in known.items() if each.decimal == table.decimal):
        _check_one_mark(bare, {name: known[name]})  # A workbook may store its numbers as text.
    for name in (name for name, each in notations.items() if each.unit == "%"):
        is_bare_S = table.cells(name).is_number & (numbers[name] != 0)
        if is_bare_S.any() and (abs(numbers[name][is_bare_S]) <= 1).all():
            row = is_bare_S.argmax()
            value = numbers[name][row]
            raise JobError(
                f"The column {name} holds percentages, so {locate(table, name, row)} may mean "
                f"{value:g}% or {100 * value:g}%. Write it with a percent sign."
            )
    notes = list[str]()
    for name, unit in ((name, each.unit) for name, each in notations.items() if each.unit):
        if split_magnitude(unit)[0]:
            notes += note_bare_numbers(table, name, unit)
    return numbers, notes


def note_bare_numbers(table: CsvTable, name: str, unit: str) -> Iterator[str]:
    """Report numbers without a unit among others that have one, since they may not share it."""
    cells = table.cells(name)
    rows = np.flatnonzero(np.fmax(*map(abs, cells.readings)) > 0)
    others = cells.take(np.flatnonzero(~cells.is_number))
    if len(rows) and not others.map(is_blank, bool).all():
        yield (
            f"The column {name} has {locate(table, name, rows[0])}, which is read as a number in "
            f"{unit}. If that is wrong, convert the numbers to one unit."
        )


def _read_known(table: CsvTable, bare: CsvTable, name: str, notation: Notation) -> Numbers:
    cells = bare.cells(name)
    values_S, other_S = cells.readings[:: -1 if notation.decimal == "," else 1]
    if table.decimal not in ("", notation.decimal):  # Numbers in JSON and Parquet have a point.
        # A cell such as 1,250 was stored as text, so it keeps the job's decimal comma.
        is_stored_S = table.cells(name).is_number & (abs(other_S) < abs(values_S))
        values_S = np.where(is_stored_S, other_S, values_S)
    if not np.isnan(values_S).any():
        return values_S
    rows = np.flatnonzero(~cells.is_number)
    if len(wrong := rows[~cells.take(rows).map(is_blank, bool)]):
        wanted = f"a number in {notation.unit}" if notation.unit else "a number"
        raise JobError(
            f"The table has {locate(table, name, wrong[0])}, column {name}, where {wanted} is "
            "needed. Correct the value, or remove its row."
        )
    return np.where(np.isnan(values_S), other_S, values_S)


def _check_one_mark(table: CsvTable, notations: Mapping[str, Notation]) -> None:
    """Refuse a number such as 1.250 in a file that evidently has another mark than the job."""
    foreign = ambiguous = ""
    for name, notation in notations.items():
        own_S, other_S = table.cells(name).readings[:: -1 if notation.decimal == "," else 1]
        if not foreign and len(rows := np.flatnonzero(np.isnan(own_S) > np.isnan(other_S))):
            mark = "comma" if notation.decimal == "," else "point"
            foreign = f"{name} with a decimal {mark}, but it has {locate(table, name, rows[0])}"
        if not ambiguous and len(rows := np.flatnonzero(abs(own_S - other_S) > 0)):
            ambiguous = locate(table, name, rows[0])
    if foreign and ambiguous:
        raise JobError(
            f"The job reads the column {foreign}, so {ambiguous} is ambiguous. Write the numbers "
            "as in the training data."
        )
