"""Chooses the calendar, the periods and the schema of a new forecast, as keys of a job file."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from coterie.config.forecast_spec import METHODS, ForecastSpec
from coterie.config.table_spec import TableSpec
from coterie.data.features.column_cells import without_marks
from coterie.data.features.column_types import TypedColumn, ignored, infer_types
from coterie.data.features.dates import YEAR_S
from coterie.data.features.missing_marks import fit_marks, note_marks
from coterie.data.features.table_encoding import read_values
from coterie.data.features.table_fitting import SchemaOptions, fit_columns, fit_label
from coterie.data.series.gaps import describe_gaps, fit_gaps
from coterie.data.series.history import History
from coterie.data.series.lags import NUM_CYCLES
from coterie.data.series.samples import ERROR_WEIGHT, FIRST_METHOD, LABEL
from coterie.data.series.simple_forecasts import inverse_error_weights
from coterie.data.series.time_column import fit_time_column
from coterie.data.series.time_steps import (
    describe_step,
    fit_calendar,
    iso_dates,
    on_calendar,
    time_steps,
)
from coterie.data.tables.csv_table import CsvTable, find_columns
from coterie.errors import JobError

MIN_HORIZONS, MIN_EXTRA_STEPS = 4, 8  # Two horizons are held out.
TEST_SHARE, VALIDATION_SHARE = 0.05, 0.08
MAX_STEPS_PER_DATE = 2
MIN_CONTEXT = 64
METHOD_POWER = 10  # An rmse that is 10% higher gets about a seventh of the weight.
MIN_YEARS = {"month": 2, "day": 4}  # In less time, these parts would only identify the rows.
UNDECLARED = "--known does not declare that it is known in advance"


@dataclass(frozen=True)
class ForecastOptions:
    """The horizon of a forecast, and the roles of its columns."""

    horizon: int
    time: str = ""
    series: Sequence[str] = ()
    known: Sequence[str] = ()
    gaps: str | None = None


def fit_forecast(
    table: CsvTable, options: ForecastOptions, schema: SchemaOptions
) -> tuple[dict[str, Any], History, dict[str, str], list[str]]:
    """Return the task's keys, its series, the reasons to ignore columns, and lines to print."""
    label = table.names[-1]
    date_order = schema.date_order
    missing = schema.marks
    times, series, known = (
        [table.names[place] for place in find_columns(table.names, names)]
        for names in ([options.time] * bool(options.time), options.series, options.known)
    )
    others = [name for name in table.names[:-1] if name not in (*series, *known)]
    table = without_marks(table, dict.fromkeys(table.names, missing))
    time, dates = fit_time_column(table, times or others, date_order)
    if len({time, label, *series, *known}) < 2 + len(series) + len(known):
        raise JobError("The dates, --label, --series and --known must be different columns.")
    table = without_marks(table, marks := fit_marks(table, [*known, label], label))
    used = table.select([*known, label])
    categorical = schema.categorical_among(table.names)
    inputs, notes = infer_types(used, label, False, date_order, categorical)
    inputs = {time: dates, **inputs}
    for name in marks:
        inputs[name].keys["missing"] = marks[name]
    target = inputs.pop(label)
    inputs |= {name: TypedColumn({"type": "category"}, table.cells(name)) for name in series}
    inputs |= {name: ignored(UNDECLARED) for name in others if name != time}
    times_s = on_calendar(np.where(np.isnan(target.values), np.nan, dates.values))
    roles = {"horizon": options.horizon, "time": time, "series": series, "gaps": options.gaps}
    forecast, train_end_s = _fit_periods(np.unique(times_s[~np.isnan(times_s)]), roles)
    train = np.flatnonzero(times_s < train_end_s)
    # The history reports how it reads the spellings of a series' name.
    columns, reasons = fit_columns(inputs, train, [])
    fit_columns({name: inputs[name] for name in (time, *known)}, train, notes)
    columns[0].pop("years", None)  # The lags follow a trend, which bins cannot continue.
    num_years = np.ptp(times_s[train]) / YEAR_S
    parts = [p for p in columns[0].get("parts", ()) if num_years >= MIN_YEARS.get(p, 0)]
    if forecast.unit in ("month", "month_end"):  # The day on which a month begins means nothing.
        parts = [part for part in parts if part == "month"]
    columns[0]["parts"] = parts or ["hour"]
    for column in columns:
        if column["name"] in series and reasons.pop(column["name"], ""):
            column |= {"type": "category", "buckets": 2}  # New data may have more series.
    keys = {"label": label, **{f"label_{k}": v for k, v in target.keys.items() if k != "type"}}
    keys |= {"missing": [*missing]} if missing else {}
    keys |= fit_label(target.values[train], label)
    keys |= {"forecast": forecast.model_dump(exclude_none=True), "columns": columns}
    history = _fit_history(table, keys)
    history.samples("validation")  # An empty period must stop the job from being written.
    history.samples("test")
    keys["forecast"]["weights"] = weights = _fit_weights(history)
    if history.business_day:
        keys["forecast"]["business_day"] = history.business_day
    lines = [
        f"Forecasting {label} for {len(history.series):,} series, {forecast.horizon:,} steps of "
        f"{describe_step(forecast)} ahead.",
        f"The rmse is that of whole forecasts from {forecast.test_from} on. The "
        f"{forecast.validation:,} steps before that give the test_loss, which selects the weights, "
        "and the model_weight, which is the model's share of the forecast.",
        f"The rest comes from simple methods, with a season of length {forecast.seasons[0]:,}: "
        f"{', '.join(f'{weight:.0%} {name}' for name, weight in weights.items() if weight)}.",
    ]
    return keys, history, reasons, [*lines, *describe_gaps(history), *notes, *note_marks(marks)]


