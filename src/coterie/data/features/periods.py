"""Reads and writes the names of years, quarters, months and ISO weeks."""

from __future__ import annotations

import re
from contextlib import suppress
from datetime import date, timedelta

from coterie.config.column_spec import Period
from coterie.data.features.dates import DAY_S, EPOCH
from coterie.data.features.local_dates import western_form

_YEAR = r"(?P<year>[12]\d{3})"
_FORMS: dict[Period, tuple[str, ...]] = {
    "year": (rf"{_YEAR}(\.0| ?[年년])?",),
    "quarter": (
        rf"{_YEAR}[-/.:_ 年]?q(?P<n>[1-4])",
        rf"q(?P<n>[1-4])[-/._ ]?{_YEAR}",
        rf"(?P<n>[1-4])q[-/._ ]?{_YEAR}",
        rf"{_YEAR} ?[年년] ?第?(?P<n>[1-4]) ?(季度|四半期|분기)",
    ),
    "month": (
        rf"{_YEAR}(?P<n>\d\d)(\.0)?",
        rf"{_YEAR}[-_ ]?m(?P<n>\d\d?)",
        rf"(?P<n>\d\d?)/{_YEAR}",
    ),
    "week": (rf"{_YEAR}[-/._ ]?w(?P<n>\d\d?)", rf"w(?P<n>\d\d?)[-/._ ]{_YEAR}"),
}
PERIODS = tuple(_FORMS)


def parse_period(cell: str, period: Period) -> float | None:
    """Return the start of a period in seconds since 1970, or None.

    >>> parse_period("1970Q2", "quarter") / DAY_S, parse_period("197013", "month")
    (90.0, None)
    """
    text = western_form(cell) if len(cell) < 40 else ""
    for found in filter(None, (re.fullmatch(form, text) for form in _FORMS[period])):
        year, number = int(found["year"]), int(found.groupdict().get("n", 1))
        with suppress(ValueError):
            if period == "week":
                start = date.fromisocalendar(year, number, 1)
            else:
                start = date(year, 3 * number - 2 if period == "quarter" else number, 1)
            return float((start - EPOCH.date()).days * DAY_S)
    return None


def period_name(time_s: float, period: Period) -> str:
    """Return the name of the period that contains a time.

    >>> [period_name(-DAY_S, period) for period in PERIODS]
    ['1969', '1969Q4', '1969-12', '1970-W01']
    """
    day = EPOCH + timedelta(seconds=time_s)
    year, week, _ = day.isocalendar()
    return {
        "year": f"{day.year}",
        "quarter": f"{day.year}Q{(day.month + 2) // 3}",
        "month": f"{day.year}-{day.month:02}",
        "week": f"{year}-W{week:02}",
    }[period]
