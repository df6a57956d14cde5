"""Compare `coterie train --forecast` with simple methods and gradient boosting on lags.

All sides forecast the run's test period, one whole horizon after the other. The simple methods are
Coterie's own. The preferred one has the lowest RMSE in the run's validation period, and the best
one has the lowest in the test period.

Boosting runs on five long series. It uses scikit-learn's defaults on lags and the calendar, trains
on everything before the test period, and forecasts recursively. It predicts either the value or its
change since the last season, and the better of the two test scores counts.

Needs twenty tables of Rdatasets in COTERIE_DATA, whose documentation names their sources. The ten
in HELD_OUT were chosen before the defaults were tuned, and played no part in that.
"""

from __future__ import annotations

import contextlib
import json
import math
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
from typer.testing import CliRunner

from benchmarks.common.rdatasets import read_columns, write_table
from benchmarks.common.report import Results, Row, make_parser, print_table


@dataclass(frozen=True)
class Dataset:
    """A table with one series in each of `columns`, or with several that `key` tells apart."""

    columns: str
    first: str  # the first date, which is a year, a month, a day or a minute
    step: int  # in the unit of `first`, where 0 means business days
    horizon: int
    key: str = ""
    boosted_season: int = 0


TUNING = {
    "mosaicData/Births": Dataset("births", "1969-01-01", 1, 28, boosted_season=7),
    "forecast/taylor": Dataset("x", "2000-06-05T00:00", 30, 48, boosted_season=336),
    "fpp2/auscafe": Dataset("value", "1982-04", 1, 12, boosted_season=12),
    "datasets/AirPassengers": Dataset("value", "1949-01", 1, 12),
    "fpp2/a10": Dataset("value", "1991-07", 1, 12),
    "datasets/Nile": Dataset("value", "1871", 1, 5),
    "fpp2/ausair": Dataset("value", "1970", 1, 5),
    "datasets/EuStockMarkets": Dataset("DAX SMI CAC FTSE", "1991-07-01", 0, 20),
    "Ecdat/Produc": Dataset("gsp", "1970", 1, 2, key="state"),
    "fpp2/visnights": Dataset("NSWMetro NSWNthCo QLDMetro SAUMetro VICMetro", "1998-01", 3, 8),
}
HELD_OUT = {
    "modeldata/Chicago": Dataset("ridership", "2001-01-22", 1, 14, boosted_season=7),
    "fpp2/gasoline": Dataset("value", "1991-02-02", 7, 13, boosted_season=52),
    "fpp2/usmelec": Dataset("value", "1973-01", 1, 12),
    "fpp2/goog": Dataset("value", "2013-02-25", 0, 20),
    "fpp2/arrivals": Dataset("Japan NZ UK US", "1981-01", 3, 8),
    "fpp2/hyndsight": Dataset("value", "2014-04-30", 1, 14),
    "ggplot2/txhousing": Dataset("sales", "2000-01", 1, 12, key="city"),
    "Ecdat/Garch": Dataset("dm bp cd dy sf", "1980-01-02", 0, 20),
    "AER/Grunfeld": Dataset("invest", "1935", 1, 3, key="firm"),
    "datasets/sunspot.year": Dataset("value", "1700", 1, 10),
}
DATASETS = TUNING | HELD_OUT


def read_series(name: str) -> Iterator[tuple[str, np.ndarray, list[str]]]:
    """Yield the name, the dates and the cells of each series."""
    dataset = DATASETS[name]
    series = dict[str, list[str]]()
    for column in dataset.columns.split():
        for cell, key in read_columns(name, column, dataset.key or column):
            series.setdefault(key if dataset.key else column, []).append(cell)
    for key, cells in series.items():
        counts = np.arange(len(cells))
        if dataset.step:
            yield key, np.datetime64(dataset.first) + dataset.step * counts, cells
        else:
            yield key, np.busday_offset(np.datetime64(dataset.first), counts), cells