def _fit_history(table: CsvTable, keys: dict[str, Any]) -> History:
    """Arrange the rows as series, and add to `keys` what steps without a row mean."""
    spec = TableSpec(train="", **keys)
    values = read_values(table, spec.history_columns)[0]
    history = History(table, values, spec)
    if history.forecast.gaps or (gaps := fit_gaps(history)) is None:
        return history
    keys["forecast"]["gaps"] = gaps
    return History(table, values, TableSpec(train="", **keys))


def _fit_weights(history: History) -> dict[str, float]:
    """Weight the simple methods by their errors before the test period."""
    targets = history.samples("backtest")[1].astype(np.float64)
    errors_SM = (targets[:, FIRST_METHOD:] - targets[:, [LABEL]]) * targets[:, [ERROR_WEIGHT]]
    weights_M = inverse_error_weights(np.square(errors_SM).mean(axis=0), METHOD_POWER)
    return dict(zip(METHODS, weights_M.round(2).tolist(), strict=True))


def _fit_periods(times_s: NDArray[Any], roles: Mapping[str, Any]) -> tuple[ForecastSpec, float]:
    """Return the forecast for these distinct times, and the end of its training period."""
    horizon = roles["horizon"]
    if len(times_s) < (needed := MIN_HORIZONS * horizon + MIN_EXTRA_STEPS):
        raise JobError(
            f"A horizon of {horizon:,} needs values on {needed:,} dates to train and evaluate, but "
            f"there are only {len(times_s):,}. Lower --forecast, or add earlier rows."
        )
    keys = {**roles, **fit_calendar(times_s)}
    cycles = keys.pop("seasons")
    [middle] = iso_dates(times_s[[len(times_s) // 2]], keys["unit"])
    draft = ForecastSpec(**keys, test_from=middle, validation=1, context=1)
    steps_s = time_steps(draft, times_s)
    steps_s = steps_s[(steps_s >= times_s[0]) & (steps_s <= times_s[-1])]
    is_sparse = len(steps_s) > MAX_STEPS_PER_DATE * len(times_s)
    if len(steps_s) < needed or (is_sparse and draft.gaps != "zero"):
        raise JobError(
            f"The {len(times_s):,} dates in {draft.time} are not regular: they span "
            f"{len(steps_s):,} steps of {describe_step(draft)}. If steps without a row mean "
            "zero, pass --gaps zero. Otherwise, correct wrong dates, or aggregate the rows to "
            "hours, days, weeks or months."
        )
    num_test = horizon * max(1, int(TEST_SHARE * len(steps_s)) // horizon)
    keys["validation"] = max(horizon, int(VALIDATION_SHARE * len(steps_s)))
    num_train = len(steps_s) - num_test - keys["validation"]
    limit = 2 * num_train // 3  # The model can use only lags that it has seen in training.
    keys["seasons"] = seasons = [n for n in dict.fromkeys(cycles) if 1 < n <= limit] or [1]
    wanted = max(MIN_CONTEXT, 4 * horizon, NUM_CYCLES * seasons[0], 4 * max(seasons))
    keys["context"] = min(limit, wanted)
    [keys["test_from"]] = iso_dates(steps_s[[-num_test]], draft.unit)
    return ForecastSpec(**keys, weights=dict.fromkeys(METHODS, 1.0)), steps_s[num_train]
