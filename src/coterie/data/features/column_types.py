"""Infers from its values what each column of a table holds, and how it is written."""

from __future__ import annotations

import re
from collections import Counter
from dataclasses import asdict, dataclass
from statistics import fmean
from typing import Any

import numpy as np

from coterie.data.features.column_cells import (
    MAX_WRONG_SHARE,
    count_cells,
    is_blank,
    lacks_label,
    locate,
    sample_cells,
)
from coterie.data.features.column_dates import fit_century, fit_date_format, fit_offsets, read_times
from coterie.data.features.column_numbers import fit_notations, read_numbers, unit_of
from coterie.data.features.text_tokens import count_words, split_words
from coterie.data.tables.arrow_cells import bare_amounts
from coterie.data.tables.column import Column
from coterie.data.tables.csv_table import CsvTable
from coterie.errors import JobError

FEW_VALUES = 20
MIN_TEXT_WORDS = 4  # on average; shorter phrases are texts only if they rarely repeat
CONSTANT = "it is constant or empty"
IDENTIFIER = "it looks like an identifier"
_PADDED_CODE = re.compile(r"0\d{3,}")  # such as a postal code


@dataclass(frozen=True)
class TypedColumn:
    """A column's `type` and notation as keys of a job file, and its numbers, seconds or cells."""

    keys: dict[str, Any]
    values: Any = None
    reason: str = ""  # why it is ignored


def ignored(reason: str) -> TypedColumn:
    """Return a column that the model does not read."""
    return TypedColumn({"type": "ignored"}, reason=reason)


def infer_types(
    table: CsvTable, label: str, is_classification: bool | None, date_order: str | None = None
) -> tuple[dict[str, TypedColumn], list[str]]:
    """Return the type of each column, and warnings. The label is a number or a category."""
    found = dict[str, TypedColumn]()
    units = dict[str, str | None]()
    notes = list[str]()
    for name in table.names:
        cells = table.cells(name)
        is_label = name == label
        if not is_label and (keys := fit_date_format(table, name, date_order)):
            found[name] = _of_dates(table, name, keys)
            continue
        is_code = is_classification if is_label else _has_padded_codes(cells)
        wants_number = is_label and is_classification is False
        unit = None if is_code else _find_unit(table, name, is_label, wants_number, notes)
        if unit is not None or wants_number:
            units[name] = unit or None
        else:
            found[name] = TypedColumn({"type": "category"}, cells) if is_label else _of_words(cells)
    notations, doubts = fit_notations(table, units)
    for name, values in read_numbers(table, notations)[0].items():
        keys = {key: value for key, value in asdict(notations[name]).items() if value}
        found[name] = TypedColumn({"type": "number", **keys}, values)
    return {name: found[name] for name in table.names}, [*notes, *doubts]


def _of_dates(table: CsvTable, name: str, keys: dict[str, str]) -> TypedColumn:
    if keys["type"] == "time":
        seconds = read_times(table, name)
        first_year = None
    else:
        seconds, first_year = fit_century(table, name, keys.get("order"))
    found = {**keys, "first_year": first_year, "utc_offsets_h": fit_offsets(table.cells(name))}
    return TypedColumn({key: value for key, value in found.items() if value}, seconds)


def _has_padded_codes(cells: Column) -> bool:
    """Check for digits with leading zeros. Unless they repeat, they are more useful as numbers."""
    sample = [cell.strip() for cell in sample_cells(cells)]
    is_padded = any(map(_PADDED_CODE.fullmatch, sample)) and len({*map(len, sample)}) == 1
    return is_padded and 2 * len(cells.distinct[0]) <= len(cells)


