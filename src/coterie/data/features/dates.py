"""Parses dates and times, and takes them apart.

Shape suffixes: S is the number of samples.
"""

from __future__ import annotations

import re
from contextlib import suppress
from datetime import date, datetime
from functools import lru_cache

import numpy as np
from numpy.typing import NDArray

from coterie.data.features.local_dates import western_form
from coterie.data.features.month_names import ENGLISH, month_numbers

DAY_S = 86_400
YEAR_S = 31_556_952
EPOCH = datetime(1970, 1, 1)
PART_SIZES = {"month": 12, "day": 31, "weekday": 7, "hour": 24, "minute": 60}
MAX_DATE_CHARS = 64
FIRST_SHORT_YEAR = 1969  # as in POSIX, where 68 is 2068
YEARLESS = "md"  # the order of dates without a year
LEAP_YEAR = "2000"  # Dates without a year are placed in it.
EXCEL_EPOCH_DAYS = -25_569
_SERIAL = re.compile(r"[2-5]\d{4}(\.\d+)?")  # Excel counts days, and these are 1954 to 2064.
# Ambiguous names have their most common meaning.
_ZONES_H = {
    **{"z": 0, "utc": 0, "gmt": 0, "bst": 1, "cet": 1, "cest": 2, "eet": 2, "eest": 3, "msk": 3},
    **{"est": -5, "edt": -4, "cst": -6, "cdt": -5, "mst": -7, "mdt": -6, "pst": -8, "pdt": -7},
    **{"ist": 5.5, "hkt": 8, "jst": 9, "kst": 9, "aest": 10, "aedt": 11, "nzst": 12, "nzdt": 13},
}
_ISO = re.compile(r"\d{4}-\d\d-\d\d([ T]\d\d:\d\d(:\d\d(\.\d+)?)?)?")
_TIME = re.compile(
    r"(?<![\d:])(\d\d?):([0-5]\d)(?::([0-5]\d(?:[.,]\d+)?))?(?: ?([ap])\.?m\.?)?"
    rf"(?: ?({'|'.join(_ZONES_H)}))?(?: ?([-+])([01]\d)(?::?([0-5]\d))?)?"
)
_WEEKDAY = re.compile(r"^(mon|tues?|wed(nes)?|thu(rs)?|fri|sat(ur)?|sun)(day)?\b")
_YEAR_FIRST = re.compile(r"(\d{4})(?:[-/.年] ?(\d\d?)[-/.月] ?(\d\d?)[.日]?|[-/](\d\d))")
_DIGITS_ONLY = re.compile(r"(19\d\d|20\d\d)(\d\d)(\d\d)")
# With points and a short year, all fields need two digits, since 1.2.10 is a version.
_ORDERED = re.compile(r"\d\d?([-/.]) ?\d\d?\1 ?\d{4}|\d\d?([-/])\d\d?\2\d\d|\d\d\.\d\d\.\d\d")


def parse_date(
    cell: str, order: str | None = None, is_utc: bool = False, first_year: int | None = None
) -> float | None:
    """Return the seconds since 1970, or None. An offset from UTC counts only with `is_utc`.

    >>> parse_date("2/1/1970", "dmy"), parse_date("Jan 1, 1970 1:00 AM"), parse_date("2/1/1970")
    (86400.0, 3600.0, None)
    """
    if _ISO.fullmatch(cell) and order != YEARLESS:
        try:
            return (datetime.fromisoformat(cell) - EPOCH).total_seconds()
        except ValueError:
            return None
    if len(cell.strip()) > 2 * MAX_DATE_CHARS or len(text := western_form(cell)) > MAX_DATE_CHARS:
        return None
    time_s: float | None = 0.0
    if time := _TIME.search(text):
        before = text[: time.start()].removesuffix("t").removesuffix(" at ").rstrip(", ")
        text, time_s = before + text[time.end() :], parse_time(time[0], is_utc)
    days = _parse_day(text, order, first_year or FIRST_SHORT_YEAR)
    return None if days is None or time_s is None else days * DAY_S + time_s


