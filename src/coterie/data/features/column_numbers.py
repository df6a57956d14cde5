"""Reads the numbers in columns, with their units and decimal marks.

Shape suffixes: S is the number of samples.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial

import numpy as np

from coterie.data.features.column_cells import is_blank, locate
from coterie.data.tables.arrow_cells import bare_amounts
from coterie.data.tables.cell_numbers import is_number
from coterie.data.tables.column import Column, Numbers
from coterie.data.tables.csv_table import CsvTable
from coterie.errors import JobError

POINT_CURRENCIES = ("$", "US$", "£", "¥", "₹")  # With these, 1,200 is not a fraction.
MAX_AMOUNT_CHARS = 48
_SIGN = "[A-Z]{0,2}[$£¥฿\u20a0-\u20bf]"
_CODE = "USD|EUR|GBP|CHF|JPY|CNY|INR|CAD|AUD|SEK|NOK|DKK|PLN|BRL"
_DIGITS = r"[-+−]?[.,]?\d(?:[\d.,'’ ]*\d)?"
_BEFORE = re.compile(rf"([-+−]?)({_SIGN}|{_CODE}|%) ?({_DIGITS})")
_AFTER = re.compile(rf"({_DIGITS})( ?(?:{_SIGN}|[%‰]|°[CF]?)| [^\W\d]{{1,6}})")


@dataclass(frozen=True)
class Notation:
    """How the numbers of a column are written."""

    unit: str | None = None
    decimal: str | None = None


def split_unit(cell: str) -> tuple[str, str | None]:
    """Return an amount's number and unit. Any other cell is returned with None.

    >>> split_unit("($1,200)"), split_unit("3,5 %"), split_unit("12B")
    (('-1,200', '$'), ('3,5', '%'), ('12B', None))
    """
    text = " ".join(unicodedata.normalize("NFKC", cell).split())
    if len(text) > MAX_AMOUNT_CHARS:
        return cell, None
    sign = ""
    if text.endswith(")") and "(" in text:  # Accountants write negative amounts like this.
        sign = "-"
        text = text[:-1].replace("(", "", 1)
    if found := _BEFORE.fullmatch(text):
        return sign + found[1] + found[3], found[2]
    if found := _AFTER.fullmatch(text):
        return sign + found[1], found[2].strip()
    return cell, None


def unit_of(cell: str) -> str | None:
    """Return the unit of a cell that is a number with a unit."""
    number, unit = split_unit(cell)
    return unit if unit and is_number(number) else None


def _without_unit(cell: str, unit: str) -> str:
    number, found = split_unit(cell)
    if found:
        return number if found == unit else cell
    bare = cell.strip().removeprefix(unit).removesuffix(unit)
    if bare.strip() == "-" != cell.strip():  # Excel's accounting format shows 0 as "$ -".
        return "0"
    return bare if is_number(bare) else cell


def _without_units(table: CsvTable, units: Mapping[str, str | None]) -> CsvTable:
    def strip(cells: Column, unit: str) -> Column:
        return bare_amounts(cells, unit) or cells.replaced(partial(_without_unit, unit=unit))

    return table.with_cells({n: strip(table.cells(n), unit) for n, unit in units.items() if unit})


def numbers_with_gaps(
    table: CsvTable, names: Sequence[str]
) -> tuple[dict[str, Numbers], list[str]]:
    """Return columns with one unknown decimal mark as numbers, with NaN for gaps, and warnings."""
    if not names:
        return {}, []
    table = table.select(names)
    return dict(zip(names, table.numbers(is_blank).T, strict=True)), table.number_notes(is_blank)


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
    notes = list[str]()
    for part, names in groups:
        mark = _fit_decimal(part, {name: units[name] for name in names}, notes)
        marks |= dict.fromkeys(names, mark)
    notes += _note_commas(table, [name for name in units if name not in marks])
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


def _fit_decimal(table: CsvTable, units: Mapping[str, str | None], notes: list[str]) -> str | None:
    pairs = {name: table.cells(name).readings for name in units}
    has_point = any((np.isnan(b) > np.isnan(a)).any() for a, b in pairs.values())
    has_comma = any((np.isnan(a) > np.isnan(b)).any() for a, b in pairs.values())
    if has_point != has_comma:
        return "." if has_point else ","
    amounts = (pairs[name] for name, unit in units.items() if unit in POINT_CURRENCIES)
    if not has_comma and any((abs(a) > abs(b)).any() for a, b in amounts):
        return "."
    ambiguous = [name for name, (a, b) in pairs.items() if (abs(a - b) > 0).any()]
    if any(units[name] for name in ambiguous) and table.separator == ",":
        table = replace(table, separator="")  # Commas between cells say nothing about 1.200 €.
    if has_comma or ambiguous:
        notes += numbers_with_gaps(table, [*units])[1]  # This refuses mixed and doubtful marks.
    return "." if ambiguous else None


def read_numbers(
    table: CsvTable, notations: Mapping[str, Notation]
) -> tuple[dict[str, Numbers], list[str]]:
    """Return these columns as numbers with NaN for missing values, and warnings."""
    bare = _without_units(table, {name: each.unit for name, each in notations.items()})
    # A federated guest's file need not be written like the owner's.
    unknown = [name for name, each in notations.items() if not each.decimal or table.is_by_record]
    numbers, notes = numbers_with_gaps(bare, unknown)
    known = {name: each for name, each in notations.items() if name not in numbers}
    numbers |= {name: _read_known(table, bare, name, each) for name, each in known.items()}
    if not table.decimal:
        _check_one_mark(bare, known)
    for name in (name for name, each in notations.items() if each.unit == "%"):
        is_bare_S = table.cells(name).is_number & (numbers[name] != 0)
        if is_bare_S.any() and (abs(numbers[name][is_bare_S]) <= 1).all():
            row = is_bare_S.argmax()
            notes.append(
                f"The column {name} has {locate(table, name, row)}, which is read as "
                f"{numbers[name][row]:g}%. If it is a fraction, multiply it by 100."
            )
    return numbers, notes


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
