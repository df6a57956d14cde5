"""Finds the column with a forecast's dates, decides how it is read, and writes its next dates.

Shape suffixes: R is the number of rows, and S of samples.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from coterie.config.column_spec import ColumnSpec
from coterie.data.features.column_dates import (
    fit_date_format,
    fit_period,
    read_dates,
    with_english_months,
)
from coterie.data.features.column_types import TypedColumn, of_dates
from coterie.data.features.dates import DAY_S, YEARLESS, utc_offset_h
from coterie.data.features.periods import period_name
from coterie.data.series.time_steps import fit_calendar, iso_dates, num_usual_steps
from coterie.data.tables.csv_table import CsvTable, list_columns
from coterie.errors import JobError


def fit_time_column(
    table: CsvTable, names: Sequence[str], date_order: str | None
) -> tuple[str, TypedColumn]:
    """Return the name and the type of the one column of dates among these columns."""
    formats = {name: fit_date_format(table, name, date_order) or {} for name in names}
    dates = [
        n for n, k in formats.items() if k.get("type") == "date" and k.get("order") != YEARLESS
    ]
    periods = {name: period for name in names if (period := fit_period(table, name))}
    # Any quantity may look like a year, so years count only if nothing else does.
    found = dates or [name for name in periods if periods[name] != "year"] or [*periods]
    if len(found) > 1:
        raise JobError(f"{list_columns(found)} all hold dates. Choose one with --split-by-time.")
    if not found:
        raise JobError(
            f"A forecast needs dates with a year, but finds no such dates in "
            f"{list_columns(names) or 'the other columns'}. Write them like 2024-01-31, 2024-01, "
            "2024-W05, 2024Q1 or 2024."
        )
    [name] = found
    if not dates:
        times_s = read_dates(table, name, period=periods[name])
        return name, TypedColumn({"type": "date", "period": periods[name]}, times_s)
    written = of_dates(table, name, formats[name])
    keys = written.keys
    if "utc_offsets_h" in keys:
        table = with_english_months(table, name, keys.get("language"))
        utc_s = read_dates(table, name, keys.get("order"), True, keys.get("first_year"))
        if _are_instants(written.values, utc_s):
            return name, TypedColumn(keys | {"utc": True}, utc_s)
    return name, written


def _are_instants(written_R: NDArray[Any], utc_R: NDArray[Any]) -> bool:
    """Check whether times follow UTC. Days and opening hours follow the local clock instead."""
    written_s, utc_s = (np.unique(each[~np.isnan(each)]) for each in (written_R, utc_R))
    if len(written_s) < 2 or not (written_s % DAY_S).any():
        return False
    if np.array_equal(written_s, utc_s):
        return True
    calendar = fit_calendar(written_s)
    if calendar["unit"] not in ("hour", "minute", "second") or "weekdays" in calendar:
        return False
    return "hours" not in calendar and num_usual_steps(utc_s) >= num_usual_steps(written_s)


def write_times(times_S: NDArray[Any], column: ColumnSpec, unit: str, example: str) -> list[str]:
    """Write times as periods or ISO dates. Instants get the time zone of the cell `example`."""
    if column.period:
        return [period_name(time_s, column.period) for time_s in times_S.tolist()]
    if not column.utc:
        return iso_dates(times_S, unit)
    offset_min = round(60 * (utc_offset_h(example) or 0))
    hours, minutes = divmod(abs(offset_min), 60)
    zone = f"{'-' if offset_min < 0 else '+'}{hours:02}:{minutes:02}"
    return [text + zone for text in iso_dates(times_S + 60 * offset_min, "second")]