def _find_unit(
    table: CsvTable, name: str, is_label: bool, wants_number: bool, notes: list[str]
) -> str | None:
    """Return the unit of a column of numbers, "" if it has none, or None for other columns."""
    cells = table.cells(name)
    rows = np.flatnonzero(~cells.is_number)
    if not len(rows):
        return ""
    may_be_classes = is_label and not wants_number and len(cells.distinct[0]) <= FEW_VALUES
    if not may_be_classes and (common := _common_unit(cells)):
        return common
    is_absent = lacks_label if may_be_classes else is_blank
    others = count_cells(cells if len(rows) == len(cells) else cells.take(rows))
    words = {cell: num for cell, num in others.items() if not is_absent(cell)}
    num_numbers = len(cells) - len(rows)
    unit = ""
    if not may_be_classes and any(map(unit_of, [*words][:FEW_VALUES])):
        units = {cell: found for cell in words if (found := unit_of(cell))}
        examples = {found: cell.strip() for cell, found in units.items()}
        (unit, _), *more = Counter(units.values()).most_common()
        if more and len(units) == len(words) > FEW_VALUES:
            _report_units(name, [examples[unit], examples[more[0][0]]], is_label, notes)
        # A few values with a word, such as 1, 2 and "3 plus", are categories.
        if more or (unit.isalpha() and len(units) <= FEW_VALUES and not wants_number):
            unit = ""
        else:
            zeros = [cell for cell in words if cell.replace(unit, "").strip() == "-"]
            num_numbers += sum(words.pop(cell) for cell in [*units, *zeros])
    if words and sum(words.values()) < num_numbers:
        _report_words(table, name, words, num_numbers, is_label, notes)
    return unit if num_numbers and not words else None


def _common_unit(cells: Column) -> str | None:
    """Return the unit of a large column in which every cell is a plain amount or empty."""
    unit = unit_of(next(iter(sample_cells(cells)), ""))
    if unit is None or (bare := bare_amounts(cells, unit)) is None:
        return None
    return None if any(bare.take(np.flatnonzero(~bare.is_number))) else unit


def _report_units(name: str, examples: list[str], is_label: bool, notes: list[str]) -> None:
    problem = f"The column {name} mixes units, as in {examples[0]!r} and {examples[1]!r}."
    if is_label:
        raise JobError(f"{problem} Convert them to one unit, or pass --objective classification.")
    notes.append(f"{problem} It is not read as numbers, unless you convert them to one unit.")


def _report_words(
    table: CsvTable,
    name: str,
    words: dict[str, int],
    num_numbers: int,
    is_label: bool,
    notes: list[str],
) -> None:
    """Raise JobError for a few words among many numbers, and warn about more."""
    found = locate(table, name, table.column(name).index(next(iter(words))))
    num_words = sum(words.values())
    values = table.cells(name).distinct[0]
    has_many = sum(cell not in words and not is_blank(cell) for cell in values) > FEW_VALUES
    if num_words == 1 or (has_many and num_words <= MAX_WRONG_SHARE * (num_words + num_numbers)):
        raise JobError(
            f"The column {name} holds numbers, but has {found}. Correct the value or leave the "
            "cell empty" + ("." if is_label else ", or leave the column out with --ignore.")
        )
    notes.append(f"The column {name} is not read as numbers, because it has {found}.")


def _of_words(cells: Column) -> TypedColumn:
    """Tell texts, categories and identifiers apart."""
    counts = [num for cell, num in count_cells(cells).items() if not is_blank(cell)]
    if len(cells.distinct[0]) < 2:
        return ignored(CONSTANT)
    sample = [*dict.fromkeys(sample_cells(cells))]
    num_words = fmean(map(count_words, sample or [""]))
    is_unique = 2 * counts.count(1) > sum(counts) and len(counts) > FEW_VALUES // 2
    is_long = num_words >= MIN_TEXT_WORDS and (is_unique or len(counts) > FEW_VALUES)
    if is_long or (is_unique and num_words >= 1.5 and _shares_words(sample)):
        return TypedColumn({"type": "text"}, cells)
    if is_unique or max(counts, default=0) == 1:
        return ignored(IDENTIFIER)
    return TypedColumn({"type": "category"}, cells)


def _shares_words(texts: list[str]) -> bool:
    """Check whether some words occur in several texts, but not in all as in "Order 17"."""
    counts = Counter(word for text in texts for word in split_words(text) if word.isalpha())
    return any(1 < num < len(texts) for num in counts.values())
