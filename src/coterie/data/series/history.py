"""Arranges the rows of a table as time series, and encodes the samples of a forecast.

A sample is one step of one series, seen from an origin that lies `lead` steps before it.

Shape suffixes: R is the number of rows, T of time steps, S of samples, and W of inputs.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Literal

import numpy as np
from numpy.typing import NDArray

from coterie.config.table_spec import TableSpec
from coterie.data.features.column_cells import locate
from coterie.data.features.table_encoding import Columns, encode
from coterie.data.series.lags import LEVEL, NAIVE, SCALE, lag_features
from coterie.data.series.time_steps import describe_step, iso_dates, start_of_test_s, time_steps
from coterie.data.tables.csv_table import CsvTable
from coterie.errors import JobError

Period = Literal["training", "validation", "test"]
# A row of a small table is used with several leads, to reach about this many samples.
NUM_SAMPLES = {"training": 20_000, "validation": 5000, "test": 0}
MAX_CELLS = 200_000_000  # of all series with their gaps, which limits the work for a request
ADD_HISTORY = "Include the earlier rows, for example by naming the training file too."


class History:
    """The rows of a table by series and time step. `notes` collects warnings for the user.

    Raises:
        JobError: If a date is missing, lies between the steps, or repeats within a series.
    """

    def __init__(self, table: CsvTable, values: Columns, spec: TableSpec) -> None:
        assert spec.forecast is not None
        self.spec = spec
        self.forecast = spec.forecast
        self.values = values
        self.notes = list[str]()
        time = self.forecast.time
        self._has_label_R = ~np.isnan(values[spec.label])
        if not self._has_label_R.any():
            raise JobError(f"A forecast needs past values of {spec.label}. {ADD_HISTORY}")
        test_s = start_of_test_s(self.forecast)
        self.steps_s = time_steps(self.forecast, np.nan_to_num(values[time], nan=test_s))
        self.steps_R = np.asarray(self.steps_s[:-1].searchsorted(values[time]))
        self._test_step = int(self.steps_s.searchsorted(test_s))
        if len(wrong := np.flatnonzero(self.steps_s[self.steps_R] != values[time])):
            raise JobError(
                f"The column {time} has {locate(table, time, wrong[0])}, which does not fit steps "
                f"of {describe_step(self.forecast)} from {self.forecast.test_from}. A forecast "
                "needs regular dates. Correct the date, or aggregate the rows. Write months like "
                "2024-01."
            )
        keys = [values[name].replaced(str.strip).distinct[1] for name in self.forecast.series]
        order_R = np.lexsort([self.steps_R, *keys[::-1]])
        is_new = np.diff([0 * order_R, *(each[order_R] for each in keys)]).any(axis=0)
        if len(repeats := order_R[1:][~is_new & (np.diff(self.steps_R[order_R]) == 0)]):
            raise JobError(
                f"The date {locate(table, time, repeats.min())} occurs twice in one series. If "
                "a column tells several series apart, train with --series COLUMN. Otherwise, "
                "combine the rows of each date, or use UTC if the clocks were changed."
            )
        self.series = np.split(order_R, np.flatnonzero(is_new) + 1)
        known = [self.steps_R[rows[self._has_label_R[rows]]] for rows in self.series]
        self.num_steps = sum(int(np.ptp(steps)) + 1 for steps in known if len(steps))
        if self.num_steps > MAX_CELLS:
            raise JobError(f"The series span more than {MAX_CELLS:,} steps. Remove old rows.")
        if num_gaps := self.num_steps - sum(map(len, known)):
            self.notes.append(
                f"{spec.label} is missing at {num_gaps:,} of {self.num_steps:,} time steps. These "
                "count as unknown. If they mean zero, add rows with 0."
            )

    def _labelled(self) -> Iterator[tuple[NDArray[Any], NDArray[Any], NDArray[Any]]]:
        """Yield each series' labelled rows, their steps, and its values from the first step on."""
        for rows in filter(len, (rows[self._has_label_R[rows]] for rows in self.series)):
            steps = self.steps_R[rows]
            values_T = np.full(np.ptp(steps) + 1, np.nan)
            values_T[steps - steps[0]] = self.values[self.spec.label][rows]
            yield rows, steps, values_T

    def samples(self, period: Period) -> tuple[NDArray[Any], NDArray[Any]]:
        """Return the inputs, and for each sample its label, naive forecast and weight.

        The test period is forecast one whole horizon after the other.
        """
        horizon = self.forecast.horizon
        starts = [self._test_step - self.forecast.validation, self._test_step]
        is_wanted_R = np.digitize(self.steps_R, starts) == [*NUM_SAMPLES].index(period)
        num_rows = int((is_wanted_R & self._has_label_R).sum())
        num_leads = np.clip(NUM_SAMPLES[period] // max(1, num_rows), 1, horizon)
        random = np.random.RandomState(0)  # Its stream never changes.
        parts = []
        for rows, steps, values_T in self._labelled():
            wanted = rows[is_wanted_R[rows]]
            offsets = self.steps_R[wanted] - self._test_step
            offsets = offsets if period == "test" else random.randint(horizon, size=len(wanted))
            spread = np.arange(num_leads) * horizon // num_leads
            leads_S = (offsets[:, None] + spread).ravel() % horizon + 1
            rows_S = wanted.repeat(num_leads)
            origins_S = self.steps_R[rows_S] - leads_S - steps[0]
            lags_SW = lag_features(values_T, origins_S.clip(0), leads_S, self.forecast)
            # Without a lower limit, a jump after a flat stretch would dominate the loss.
            std = np.nanstd(values_T[: max(1, self._test_step - steps[0])]) or self.spec.label_std
            weights_S = 1 / lags_SW[:, SCALE].clip(std / 4)
            has_past_S = (origins_S >= 0) & ~np.isnan(lags_SW[:, LEVEL])
            parts.append((rows_S[has_past_S], lags_SW[has_past_S], weights_S[has_past_S]))
        rows_S, lags_SW, weights_S = map(np.concatenate, zip(*parts, strict=True))
        if not len(rows_S):
            raise JobError(
                f"The {period} period has no values with a past to forecast them from. The test "
                f"period starts on {self.forecast.test_from}. Include rows before and after that."
            )
        if period == "test" and self._test_step - self.steps_R.min() < self.forecast.context:
            self._note_short("the first forecasts have")
        if period == "test" and len(rows_S) < num_rows:
            self.notes.append(f"{num_rows - len(rows_S):,} rows without a past are not scored.")
        targets = self.values[self.spec.label][rows_S], lags_SW[:, NAIVE], weights_S
        inputs_SW = self._encode(rows_S, self.steps_R[rows_S], lags_SW)
        return inputs_SW, np.stack(targets, axis=1, dtype=np.float32)

    def future(self) -> tuple[NDArray[Any], dict[str, list[str]]]:
        """Return the model's input for each future time step, with that step's series and date."""
        forecast = self.forecast
        known = [n for n in self.spec.column_names if n not in (forecast.time, *forecast.series)]
        leads_S = np.arange(forecast.horizon) + 1
        for rows in (rows for rows in self.series if not self._has_label_R[rows].any()):
            raise JobError(f"There are no past values{self._of(rows)}. {ADD_HISTORY}")
        parts = []
        num_short = 0
        for rows, (_, steps, values_T) in zip(self.series, self._labelled(), strict=True):
            steps_S = steps[-1] + leads_S
            rows_S = rows[self.steps_R[rows[:-1]].searchsorted(steps_S)]
            if known and len(absent := steps_S[self.steps_R[rows_S] != steps_S]):
                raise JobError(
                    f"The forecast{self._of(rows)} needs {', '.join(known)} for "
                    f"{iso_dates(self.steps_s[absent], forecast.unit)[0]}. Add a row with an empty "
                    f"{self.spec.label} for each of the next {forecast.horizon} steps."
                )
            origins_S = np.full(len(leads_S), len(values_T) - 1)
            parts.append((rows_S, steps_S, lag_features(values_T, origins_S, leads_S, forecast)))
            num_short += len(values_T) < forecast.context
        if num_short:
            self._note_short(f"{num_short:,} of {len(parts):,} series have")
        if len({steps_S[0] for _, steps_S, _ in parts}) > 1:
            self.notes.append("The series end on different dates, and so do their forecasts.")
        rows_S, steps_S, lags_SW = map(np.concatenate, zip(*parts, strict=True))
        if self.steps_R.max() > steps_S.max():
            self.notes.append(f"Rows beyond the horizon of {forecast.horizon} get no forecast.")
        for name in (column.name for column in self.spec.inputs if column.bins):
            if num_missing := np.isnan(self.values[name][rows_S]).sum():
                self.notes.append(f"{name} is missing in {num_missing:,} future rows. Fill it in.")
        keys = {name: self.values[name].take(rows_S).tolist() for name in forecast.series}
        keys[forecast.time] = iso_dates(self.steps_s[steps_S], forecast.unit)
        return self._encode(rows_S, steps_S, lags_SW), keys

    def _of(self, rows: NDArray[Any]) -> str:
        names = (f"{name} {self.values[name][int(rows[0])]!r:.40}" for name in self.forecast.series)
        return f" of {', '.join(names) or self.spec.label}"

    def _note_short(self, subject: str) -> None:
        self.notes.append(
            f"The model reads {self.forecast.context:,} past steps, but {subject} fewer, which "
            f"makes it less accurate. {ADD_HISTORY}"
        )

    def _encode(self, rows_S: NDArray[Any], steps_S: NDArray[Any], lags_SW: NDArray[Any]) -> Any:
        values = {name: self.values[name].take(rows_S) for name in self.spec.column_names}
        values[self.forecast.time] = self.steps_s[steps_S]
        return np.hstack([encode(values, self.spec.inputs), lags_SW])