def parse_serial(cell: str) -> float | None:
    """Return the seconds since 1970 of a date that Excel has saved as a number, or None.

    >>> parse_serial("45292.5") == parse_date("2024-01-01 12:00")
    True
    """
    return round((float(cell) + EXCEL_EPOCH_DAYS) * DAY_S) if _SERIAL.fullmatch(cell) else None


@lru_cache(maxsize=4096)
def _parse_day(text: str, order: str | None, first_year: int) -> int | None:
    with suppress(ValueError):
        year, month, day = _fields(_WEEKDAY.sub("", text).strip(", "), order)
        if order == YEARLESS:
            year = LEAP_YEAR
        if len(year) == 2:
            year = str(first_year + (int(year) - first_year) % 100)
        if len(year) == 4 and len(day) <= 2:
            return (date(int(year), int(month), int(day)) - EPOCH.date()).days
    return None


def _fields(text: str, order: str | None) -> list[str]:
    """Return the year, month and day, or nothing."""
    if found := _YEAR_FIRST.fullmatch(text) or _DIGITS_ONLY.fullmatch(text):
        return [*filter(None, found.groups()), "1"][:3]
    if text.startswith("--"):
        return text[1:].split("-") if order == YEARLESS else []
    fields = re.split(r"[-/., ]+", re.sub(r"(?<=\d)(st|nd|rd|th)\b", "", text))
    if _ORDERED.fullmatch(text):
        return (
            [fields[order.index(letter)] for letter in "ymd"] if order and order != YEARLESS else []
        )
    numbers = month_numbers(ENGLISH)
    months = [str(numbers[field]) for field in fields if field in numbers]
    match months, [field for field in fields if field not in numbers]:
        case [month], [year] if len(year) == 4:
            return [year, month, "1"]
        case [month], [first, last]:
            return [first, month, last] if len(first) == 4 else [last, month, first]
    return []


def parse_time(cell: str, is_utc: bool = False) -> float | None:
    """Return the seconds since midnight, or None.

    >>> parse_time("12:01 am"), parse_time("25:00")
    (60.0, None)
    """
    if not (found := _TIME.fullmatch(western_form(cell))):
        return None
    hour, minute, second, half = found.groups("")[:4]
    if int(hour) > (12 if half else 23):
        return None
    minutes = 60 * (int(hour) % 12 + 12 * (half == "p") if half else int(hour)) + int(minute)
    if is_utc:
        minutes -= round(60 * (utc_offset_h(found[0]) or 0))
    return 60 * minutes + float(second.replace(",", ".") or 0)


def utc_offset_h(cell: str) -> float | None:
    """Return the offset from UTC that follows a time, or None if there is none.

    >>> utc_offset_h("9:00 -03:30"), utc_offset_h("9:00 CET"), utc_offset_h("2024-01-11 9:00")
    (-3.5, 1, None)
    """
    if not (found := _TIME.search(" ".join(cell.lower().split()))):
        return None
    name, sign, hour, minute = found.groups("")[4:]
    return int(f"{sign}1") * (int(hour) + int(minute or 0) / 60) if sign else _ZONES_H.get(name)


def date_part(seconds_S: NDArray[np.float64], part: str) -> NDArray[np.int64]:
    """Return a part of each date, counted from 0. The week starts on Monday.

    >>> [date_part(np.array([32.5 * DAY_S]), part).item() for part in PART_SIZES]
    [1, 1, 0, 12, 0]
    """
    unit_s = {"hour": 3600, "minute": 60}.get(part, DAY_S)
    counts_S = np.floor(seconds_S / unit_s).astype(np.int64)
    if part in ("month", "day"):
        days_S = counts_S.astype("datetime64[D]")
        months_S = days_S.astype("datetime64[M]")
        counts_S = (months_S if part == "month" else days_S - months_S).astype(np.int64)
    return (counts_S + (EPOCH.weekday() if part == "weekday" else 0)) % PART_SIZES[part]


def as_years(seconds_S: NDArray[np.float64]) -> NDArray[np.float64]:
    """Convert seconds since 1970 to fractional years, such as 2024.5."""
    return EPOCH.year + seconds_S / YEAR_S
