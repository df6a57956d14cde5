"""Recognises and reads the dates and times in a column."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from functools import partial
from itertools import islice

import numpy as np
from numpy.typing import NDArray

from coterie.config.column_spec import ColumnSpec, Period
from coterie.data.features.column_cells import MAX_WRONG_SHARE, is_blank, locate, sample_cells
from coterie.data.features.dates import (
    FIRST_SHORT_YEAR,
    MAX_DATE_CHARS,
    YEARLESS,
    as_years,
    parse_date,
    parse_serial,
    parse_time,
    utc_offset_h,
)
from coterie.data.features.local_dates import western_form
from coterie.data.features.month_names import find_language, in_english
from coterie.data.features.periods import PERIODS, parse_period, period_name
from coterie.data.tables.arrow_cells import iso_seconds
from coterie.data.tables.column import Column
from coterie.data.tables.csv_table import CsvTable
from coterie.errors import JobError

EXAMPLES = {"dmy": "31/01/2024", "mdy": "01/31/2024", "ymd": "24/01/31"}
EXAMPLE_S = 1_706_659_200  # 2024-01-31
ORDER_NAMES = {
    "dmy": "day first",
    "mdy": "month first",
    "ymd": "year first",
    "md": "without a year",
}
REMEDY = "Correct the value, or leave it empty."
ORDER_REMEDY = "If the year comes last, the job's column needs `order: dmy` or `order: mdy`."
FAR_YEAR = 2050  # Earlier years may well be due dates, and not dates of birth.
NUM_QUICK_CELLS = 30
SUMMER_TIME_H = 1
RECENT_SERIALS = 40_179, 47_848  # Excel's numbers for the years 2010 to 2030
_PLAIN_NUMBER = re.compile(r"-?\d{1,7}([.,]\d+)?")
_WORD_AND_YEAR = re.compile(r"[^\s\d.,/:-]{3}[^\d]{1,6}\d\d|\d{4}\W+[^\W\d]{3}")


def with_english_months(table: CsvTable, name: str, language: str | None) -> CsvTable:
    """Translate the dates of a column whose months are named in another language."""
    if language is None:
        return table
    translate = partial(in_english, language=language)
    return table.with_cells({name: table.cells(name).replaced(translate)})


def fit_language(cells: Column) -> str | None:
    """Return the language in which a column names months, if its dates need one to be read."""
    sample = [cell for cell in sample_cells(cells) if len(cell) <= MAX_DATE_CHARS]
    named = [*filter(_WORD_AND_YEAR.search, dict.fromkeys(sample))]
    if 2 * len(named) <= len(set(sample)) or all(map(_is_date, named)):
        return None
    language = find_language(named)
    if language is None:
        return None
    num_translated = sum(_is_date(in_english(cell, language)) for cell in named)
    return language if num_translated > sum(map(_is_date, named)) else None


def fit_period(table: CsvTable, name: str) -> Period | None:
    """Return the kind of period that a column names, such as the quarters of 2024Q1."""
    sample = sample_cells(table.cells(name))
    for period in PERIODS if sample else ():
        wrong = (cell for cell in sample if parse_period(cell, period) is None)
        # Numbers must all fit, since they can look like a year or a month by chance.
        num_allowed = int(MAX_WRONG_SHARE * len(sample)) * (period in ("quarter", "week"))
        if next(islice(wrong, num_allowed, None), None) is None:
            return period
    return None


def read_dates(
    table: CsvTable,
    name: str,
    order: str | None = None,
    is_utc: bool = False,
    first_year: int | None = None,
    period: Period | None = None,
) -> NDArray[np.float64]:
    """Return seconds since 1970 with NaN for missing values, or raise JobError for a wrong cell."""
    if order != YEARLESS and (seconds := iso_seconds(table.cells(name))) is not None:
        return seconds
    wanted = f"a date such as {f'{EXAMPLES[order]} or ' if order in EXAMPLES else ''}2024-01-31"
    remedy = REMEDY if order else f"{REMEDY} {ORDER_REMEDY}"
    if period:
        wanted, remedy = f"a {period} such as {period_name(EXAMPLE_S, period)}", REMEDY

    def parse(cell: str) -> float | None:
        if period and (seconds := parse_period(cell, period)) is not None:
            return seconds
        seconds = parse_date(cell, order, is_utc, first_year)
        return parse_serial(cell) if seconds is None and order != YEARLESS else seconds

    return _read(table, name, parse, wanted, remedy)


def note_serials(table: CsvTable, name: str) -> Iterator[str]:
    """Report a column of numbers that may all be dates, as Excel counts them."""
    values_S = table.cells(name).readings[0]
    low, high = RECENT_SERIALS
    if np.fmin.reduce(values_S) < low or np.fmax.reduce(values_S) > high:
        return
    rows = np.flatnonzero(~np.isnan(values_S))
    if len(rows) and (seconds := parse_serial(table.cells(name)[int(rows[0])])) is not None:
        day = np.datetime64(int(seconds), "s").astype("datetime64[D]")
        yield (
            f"The column {name} has {locate(table, name, rows[0])}, which is also Excel's number "
            f"for {day}. If the column holds dates, replace its line in the job with "
            f"`{{name: {name}, type: date}}`."
        )


def fit_century(
    table: CsvTable, name: str, order: str | None, is_utc: bool = False
) -> tuple[NDArray[np.float64], int | None]:
    """Return the seconds, and a first year if the default would separate years such as 68 and 69.

    The century then starts in the middle of the longest gap between the years.
    """
    seconds = read_dates(table, name, order, is_utc)
    years = np.unique(np.floor(as_years(seconds[~np.isnan(seconds)])))
    years = years[(years >= FIRST_SHORT_YEAR - 1) & (years <= FIRST_SHORT_YEAR + 100)]
    gaps = np.diff(years)
    if not len(gaps) or gaps.max() <= years[0] + 100 - years[-1] or years[-1] < FAR_YEAR:
        return seconds, None
    first_year = int(years[gaps.argmax()] + gaps.max() // 2) + 1 - 100
    shifted = read_dates(table, name, order, is_utc, first_year)
    return shifted, None if np.array_equal(seconds, shifted, equal_nan=True) else first_year


def fit_offsets(cells: Column) -> list[float]:
    """Return the offsets from UTC that a column's times have."""
    if all(utc_offset_h(cell) is None for cell in sample_cells(cells)):
        return []
    return sorted({found for found in map(utc_offset_h, cells.distinct[0]) if found is not None})


