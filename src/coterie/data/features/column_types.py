"""Infers from its values what each column of a table holds, and how it is written."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection
from dataclasses import asdict, dataclass
from statistics import fmean
from typing import Any

import numpy as np

from coterie.data.features.column_cells import (
    FEW_VALUES,
    MAX_WRONG_SHARE,
    count_cells,
    is_blank,
    lacks_label,
    locate,
    sample_cells,
)
from coterie.data.features.column_dates import (
    fit_century,
    fit_date_format,
    fit_offsets,
    fit_period,
    note_serials,
    read_dates,
    read_times,
    with_english_months,
)
from coterie.data.features.column_numbers import (
    fit_notations,
    note_bare_numbers,
    read_numbers,
    with_minus_signs,
)
from coterie.data.features.near_values import check_not_near, other_readings
from coterie.data.features.text_tokens import count_words, split_words
from coterie.data.tables.arrow_cells import bare_amounts
from coterie.data.tables.cell_amounts import in_unit, split_magnitude, unit_of, with_minus
from coterie.data.tables.column import Column
from coterie.data.tables.csv_table import CsvTable, is_number
from coterie.errors import JobError

MIN_TEXT_WORDS = 4  # on average; shorter phrases are texts only if they rarely repeat
CONSTANT = "it is constant or empty"
IDENTIFIER = "it looks like an identifier"
_FRACTION = re.compile(r"\d[.,]\d")
_PADDED_CODE = re.compile(r"0\d{3,}")  # such as a postal code
_LETTER_CODE = re.compile(r"\d+([A-Za-z]|st|nd|rd|th)")  # such as a seat or a rank
_LONG_CODE = re.compile(r"\+?\d{9,}[\dXx]")  # such as a telephone or an identity number
_TIMESTAMP = re.compile(r"(1\d|20)\d{8}(\d{3}){0,3}|(19|20)\d\d[01]\d[0-3]\d(\d\d){1,3}")
# Beside a plain 950, the letter of 1.2k is not a unit that all numbers share.
SHORT_MAGNITUDES = ("k", "K", "m", "M", "B", "bn", "mn", "w", "W", "тыс", "млн", "млрд")
LEDGER_SIDES = ("cr", "dr")  # These stand for a sign, which depends on the kind of account.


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
    table: CsvTable,
    label: str,
    is_classification: bool | None,
    date_order: str | None = None,
    categorical: Collection[str] = (),
) -> tuple[dict[str, TypedColumn], list[str]]:
    """Return the type of each column, and warnings. The label is a number or a category.

    Raises:
        JobError: If an input nearly reads as numbers or dates, and is not among `categorical`.
    """
    found = dict[str, TypedColumn]()
    units = dict[str, str | None]()
    notes = list[str]()
    for name in table.names:
        cells = table.cells(name)
        is_label = name == label
        if name in categorical and not is_label:
            found[name] = of_words(cells)
            continue
        if not is_label and (keys := fit_date_format(table, name, date_order)):
            found[name] = of_dates(table, name, keys)
            if keys["type"] == "date" and found[name].keys.get("utc_offsets_h") == [0]:
                found[name].keys["utc"] = True  # New times in other zones can then be converted.
            continue
        is_code = is_classification if is_label else _has_codes(cells)
        wants_number = is_label and is_classification is False
        signed = with_minus_signs(table, [name] if wants_number or _may_be_signed(cells) else [])
        unit = None if is_code else _find_unit(signed, name, is_label, wants_number, notes)
        if unit is not None or wants_number:
            units[name] = unit or None
        elif is_label:
            found[name] = TypedColumn({"type": "category"}, cells)
        else:
            found[name] = of_words(cells) if is_code else _of_other_cells(table, name)
    notations, doubts = fit_notations(with_minus_signs(table, units), units)
    for name, values in read_numbers(table, notations)[0].items():
        keys = {key: value for key, value in asdict(notations[name]).items() if value}
        found[name] = TypedColumn({"type": "number", **keys}, values)
        notes += note_serials(table, name) if name != label else ()
    return {name: found[name] for name in table.names}, [*notes, *doubts]


def _may_be_signed(cells: Column) -> bool:
    """Tell amounts from a few grades such as 2- or answers such as (1)."""
    sample = set(sample_cells(cells))
    is_varied = len(sample) > FEW_VALUES or any(map(_FRACTION.search, sample))
    return is_varied and any(is_number(each) or unit_of(each) for each in map(with_minus, sample))


def _of_other_cells(table: CsvTable, name: str) -> TypedColumn:
    cells = table.cells(name)
    if len(cells.distinct[0]) > FEW_VALUES and (period := fit_period(table, name)):
        times_s = read_dates(table, name, period=period)
        return TypedColumn({"type": "date", "period": period}, times_s)
    check_not_near(table, name)
    return of_words(cells)


def of_dates(table: CsvTable, name: str, keys: dict[str, str]) -> TypedColumn:
    """Read a column that has the `type`, `order` and `language` in `keys`."""
    table = with_english_months(table, name, keys.get("language"))
    if keys["type"] == "time":
        seconds = read_times(table, name)
        first_year = None
    else:
        seconds, first_year = fit_century(table, name, keys.get("order"))
    found = {**keys, "first_year": first_year, "utc_offsets_h": fit_offsets(table.cells(name))}
    return TypedColumn({key: value for key, value in found.items() if value}, seconds)


def has_long_codes(cells: Column) -> bool:
    """Check for many digits of nearly constant length, which are neither round nor times."""
    return _are_long_codes([cell.strip() for cell in sample_cells(cells)])


def _are_long_codes(sample: list[str]) -> bool:
    if not sample or not all(map(_LONG_CODE.fullmatch, sample)):
        return False
    [(_, num_usual)] = Counter(map(len, sample)).most_common(1)
    is_round = 2 * sum(cell.endswith("00") for cell in sample) > len(sample)
    is_time = all(map(_TIMESTAMP.fullmatch, sample))
    return num_usual >= (1 - MAX_WRONG_SHARE) * len(sample) and not (is_round or is_time)


def _has_codes(cells: Column) -> bool:
    """Check for digits with a check letter, or with leading zeros if they repeat."""
    sample = [cell.strip() for cell in sample_cells(cells)]
    if _are_long_codes(sample) and cells.contains("[0-9][Xx]").any():
        return True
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
    unit = None
    if not may_be_classes and any(map(unit_of, [*words][:FEW_VALUES])):
        units = {cell: found for cell in words if (found := unit_of(cell))}
        has_bare = bool((np.fmax(*map(abs, cells.readings)) > 0).any())
        unit = _shared_unit(set(units.values()), has_bare)
        if unit is None and is_label and len(units) == len(words) > FEW_VALUES:
            _check_label_units(table, name, units)
        # A few values with a word, such as 1, 2 and "3 plus", are categories.
        is_few = len(units) <= FEW_VALUES and (has_bare or 2 * len(units) <= sum(words.values()))
        if unit and is_few and _is_word(unit) and not wants_number:
            unit = None
        if unit is not None:
            zeros = [cell for cell in words if cell.replace(unit, "").strip() == "-"]
            num_numbers += sum(words.pop(cell) for cell in [*units, *zeros])
        if unit and not words and _is_word(unit) and not split_magnitude(unit)[0]:
            notes += note_bare_numbers(table, name, unit)
        if unit is not None and not words:
            notes += _note_converted(name, units, unit)
    if words and sum(words.values()) < num_numbers:
        _report_words(table, name, words, num_numbers, is_label, notes)
    return (unit or "") if num_numbers and not words else None


def _common_unit(cells: Column) -> str | None:
    """Return the unit of a large column in which every cell is a plain amount or empty."""
    unit = unit_of(next(iter(sample_cells(cells)), ""))
    if unit is None or (bare := bare_amounts(cells, unit)) is None:
        return None
    return None if any(bare.take(np.flatnonzero(~bare.is_number))) else unit


def _is_word(unit: str) -> bool:
    return unit[0].isalpha() and not unit.endswith(("$", "¥"))


def _shared_unit(units: set[str], has_bare: bool) -> str | None:
    """Return the unit to which all amounts can be converted, which is "" for plain numbers.

    >>> _shared_unit({"万", "亿"}, False), _shared_unit({"万"}, True), _shared_unit({"k"}, True)
    ('万', '', None)
    """
    base, *others = {split_magnitude(unit)[1] for unit in units}
    word = base.rstrip(".")
    if others or (has_bare and (word in SHORT_MAGNITUDES or word.lower() in LEDGER_SIDES)):
        return None
    return base if has_bare else min(sorted(units), key=split_magnitude)


def _note_converted(name: str, units: dict[str, str], unit: str) -> list[str]:
    cell = next((cell for cell, own in units.items() if own != unit), None)
    return [f"In {name}, {cell.strip()!r} is read as {in_unit(cell, unit)}{unit}."] if cell else []


def _check_label_units(table: CsvTable, name: str, units: dict[str, str]) -> None:
    by_unit = {split_magnitude(unit)[1]: cell.strip() for cell, unit in units.items()}
    if len(by_unit) > 1 and all(_LETTER_CODE.fullmatch(cell) for cell in by_unit.values()):
        return
    cells = table.cells(name)
    examples = [*by_unit.values(), cells[int(cells.is_number.argmax())].strip()]
    raise JobError(
        f"The column {name} mixes units, as in {examples[0]!r} and {examples[1]!r}. Convert them "
        "to one unit, or pass --objective classification."
    )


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
            "cell empty. If it marks a missing value, name it with --missing."
            + ("" if is_label else f" {other_readings(name)}")
        )
    advice = " If that marks a missing value, name it with --missing." if has_many else ""
    notes.append(f"The column {name} is not read as numbers, because it has {found}.{advice}")


def of_words(cells: Column) -> TypedColumn:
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
