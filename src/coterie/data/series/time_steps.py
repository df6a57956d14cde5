"""Finds the regular time steps of a table's dates, and continues them into the future."""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from coterie.config.forecast_spec import ForecastSpec
from coterie.data.features.dates import DAY_S, YEAR_S, date_part, parse_date
from coterie.errors import JobError

UNITS_S = {"day": DAY_S, "hour": 3600, "minute": 60, "second": 1}
WEEK_S = 7 * DAY_S
MIN_CYCLES = 3  # A weekday or an hour that is absent this often is closed, and is not a gap.
MIN_MONTHLY_SHARE = 0.9  # The error for a stray date must name that date, and not a regular one.
MAX_STEPS = 10_000_000
CLOCK_CHANGE_S = 3600
MAX_CLOSED_S = 4 * DAY_S  # A weekend with holidays moves a month's business day by up to this.


def on_calendar(times_s: NDArray[Any]) -> NDArray[Any]:
    """Undo the shifts that clock changes and closed days cause in daily and longer steps."""
    distinct_s = np.unique(times_s[~np.isnan(times_s)])
    if len(distinct_s) < 2 or np.median(np.diff(distinct_s)) < DAY_S - CLOCK_CHANGE_S:
        return times_s
    shifts_s = (times_s - _mode(distinct_s % DAY_S) + DAY_S / 2) % DAY_S - DAY_S / 2
    times_s = np.where(abs(shifts_s) <= CLOCK_CHANGE_S, times_s - shifts_s, times_s)
    if np.median(np.diff(distinct_s)) < 28 * DAY_S:
        return times_s
    distinct_s, places = np.unique(np.nan_to_num(times_s, nan=distinct_s[0]), return_inverse=True)
    months = _months(distinct_s)
    starts_s = _seconds(months)
    ends_s = _seconds(months + 1) - DAY_S + _mode(distinct_s % DAY_S)
    usual_s = _mode(distinct_s - starts_s)
    is_fixed_day = usual_s < 28 * DAY_S and (distinct_s - starts_s == usual_s).all()
    for steps_s in () if is_fixed_day else (ends_s, starts_s + usual_s):
        fits = abs(distinct_s - steps_s) <= MAX_CLOSED_S
        if fits.mean() >= MIN_MONTHLY_SHARE:
            moved_s = np.where(fits, steps_s, distinct_s)[places]
            return np.asarray(np.where(np.isnan(times_s), np.nan, moved_s))
    return times_s


def nearest_steps(spec: ForecastSpec, steps_s: NDArray[Any], times_s: NDArray[Any]) -> Any:
    """Return the index of each time's step, or -1 if it has none."""
    places = ((steps_s[1:] + steps_s[:-1]) / 2).searchsorted(times_s)
    shifts_s = abs(times_s - steps_s[places])
    fits = shifts_s <= CLOCK_CHANGE_S * (spec.unit in ("day", "month", "month_end"))
    if spec.unit not in UNITS_S:
        is_same_month = _months(np.nan_to_num(times_s)) == _months(steps_s[places])
        fits |= is_same_month & (shifts_s <= MAX_CLOSED_S)
    return np.where(fits, places, -1)