def check_time_zones(table: CsvTable, column: ColumnSpec) -> None:
    """Raise JobError for a new time whose hour in the training data's time zone is unknown."""
    name = column.name
    cells = table.cells(name)
    known_h = column.utc_offsets_h or []

    def is_local(cell: str) -> bool:
        return utc_offset_h(cell) is None and ":" in cell

    def is_foreign(cell: str) -> bool:
        if (offset_h := utc_offset_h(cell)) is None or offset_h in known_h:
            return False
        if not known_h or offset_h == 0:  # Programs convert to UTC whatever the local time is.
            return True
        has_many_zones = max(known_h) - min(known_h) > SUMMER_TIME_H
        return not has_many_zones and abs(offset_h - known_h[0]) > SUMMER_TIME_H

    if column.utc:
        if any(known_h) and len(rows := np.flatnonzero(cells.map(is_local, bool))):
            raise JobError(
                f"The column {name} has {locate(table, name, rows[0])}, without a time zone, but "
                "the model needs one. Add the offset, such as +01:00, or Z for UTC."
            )
        return
    if "hour" not in column.date_parts or iso_seconds(cells) is not None:
        return
    if len(rows := np.flatnonzero(cells.map(is_foreign, bool))):
        raise JobError(
            f"The column {name} has {locate(table, name, rows[0])}, in another time zone than "
            "the training data has named, so its hour is ambiguous. Write the time on the clock "
            "of the training data, without a time zone."
        )


def note_missing_times(table: CsvTable, column: ColumnSpec) -> Iterator[str]:
    """Warn about dates that lack the time which the model reads."""
    name = column.name
    cells = table.cells(name)
    if column.years and "hour" in (column.parts or ()):
        dates = [cell for cell in sample_cells(cells) if not _is_gap(cell)]
        if dates and not any(":" in western_form(cell) for cell in dates):
            yield (
                f"The column {name} has dates without a time, such as {dates[0]!r:.40}, which are "
                "read as midnight. Add the times, because the model uses the hour."
            )


