"""Compare `coterie train --forecast` with seasonal naive forecasts and gradient boosting on lags.

All sides forecast the run's test period, one whole horizon after the other. Boosting uses
scikit-learn's defaults on lags and the calendar, trains on everything before the test period, and
forecasts recursively. It predicts either the value or its change since the last season, and the
better of the two test scores counts.

Needs five tables of Rdatasets in COTERIE_DATA: US births (National Vital Statistics System),
electricity demand (Taylor 2003), spending in cafes (Australian Bureau of Statistics), train riders
in Chicago (Kuhn and Johnson 2020), and gasoline supply (US Energy Information Administration). The
last two played no part in choosing defaults.
"""

from __future__ import annotations

import json
import math
import tempfile
from pathlib import Path

import numpy as np

from benchmarks.common.rdatasets import coterie, read_columns, write_table
from benchmarks.common.report import Results, Row, make_parser, print_table

# Each has its column, first date, step in the unit of that date, horizon and season.
SERIES = {
    "mosaicData/Births": ("births", "1969-01-01", 1, 28, 7),
    "forecast/taylor": ("x", "2000-06-05T00:00", 30, 48, 336),
    "fpp2/auscafe": ("value", "1982-04", 1, 12, 12),
    "modeldata/Chicago": ("ridership", "2001-01-22", 1, 14, 7),
    "fpp2/gasoline": ("value", "1991-02-02", 7, 13, 52),
}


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


def measure(name: str) -> Row:
    column, first, step, horizon, season = SERIES[name]
    values = np.array(read_columns(name, column), float)[:, 0]
    dates = np.datetime64(first) + step * np.arange(len(values))
    with tempfile.TemporaryDirectory() as folder:
        write_table(Path(folder, "series.csv"), "t y", zip(dates, values, strict=True))
        coterie(folder, f"train series.csv --label y --forecast {horizon}")
        scores = json.loads(coterie(folder, "evaluate series series.csv --json"))
    origins = range(len(values) - scores["samples"], len(values), horizon)

    def rmse(found: np.ndarray) -> float:
        return float(np.square(found - values[origins.start :]).mean() ** 0.5)

    naive = rmse(np.concatenate([np.resize(values[n - season : n], horizon) for n in origins]))
    assert math.isclose(naive, scores["seasonal_naive_rmse"], rel_tol=1e-4)
    theirs = min(rmse(boosting(dates, values, origins, season, each)) for each in (False, True))
    return {
        "series": name,
        "horizon": horizon,
        "forecasts": len(origins),
        "Coterie": scores["rmse"],
        "seasonal naive": naive,
        "boosting": theirs,
        "ratio to boosting": scores["rmse"] / theirs,
    }


def main() -> None:
    parser = make_parser(__doc__, has_results=True)
    parser.add_argument("--series", nargs="+", choices=[*SERIES], default=[*SERIES])
    results = Results(args := parser.parse_args(), [])
    results.add(map(measure, () if args.show else args.series))
    print_table("Test RMSE", results.measured, "series")
    print_table("All series", results.measured, columns=["ratio to boosting"])


if __name__ == "__main__":
    main()
