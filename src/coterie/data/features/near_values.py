"""Refuses a column that nearly reads as amounts or dates.

As a text or a category, such a column would lose its order, and new values would mean nothing.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

import numpy as np

from coterie.data.features.column_cells import FEW_VALUES, is_blank, locate, sample_cells
from coterie.data.features.column_dates import is_date_or_time
from coterie.data.tables.cell_amounts import split_magnitude, unit_of
from coterie.data.tables.csv_table import CsvTable, is_number
from coterie.errors import JobError
from coterie.machine.console.shell_commands import shell_words

MAX_CHARS = 64
MAX_FORMS = 8  # Addresses and titles also hold a number, but have many different words around it.
MAX_OTHER_WORDS = 4  # beside a date, such as a weekday and a time zone
MIN_AMOUNT_SHARE = 0.9
_NUMBER = re.compile(r"\d(?:[\d.,:'’]*\d)?(?: \d{3}(?:[.,]\d+)?)*")
# A word before a whole number makes a name such as "Order 17", and before a fraction a currency.
_AMOUNT = re.compile(rf"(?:\W*|[^\W\d]{{1,3}}(?:\. ?| )(?=\d+[.,]\d)){_NUMBER.pattern}\D*")
_CODE = re.compile(r"\d+([A-Za-z]|st|nd|rd|th)|\d+(\.\d+){2,}\D*")  # a seat, a rank or a version
_MONTH = r"[^\s\d.,/:-]{3,}\.?"
_YEAR = r"(?:19|20)\d\d"
_DATE = re.compile(
    rf"(?<![\w./-])(?:\d\d?([-/.])\d\d?\1{_YEAR}|{_YEAR}([-/.])\d\d?\2\d\d?"
    rf"|[0-3]?\d\w{{0,2}}[-. ]+(?:\w\w )?{_MONTH}[-, ]+(?:\w\w )?{_YEAR}"
    rf"|{_MONTH} [0-3]?\d\w{{0,2}},? {_YEAR})(?![-./]?\w(?<!T))"
)


def check_not_near(table: CsvTable, name: str) -> None:
    """Raise JobError if most cells are amounts or dates, and too many for categories."""
    cells = table.cells(name)
    sample = [cell.strip() for cell in sample_cells(cells)]
    short = [cell for cell in sample if len(cell) <= MAX_CHARS and _NUMBER.search(cell)]
    if len(set(sample)) <= FEW_VALUES or 2 * len(short) <= len(sample):
        return
    if 2 * sum(map(_is_near_date, short)) > len(sample):
        problem = _describe_dates(table, name)
    elif _are_near_amounts(sample):
        problem = _describe_amounts(table, name)
    else:
        return
    raise JobError(f"{problem} {other_readings(name)}")


def other_readings(name: str) -> str:
    """Name the options for a column that does not hold numbers or dates after all."""
    return (
        f"To read it as categories or text, pass {shell_words('--categorical', name)}. To leave "
        "it out, pass --ignore."
    )


def _is_near_date(cell: str) -> bool:
    if is_number(cell):
        return False
    if is_date_or_time(cell) and not _CODE.fullmatch(cell):
        return True
    # Excel shows months as Jan-24, and days as 24-Jan. With a year added, both are dates.
    if re.fullmatch(r"\d\d?[- ]\w{3,9}|\w{3,9}[- ]\d\d?", cell) and is_date_or_time(f"{cell} 2000"):
        return True
    rest, num_dates = _DATE.subn("", cell)
    return num_dates == 1 and len(rest.split()) <= MAX_OTHER_WORDS


def _are_near_amounts(sample: Sequence[str]) -> bool:
    numbered = [cell for cell in sample if _NUMBER.search(cell)]
    amounts = [cell for cell in numbered if len(cell) <= MAX_CHARS and _AMOUNT.fullmatch(cell)]
    is_most = 2 * len(amounts) > len(sample) and len(amounts) >= MIN_AMOUNT_SHARE * len(numbered)
    if not is_most or len({_NUMBER.sub("0", cell) for cell in amounts}) > MAX_FORMS:
        return False
    others = [cell for cell in numbered if not is_number(cell)]
    are_codes = all(_CODE.fullmatch(cell) or cell not in amounts for cell in others)
    return not (others and are_codes and all(map(str.isdecimal, filter(is_number, amounts))))


def _describe_dates(table: CsvTable, name: str) -> str:
    is_wrong_S = table.cells(name).map(lambda c: not (is_blank(c) or is_date_or_time(c)), bool)
    return (
        f"The column {name} seems to hold dates, but {locate(table, name, is_wrong_S.argmax())} "
        "cannot be read as one. Write the dates like 2024-01-31, and name marks for missing "
        "values with --missing."
    )


def _describe_amounts(table: CsvTable, name: str) -> str:
    cells = table.cells(name)
    rows = np.flatnonzero(~cells.map(is_blank, bool))
    for row in rows[cells.take(rows).map(lambda c: not (is_number(c) or unit_of(c)), bool)]:
        return (
            f"The column {name} seems to hold amounts, but {locate(table, name, row)} is not a "
            "number. Write plain numbers, and name marks for missing values with --missing."
        )
    units_S = cells.take(rows).map(lambda cell: split_magnitude(unit_of(cell) or "")[1], object)
    other = rows[np.argmax(units_S != units_S[0])]
    return (
        f"The column {name} mixes units, as in {locate(table, name, rows[0])} and "
        f"{locate(table, name, other)}. Convert the amounts to one unit."
    )