def read_times(table: CsvTable, name: str) -> NDArray[np.float64]:
    """Return seconds since midnight with NaN for missing values, or raise JobError."""
    return _read(table, name, parse_time, "a time such as 17:30")


def _read(
    table: CsvTable,
    name: str,
    parse: Callable[[str], float | None],
    wanted: str,
    remedy: str = REMEDY,
) -> NDArray[np.float64]:
    seconds = table.cells(name).map(parse, np.float64)
    rows = np.flatnonzero(np.isnan(seconds))
    if len(wrong := rows[~table.cells(name).take(rows).map(_is_gap, bool)]):
        raise JobError(
            f"The column {name} has {locate(table, name, wrong[0])}, where {wanted} is needed. "
            + remedy
        )
    return seconds


def _is_gap(cell: str) -> bool:
    return is_blank(cell) or cell.strip() in ("NaT", "0000-00-00", "0000-00-00 00:00:00")


def fit_date_format(table: CsvTable, name: str, order: str | None = None) -> dict[str, str] | None:
    """Return the `type`, `order` and `language` of dates or times, or None for other columns.

    Raises:
        JobError: If the dates can be read in several orders, and `order` is none of them.
    """
    language = fit_language(table.cells(name))
    keys = _fit_format(with_english_months(table, name, language), name, order)
    return keys | {"language": language} if keys and language else keys


def _fit_format(table: CsvTable, name: str, order: str | None) -> dict[str, str] | None:
    cells = table.cells(name)
    sample = [cell for cell in sample_cells(cells) if not _is_gap(cell)]
    first = (cell for cell in sample[:NUM_QUICK_CELLS] if not _PLAIN_NUMBER.fullmatch(cell))
    if not any(map(is_date_or_time, first)):
        return None
    if iso_seconds(cells) is not None:
        return {"type": "date"}
    if _all_parse(cells, parse_time):  # A single 25:10 shows that these are durations.
        return {"type": "time"}
    if all(len(cell.strip()) <= 8 and cell.replace("-", "", 1).isdecimal() for cell in sample):
        # Numbers and codes can look like 20240131 or 2011-12 by chance.
        return {"type": "date"} if _all_parse(cells, parse_date) else None
    written = [cell for cell in sample if parse_serial(cell) is None]
    num_dates = sum(map(_is_date, written))
    if not num_dates and _all_parse(cells, partial(parse_date, order=YEARLESS)):
        return {"type": "date", "order": YEARLESS}
    limit = MAX_WRONG_SHARE * len(sample)
    if len(written) - num_dates > limit or num_dates <= limit:
        return None
    return {"type": "date", **_fit_order(table, name, order)}


def is_date_or_time(cell: str) -> bool:
    """Check whether a cell is a time, or a date in any order."""
    return _is_date(cell) or parse_time(cell) is not None or bool(parse_date(cell, YEARLESS))


def _is_date(cell: str) -> bool:
    return any(parse_date(cell, order) is not None for order in EXAMPLES)


def _all_parse(cells: Column, parse: Callable[[str], float | None]) -> bool:
    return all(parse(cell) is not None or _is_gap(cell) for cell in cells.distinct[0])


def _fit_order(table: CsvTable, name: str, given: str | None) -> dict[str, str]:
    values, codes = table.cells(name).distinct
    # The order shows in a date's first characters, which many times share.
    examples = {cell[:12]: cell for cell in reversed(values)}.values()
    open_cells = {cell for cell in examples if parse_date(cell) is None and _is_date(cell)}
    if not open_cells:
        return {}
    num_wrong = {o: [*map(partial(parse_date, order=o), open_cells)].count(None) for o in EXAMPLES}
    possible = [order for order, num in num_wrong.items() if num == 0]
    if given and (given in possible or not possible):
        return {"order": given}
    if len(possible) < 2:  # If none fits, reading the column names the first wrong date.
        return {"order": min(num_wrong, key=num_wrong.__getitem__)}
    row = np.argmax(codes == next(n for n, cell in enumerate(values) if cell in open_cells))
    options = " or ".join(f"--date-order {order} ({ORDER_NAMES[order]})" for order in possible)
    raise JobError(
        f"The dates in the column {name} are ambiguous, such as {locate(table, name, row)}. Pass "
        f"{options}."
    )
