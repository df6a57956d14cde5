"""Arranges the rows of a table as time series, and encodes the samples of a forecast.

A sample is one step of one series, seen from an origin that lies `lead` steps before it.

Shape suffixes: R is the number of rows, T of time steps, S of samples, W of inputs, and M of simple
methods.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from typing import Any, Literal

import numpy as np
from numpy.typing import NDArray

from coterie.config.forecast_spec import ForecastSpec
from coterie.config.table_spec import TableSpec
from coterie.data.features.column_cells import locate
from coterie.data.features.table_encoding import Columns, encode
from coterie.data.series.lags import LEVEL, SCALE
from coterie.data.series.outliers import find_outliers
from coterie.data.series.samples import anchored, describe_samples
from coterie.data.series.series_names import merge_names, series_codes
from coterie.data.series.time_column import write_times
from coterie.data.series.time_steps import (
    CLOCK_CHANGE_S,
    UNITS_S,
    describe_step,
    nearest_steps,
    start_of_test_s,
    time_steps,
)
from coterie.data.tables.csv_table import CsvTable
from coterie.errors import JobError

# The backtest compares the simple methods, which need no training, on more dates than validation.
Period = Literal["training", "validation", "test", "backtest"]
# A row of a small table is used with several leads, to reach about this many samples.
NUM_SAMPLES = {"training": 20_000, "validation": 5000, "test": 0, "backtest": 20_000}
BACKTEST_SHARE = 0.4
MAX_CELLS = 200_000_000  # of all series with their gaps, which limits the work for a request
ADD_HISTORY = "Include the earlier rows, for example by naming the training file too."


def _business_day(spec: ForecastSpec, times_s: NDArray[Any], moves_s: NDArray[Any]) -> str | None:
    """Return which business day replaces a date on a weekend, or None if weekends are open."""
    if spec.unit in UNITS_S or not np.is_busday(times_s.astype("M8[s]").astype("M8[D]")).all():
        return None
    if spec.business_day or not len(moves_s):  # A few recent rows may include no weekend.
        return spec.business_day
    return "next" if np.median(moves_s) > 0 else "previous"


class History:
    """The rows of a table by series and time step. `notes` collects warnings for the user.

    Raises:
        JobError: If a date is missing, lies between the steps, or repeats within a series.
    """

    def __init__(self, table: CsvTable, values: Columns, spec: TableSpec) -> None:
        assert spec.forecast is not None
        self.spec = spec
        self.forecast = spec.forecast
        self.values = values = dict(values)
        self.notes = list[str]()
        time = self.forecast.time
        self._time_cells = table.cells(time)
        self.known = [n for n in spec.column_names if n not in (time, *self.forecast.series)]
        # A known column may explain a spike, as a promotion does.
        # An input that is known in advance, such as a promotion, may explain an outlier.
        self._skips_outliers = self.forecast.weights is not None and not self.known
        self._has_label_R = ~np.isnan(values[spec.label])
        if not self._has_label_R.any():
            raise JobError(f"A forecast needs past values of {spec.label}. {ADD_HISTORY}")
        test_s = start_of_test_s(self.forecast)
        self.steps_s = time_steps(self.forecast, np.nan_to_num(values[time], nan=test_s))
        self.steps_R = nearest_steps(self.forecast, self.steps_s, values[time])
        self._test_step = int(self.steps_s.searchsorted(test_s))
        if len(wrong := np.flatnonzero(self.steps_R < 0)):
            raise JobError(
                f"The column {time} has {locate(table, time, wrong[0])}, which does not fit steps "
                f"of {describe_step(self.forecast)} from {self.forecast.test_from}. A forecast "
                "needs regular dates. Correct the date, or aggregate the rows. Write months like "
                "2024-01."
            )
        # Closed days move monthly dates. Weekends can be foreseen, but holidays cannot.
        moves_R = values[time] - self.steps_s[self.steps_R]
        is_moved_R = abs(moves_R) > CLOCK_CHANGE_S
        self._dates_s = self.steps_s.copy()
        self._rule_for_dates = "fall on the usual day of the month" if is_moved_R.any() else ""
        self.business_day = _business_day(self.forecast, values[time], moves_R[is_moved_R])
        if self.business_day:
            days = self.steps_s.astype("M8[s]").astype("M8[D]")
            is_late = self.business_day == "next"
            open_days = np.busday_offset(days, 0, "forward" if is_late else "backward")
            self._dates_s += (open_days - days) / np.timedelta64(1, "s")
            self._rule_for_dates = "avoid weekends, but may fall on holidays"
        self._dates_s[self.steps_R[is_moved_R]] = values[time][is_moved_R]
        names, notes = merge_names({n: values[n] for n in self.forecast.series}, self.steps_R)
        values |= names
        self.notes += notes
        keys = [*map(series_codes, names.values())]
        order_R = np.lexsort([self.steps_R, *keys[::-1]])
        is_new = np.diff([0 * order_R, *(each[order_R] for each in keys)]).any(axis=0)
        if len(repeats := order_R[1:][~is_new & (np.diff(self.steps_R[order_R]) == 0)]):
            hint = (
                "If another column holds the quarter or the month, join it with the year, as in "
                "2024Q1 or 2024-01."
                if re.fullmatch(r"\d{4}", table.cells(time)[int(repeats.min())].strip())
                else "If the clocks were changed, train on times with their offsets from UTC."
            )
            raise JobError(
                f"The date {locate(table, time, repeats.min())} occurs twice in one series. If "
                "a column tells several series apart, train with --series COLUMN. Otherwise, "
                f"combine the rows of each date. {hint}"
            )
        self.series = np.split(order_R, np.flatnonzero(is_new) + 1)
        known = [self.steps_R[rows[self._has_label_R[rows]]] for rows in self.series]
        self.num_steps = sum(int(np.ptp(steps)) + 1 for steps in known if len(steps))
        if self.num_steps > MAX_CELLS:
            raise JobError(f"The series span more than {MAX_CELLS:,} steps. Remove old rows.")
        self._read_gaps(self.num_steps - sum(map(len, known)))

    def _read_gaps(self, num_gaps: int) -> None:
        """Count the steps without a row from each series' start on, and apply `forecast.gaps`."""
        last = self.steps_R[self._has_label_R].max()
        is_zero = self.forecast.gaps == "zero"
        absent = []
        for rows in self.series:
            steps = self.steps_R[rows[self._has_label_R[rows]]]
            if len(steps):
                steps = np.arange(steps[0], (last if is_zero else steps[-1]) + 1)
            absent.append(np.setdiff1d(steps, self.steps_R[rows], assume_unique=True))
        self.num_absent = sum(map(len, absent))
        if is_zero and self.num_absent:
            self._add_zeros(absent)
        elif num_gaps and not self.forecast.gaps:
            self.notes.append(
                f"{self.spec.label} is missing at {num_gaps:,} of {self.num_steps:,} time steps. "
                "These count as unknown. If they mean zero, add rows with 0."
            )

    def _add_zeros(self, absent: Sequence[NDArray[Any]]) -> None:
        """Add rows for these steps of each series. They copy its name and its clock."""
        if self.known:
            raise JobError(
                f"{self.num_absent:,} time steps have no row, so they lack {self.known[0]}. "
                f"Add their rows with 0 for {self.spec.label}, or train without --known."
            )
        num_rows = len(self.steps_R)
        pairs = [*zip(self.series, absent, strict=True)]
        before = [rows[self.steps_R[rows].searchsorted(steps) - 1] for rows, steps in pairs]
        sources_R = np.concatenate([np.arange(num_rows), *before])
        self.values = {name: each.take(sources_R) for name, each in self.values.items()}
        self._time_cells = self._time_cells.take(sources_R)
        self.steps_R = np.concatenate([self.steps_R, *absent])
        moves_s = self._dates_s[self.steps_R] - self._dates_s[self.steps_R[sources_R]]
        self.values[self.forecast.time] += moves_s
        self.values[self.spec.label][num_rows:] = 0
        self._has_label_R = ~np.isnan(self.values[self.spec.label])
        for number, (rows, steps) in enumerate(pairs):
            joined = np.append(rows, num_rows + np.arange(len(steps)))
            self.series[number] = joined[self.steps_R[joined].argsort()]
            num_rows += len(steps)

    def _labelled(self) -> Iterator[tuple[NDArray[Any], NDArray[Any], NDArray[Any]]]:
        """Yield each series' labelled rows, their steps, and its values from the first step on."""
        for rows in filter(len, (rows[self._has_label_R[rows]] for rows in self.series)):
            steps = self.steps_R[rows]
            values_T = np.full(np.ptp(steps) + 1, np.nan)
            values_T[steps - steps[0]] = self.values[self.spec.label][rows]
            yield rows, steps, values_T

    def _bounds(self, period: Period) -> tuple[float, float]:
        """Return the first step of a period, and the one after its last."""
        end = self._test_step
        start = end - self.forecast.validation
        num_steps = min(
            BACKTEST_SHARE * (end - self.steps_R.min()), NUM_SAMPLES["backtest"] / len(self.series)
        )
        return {
            "training": (-np.inf, start),
            "validation": (start, end),
            "test": (end, np.inf),
            "backtest": (min(start, end - num_steps), end),
        }[period]

    def samples(self, period: Period) -> tuple[NDArray[Any], NDArray[Any]]:
        """Return the inputs and the targets, whose columns the module `samples` names.

        The test period is forecast one whole horizon after the other. Only it scores outliers.
        """
        horizon = self.forecast.horizon
        start, end = self._bounds(period)
        is_wanted_R = (self.steps_R >= start) & (self.steps_R < end)
        num_rows = int((is_wanted_R & self._has_label_R).sum())
        num_leads = np.clip(NUM_SAMPLES[period] // max(1, num_rows), 1, horizon)
        random = np.random.RandomState(0)  # Its stream never changes.
        # Random leads would need the simple forecasts of every origin.
        is_random = period == "training" or (period == "validation" and not self.forecast.weights)
        parts = []
        outliers = []
        for rows, steps, values_T in self._labelled():
            wanted = rows[is_wanted_R[rows]]
            offsets = self.steps_R[wanted] - self._test_step
            offsets = random.randint(horizon, size=len(wanted)) if is_random else offsets
            spread = np.arange(num_leads) * horizon // num_leads
            leads_S = (offsets[:, None] + spread).ravel() % horizon + 1
            rows_S = wanted.repeat(num_leads)
            origins_S = self.steps_R[rows_S] - leads_S - steps[0]
            num_before = max(1, self._test_step - steps[0])
            seen_T = values_T if period == "test" else values_T[:num_before]
            found = [*find_outliers(seen_T, 0, self.forecast)]
            outliers += [rows[steps.searchsorted(steps[0] + each.step)] for each in found]
            found = found if self._skips_outliers else []
            lags_SW, simple_SM = describe_samples(
                values_T, origins_S, leads_S, self.forecast, found, period != "training"
            )
            isolated = [each.step for each in found if (each.isolated_at < num_before).any()]
            # Without a lower limit, a jump after a flat stretch would dominate the loss.
            std = np.nanstd(np.delete(values_T[:num_before], isolated)) or self.spec.label_std
            weights_S = 1 / lags_SW[:, SCALE].clip(std / 4)
            is_kept_S = ~np.isnan(lags_SW[:, LEVEL])
            if period != "test":
                is_kept_S &= ~np.isin([origins_S, origins_S + leads_S], isolated).any(axis=0)
            parts.append([each[is_kept_S] for each in (rows_S, lags_SW, simple_SM, weights_S)])
        rows_S, lags_SW, simple_SM, weights_S = map(np.concatenate, zip(*parts, strict=True))
        if not len(rows_S):
            raise JobError(
                f"The {period} period has no values with a past to forecast them from. The test "
                f"period starts on {self.forecast.test_from}. Include rows before and after that."
            )
        if period == "test":
            self._note_outliers(outliers, "The score includes those in the test period. ")
            if self._test_step - self.steps_R.min() < self.forecast.context:
                self._note_short("the first forecasts have")
        lags_SW, anchors_S, combined_S = anchored(lags_SW, simple_SM, self.forecast)
        labels_S = self.values[self.spec.label][rows_S] - anchors_S
        targets = np.column_stack([labels_S, combined_S, weights_S, simple_SM - anchors_S[:, None]])
        return self._encode(rows_S, self.steps_R[rows_S], lags_SW), targets.astype(np.float32)

    def future(self) -> tuple[NDArray[Any], dict[str, list[str]]]:
        """Return the model's input for each future time step, with that step's series and date."""
        forecast = self.forecast
        leads_S = np.arange(forecast.horizon) + 1
        for rows in (rows for rows in self.series if not self._has_label_R[rows].any()):
            raise JobError(f"There are no past values of {self._name(rows[0])}. {ADD_HISTORY}")
        parts = []
        dates = []
        skipped, kept = list[int](), list[int]()
        num_short = 0
        for rows, (past, steps, values_T) in zip(self.series, self._labelled(), strict=True):
            steps_S = steps[-1] + leads_S
            rows_S = rows[self.steps_R[rows[:-1]].searchsorted(steps_S)]
            if self.known and len(absent := steps_S[self.steps_R[rows_S] != steps_S]):
                raise JobError(
                    f"The forecast of {self._name(rows[0])} needs {', '.join(self.known)} for "
                    f"{self._dates(absent, past[-1])[0]}. Add a row with an empty "
                    f"{self.spec.label} for each of the next {forecast.horizon} steps."
                )
            origins_S = np.full(len(leads_S), len(values_T) - 1)
            outliers = [*find_outliers(values_T, len(values_T) - 1, forecast)]
            for outlier in outliers:
                is_skipped = self._skips_outliers and len(outlier.isolated_at)
                row = past[steps.searchsorted(steps[0] + outlier.step)]
                (skipped if is_skipped else kept).append(row)
            outliers = outliers if self._skips_outliers else []
            found = describe_samples(values_T, origins_S, leads_S, forecast, outliers)
            parts.append((rows_S, steps_S, anchored(*found, forecast)[0]))
            dates += self._dates(steps_S, past[-1])
            num_short += len(values_T) < forecast.context
        self._note_outliers(skipped, "The forecast treats such values as unknown. ")
        self._note_outliers(kept, "The forecast relies on such values, and may be far off. ")
        if self._rule_for_dates:
            self.notes.append(
                f"The dates in {forecast.time} vary by a few days. Future dates "
                f"{self._rule_for_dates}. To set one, add its row with an empty {self.spec.label}."
            )
        if num_short:
            self._note_short(f"{num_short:,} of {len(parts):,} series have")
        rows_S, steps_S, lags_SW = map(np.concatenate, zip(*parts, strict=True))
        if self.steps_R.max() > steps_S.max():
            self.notes.append(f"Rows beyond the horizon of {forecast.horizon} get no forecast.")
        for name in (column.name for column in self.spec.inputs if column.bins):
            if num_missing := np.isnan(self.values[name][rows_S]).sum():
                self.notes.append(f"{name} is missing in {num_missing:,} future rows. Fill it in.")
        keys = {name: self.values[name].take(rows_S).tolist() for name in forecast.series}
        return self._encode(rows_S, steps_S, lags_SW), keys | {forecast.time: dates}

    def _dates(self, steps_S: NDArray[Any], row: int) -> list[str]:
        """Write the dates of these steps with the clock of a row."""
        time = self.forecast.time
        [column] = (each for each in self.spec.columns if each.name == time)
        shift_s = self.values[time][row] - self._dates_s[self.steps_R[row]]
        times_S = self._dates_s[steps_S] + shift_s * (abs(shift_s) <= CLOCK_CHANGE_S)
        return write_times(times_S, column, self.forecast.unit, self._time_cells[int(row)])

    def _note_outliers(self, rows: Sequence[int], effect: str) -> None:
        if rows:
            count = f"{len(rows):,} outliers, such as" if rows[1:] else "an outlier,"
            series = f" for {self._name(rows[0])}" if self.forecast.series else ""
            self.notes.append(
                f"The column {self.spec.label} has {count} "
                f"{self.values[self.spec.label][rows[0]]:.12g} on "
                f"{self._time_cells[int(rows[0])].strip():.64}{series}. "
                f"{effect}If it is a mistake, correct it or leave the cell empty."
            )

    def _name(self, row: int) -> str:
        names = (f"{name} {self.values[name][int(row)]!r:.40}" for name in self.forecast.series)
        return ", ".join(names) or self.spec.label

    def _note_short(self, subject: str) -> None:
        self.notes.append(
            f"The model reads {self.forecast.context:,} past steps, but {subject} fewer, which "
            f"makes it less accurate. {ADD_HISTORY}"
        )

    def _encode(self, rows_S: NDArray[Any], steps_S: NDArray[Any], lags_SW: NDArray[Any]) -> Any:
        values = {name: self.values[name].take(rows_S) for name in self.spec.column_names}
        values[self.forecast.time] = self.steps_s[steps_S]
        return np.hstack([encode(values, self.spec.inputs), lags_SW])