def fit_calendar(times_s: NDArray[Any]) -> dict[str, Any]:
    """Return the keys of `ForecastSpec` that describe these distinct, sorted times.

    The seasons are a week, a day and a year, or only a year if the steps do not divide a day.

    >>> fit_calendar(np.arange(9.0) * 2 * WEEK_S)
    {'every': 14, 'unit': 'day', 'seasons': [26]}
    >>> months_s = _seconds(np.arange(24).astype("datetime64[M]"))
    >>> fit_calendar(np.append(months_s, months_s[-1] + WEEK_S))["unit"]
    'month'
    """
    for unit, shift_s in (("month_end", DAY_S), ("month", 0)):
        months = _months(times_s + shift_s)
        offsets_s = times_s + shift_s - _seconds(months)
        usual_s = np.median(offsets_s)
        is_monthly = np.mean(offsets_s == usual_s) >= MIN_MONTHLY_SHARE
        if is_monthly and usual_s < (shift_s or 28 * DAY_S):
            every = _common_step(months.astype(np.int64))
            return {"every": every, "unit": unit, "seasons": [12 // every]}
    step_s = _common_step(times_s)
    unit = next(name for name, unit_s in UNITS_S.items() if step_s % unit_s == 0)
    keys: dict[str, Any] = {"every": step_s // UNITS_S[unit], "unit": unit}
    if DAY_S % step_s:
        return keys | {"seasons": [round(YEAR_S / step_s)]}
    week_s = times_s[0] + np.arange(0, WEEK_S, step_s)
    for part, cycle_s in (("weekday", WEEK_S), ("hour", DAY_S)):
        seen = np.unique(date_part(times_s, part))
        is_open = np.isin(date_part(week_s, part), seen)
        if np.ptp(times_s) >= MIN_CYCLES * cycle_s and not is_open.all():
            keys[f"{part}s"] = seen.tolist()
            week_s = week_s[is_open]
    num_days = len(keys.get("weekdays", range(7)))
    return keys | {"seasons": [len(week_s), len(week_s) // num_days, 52 * len(week_s)]}


def _usual_step(times: NDArray[Any]) -> int:
    return max(1, int(_mode(np.diff(times))))


def _common_step(times: NDArray[Any]) -> int:
    """Return the step of some times. If they are sparse, their usual distance may be several."""
    distances, counts = np.unique(np.diff(times).astype(np.int64), return_counts=True)
    if 2 * counts.max() > counts.sum():
        return _usual_step(times)
    # A single stray time must be reported, and must not shorten the steps.
    return int(np.gcd.reduce([_usual_step(times), *distances[counts > 2]]))


def num_usual_steps(times_s: NDArray[Any]) -> int:
    """Count the distinct, sorted times that follow their predecessor by the most frequent step."""
    return int((np.diff(times_s) == _usual_step(times_s)).sum())


def _mode(values: NDArray[Any]) -> Any:
    distinct, counts = np.unique(values, return_counts=True)
    return distinct[counts.argmax()]


def _months(times_s: NDArray[Any]) -> NDArray[Any]:
    return times_s.astype(np.int64).astype("datetime64[s]").astype("datetime64[M]")


def _seconds(months: NDArray[Any]) -> NDArray[Any]:
    return months.astype("datetime64[s]").astype(np.float64)


def start_of_test_s(spec: ForecastSpec) -> float:
    """Return the start of the test period, from which all time steps are counted."""
    if (start_s := parse_date(spec.test_from)) is None:
        raise JobError("`task.forecast.test_from` is not a date. Write it like 2024-01-31.")
    return start_s


def time_steps(spec: ForecastSpec, times_s: NDArray[Any]) -> NDArray[Any]:
    """Return the steps that cover these times, the start of the test, and one more horizon."""
    start_s = start_of_test_s(spec)
    step_s = spec.every * UNITS_S.get(spec.unit, 28 * DAY_S)
    open_share = len(spec.weekdays or range(7)) / 7 * len(spec.hours or range(24)) / 24
    num_after = (spec.horizon + 1) / open_share + (open_share < 1) * WEEK_S / step_s
    low = min(0, times_s.min() - start_s) // step_s
    high = max(0, times_s.max() - start_s) // step_s + num_after + 1
    if high - low > MAX_STEPS:
        raise JobError(
            f"The dates in {spec.time} span more than {MAX_STEPS:,} steps of "
            f"{describe_step(spec)}. Correct wrong dates, or aggregate the rows to longer steps."
        )
    counts = np.arange(int(low), int(high))
    steps_s: NDArray[Any] = start_s + counts * step_s
    if spec.unit not in UNITS_S:
        month = _months(np.array(start_s + DAY_S * (spec.unit == "month_end")))
        steps_s = _seconds(month + counts * spec.every) + start_s - _seconds(month)
    for part, kept in (("weekday", spec.weekdays), ("hour", spec.hours)):
        steps_s = steps_s[np.isin(date_part(steps_s, part), kept)] if kept else steps_s
    return steps_s


def describe_step(spec: ForecastSpec) -> str:
    """Return a text such as "1 day on 5 days a week"."""
    hours = f" in {len(spec.hours)} hours a day" if spec.hours else ""
    days = f" on {len(spec.weekdays)} days a week" if spec.weekdays else ""
    return f"{spec.every} {spec.unit.removesuffix('_end')}{'s' * (spec.every > 1)}{hours}{days}"


def iso_dates(times_s: NDArray[Any], unit: str) -> list[str]:
    """Write times in the ISO format, without the time of day if steps of `unit` have none."""
    has_time = UNITS_S.get(unit, DAY_S) < DAY_S or (times_s % DAY_S).any()
    texts = times_s.astype(np.int64).astype("datetime64[s]").astype(str).tolist()
    return [text.replace("T", " ") if has_time else text[:10] for text in texts]