def coterie(words: str) -> Any:
    """Run a command in this process, which saves importing PyTorch for each dataset."""
    from coterie.cli import app

    result = CliRunner().invoke(app, [*words.split(), "--json"], catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return json.loads(result.stdout)


def preferred_method(run: str) -> str:
    """Return the metric of the simple method with the lowest RMSE in the validation period."""
    from coterie.config.forecast_spec import METHODS
    from coterie.data.series.samples import FIRST_METHOD, LABEL
    from coterie.serving.loading.source import Source
    from coterie.tasks.building.table_task import reading_history

    spec: Any = Source.find(run, Path("runs")).spec
    with reading_history(Path(spec.train), spec) as history:
        targets = history.samples("validation")[1].astype(float)
    errors = np.square(targets[:, FIRST_METHOD:] - targets[:, [LABEL]]).mean(axis=0)
    return f"{METHODS[errors.argmin()]}_rmse"


def boosting(
    dates: np.ndarray, values: np.ndarray, origins: range, season: int, is_change: bool
) -> np.ndarray:
    """Return the forecasts that start at these positions."""
    from sklearn.ensemble import HistGradientBoostingRegressor

    yearly = [364] if season == 7 else []
    lags = np.unique(
        [*range(1, max(14, origins.step) + 1), season, season + 1, 2 * season, *yearly]
    )
    calendar = np.array([each.timetuple()[1:8] for each in dates.astype("datetime64[s]").tolist()])

    def inputs(known: np.ndarray, steps: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        base = known[steps - season] * is_change
        return np.hstack([known[steps[:, None] - lags] - base[:, None], calendar[steps]]), base

    features, base = inputs(values, train := np.arange(lags.max(), origins.start))
    model = HistGradientBoostingRegressor(random_state=0).fit(features, values[train] - base)
    found = []
    for origin in origins:
        known = values[:origin]
        for step in range(origin, origin + origins.step):
            features, base = inputs(known, np.array([step]))
            known = np.append(known, model.predict(features) + base)
        found.append(known[origin:])
    return np.concatenate(found)


def boosting_rmse(dates: np.ndarray, values: np.ndarray, dataset: Dataset, scores: Row) -> float:
    season = dataset.boosted_season
    origins = range(len(values) - scores["samples"], len(values), dataset.horizon)

    def rmse(found: np.ndarray) -> float:
        return float(np.square(found - values[origins.start :]).mean() ** 0.5)

    naive = np.concatenate([np.resize(values[n - season : n], dataset.horizon) for n in origins])
    assert math.isclose(rmse(naive), scores["seasonal_naive_rmse"], rel_tol=1e-4)
    return min(rmse(boosting(dates, values, origins, season, each)) for each in (False, True))


def measure(name: str) -> Row:
    dataset = DATASETS[name]
    series = [*read_series(name)]
    rows = ((key, *row) for key, *columns in series for row in zip(*columns, strict=True))
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
        write_table(Path("series.csv"), "s t y", rows)
        keys = "--series s" if series[1:] else "--ignore s"
        summary = coterie(f"train series.csv --label y --forecast {dataset.horizon} {keys}")
        scores = coterie("evaluate series series.csv")
        preferred = preferred_method("series")
    [best], [baseline] = summary["best"], summary["baseline"]
    assert math.isclose(-best["metrics"]["negative_rmse"], scores["rmse"], rel_tol=1e-4)
    row = {
        "series": name,
        "data": "held out" if name in HELD_OUT else "tuning",
        "horizon": dataset.horizon,
        "Coterie": scores["rmse"],
        "model weight": best["metrics"]["model_weight"],
        "preferred method": preferred.removesuffix("_rmse"),
        "preferred": scores[preferred],
        "ratio to preferred": scores["rmse"] / scores[preferred],
        "ratio to best": scores["rmse"] / -baseline["value"],
        "warned": bool(baseline["warning"]),
    }
    if dataset.boosted_season:
        [(_, dates, cells)] = series
        row["boosting"] = boosting_rmse(dates, np.array(cells, float), dataset, scores)
        row["ratio to boosting"] = scores["rmse"] / row["boosting"]
    return row


def main() -> None:
    parser = make_parser(__doc__, has_results=True)
    parser.add_argument("--series", nargs="+", choices=[*DATASETS], default=[*DATASETS])
    results = Results(args := parser.parse_args(), [])
    results.add(map(measure, () if args.show else args.series))
    print_table("Test RMSE", results.measured, "series")
    columns = ["ratio to preferred", "ratio to best", "warned", "ratio to boosting"]
    print_table("Ratios", results.measured, "data", columns)
    print_table("All series", results.measured, columns=columns)


if __name__ == "__main__":
    main()
