"""Forecasts, from the calendar of a table to every way of using the model."""

import contextlib
import json
from datetime import UTC, datetime, timedelta, timezone
from pathlib import Path

import numpy as np
import pytest
import torch

from coterie import evaluate, load, predict, preprocess
from coterie.config.job import parse_job
from coterie.data.files.sources import DataSource
from coterie.data.series.fitting import ForecastOptions
from coterie.data.series.lags import lag_features
from coterie.data.series.samples import ANCHOR, SIMPLE
from coterie.errors import JobError
from coterie.launch.jobs.table_job import forecast_job
from coterie.runs.checkpoints.best_weights import read_score
from coterie.serving.http.app import ServingApp
from coterie.serving.loading.open import open_model
from coterie.tasks.building.table_task import read_datasets, reading_history
from coterie.tasks.forecasting import scaled_mse
from tests.support.asgi import answer_of
from tests.support.commands import coterie

N = np.arange(100)
DAYS = np.datetime64("2024-01-01") + N
MONTHS = np.datetime64("2000-01") + N
HOURS = np.datetime64("2024-01-01T09:00") + 60 * N
WEEKS = ["{}-W{:02}".format(*day.isocalendar()) for day in (DAYS + 6 * N - 1400).tolist()]
SALES = 50 + N + 9 * (N % 7) + np.random.default_rng(0).normal(size=100)
SHOPS = {"店": ["北"] * 100 + ["007"] * 100, "t": [*map(str, DAYS)] * 2, "y": [*SALES, *SALES * 9]}


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(file="t.csv", **columns):
    rows = [columns, *zip(*columns.values(), strict=True)]
    Path(file).write_text("\n".join(",".join(map(str, row)) for row in rows), encoding="utf-8")


def fit(changes=(), **roles):
    job, _ = forecast_job(DataSource.of("t.csv"), Path(), "y", (), ForecastOptions(5, **roles))
    return parse_job({"name": "t", **job, **dict(changes)}).task


def future(spec):
    with reading_history(Path("t.csv"), spec) as history:
        return history.future()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("dates", "season"),
    [
        (np.busday_offset("2024-01-01", N), 5),
        (DAYS, 7),
        (DAYS + 6 * N, 52),
        (HOURS, 24),
        (HOURS + N // 8 * 16 * 60, 8),
        (MONTHS.astype("M8[D]") - 1, 12),
        ((MONTHS + 2 * N).astype("M8[D]") + 14, 4),
        (MONTHS + 11 * N, 1),
    ],
)
def test_unsorted_dates_with_gaps_are_continued(dates, season):
    rows = np.random.default_rng(0).permutation(np.delete(N[:95], [20, 21, 88]))
    write(t=dates[rows], y=SALES[rows])
    inputs, keys = future(spec := fit())
    assert spec.forecast.seasons[0] == season
    assert (np.array(keys["t"], "M8[s]") == dates[95:]).all()
    assert np.isfinite(inputs).all()


@pytest.mark.parametrize("dates", [MONTHS, MONTHS + 2 * N, MONTHS.astype("M8[D]") - 1])
def test_a_step_of_months_has_no_weekday(dates):
    write(t=dates, y=SALES)
    assert fit().columns[0].parts == ["month"]


def in_berlin(hours):
    """Return the time this many hours after 2024-10-24, three days before a clock change."""
    time = datetime(2024, 10, 24, tzinfo=UTC) + timedelta(hours=int(hours))
    return time.astimezone(timezone(timedelta(hours=2 if hours < 73 else 1)))


def midnights_in_utc(days, winter_h):
    is_summer = (days > np.datetime64("2024-03-31")) & (days <= np.datetime64("2024-10-27"))
    times = days.astype("M8[h]") - winter_h - is_summer
    return [f"{time}:00:00+00:00".replace("T", " ") for time in times]


@pytest.mark.parametrize(
    ("cells", "expected"),
    [
        ([*map(str, 1871 + N)], None),
        ([f"{2000 + n // 4}Q{n % 4 + 1}" for n in N], None),
        (WEEKS, None),
        ([f"Q{n % 4 + 1} {2000 + n // 4}" for n in N], ["2023Q4", "2024Q1"]),
        ([str(month).replace("-", "") for month in MONTHS], ["2007-12", "2008-01"]),
        ([str(in_berlin(n)) for n in N], None),
        (midnights_in_utc(DAYS, 1), None),
        (midnights_in_utc(DAYS, 0), None),
        (midnights_in_utc((MONTHS + 197).astype("M8[D]"), 1), None),
    ],
)
def test_periods_and_shifted_dates_are_continued(cells, expected, capsys):
    write(t=cells[:95], y=SALES[:95])
    assert future(fit())[1]["t"][:2] == (expected or cells[95:97])
    assert not capsys.readouterr().err


@pytest.mark.parametrize(
    ("days", "roll"),
    [
        (MONTHS.astype("M8[D]"), "forward"),
        ((MONTHS + 4).astype("M8[D]") - 1, "backward"),
        (MONTHS.astype("M8[D]") + 14, "forward"),
        (MONTHS.astype("M8[D]") + 14, "backward"),
        ((MONTHS + 2 * N).astype("M8[D]") - 1, "backward"),
    ],
)
def test_business_days_of_months_are_continued(days, roll, capsys):
    dates = np.busday_offset(days, 0, roll)
    assert (dates != days)[95:].any()
    write(t=dates[:95], y=SALES[:95])
    assert future(fit())[1]["t"] == [*map(str, dates[95:])]
    assert "avoid weekends, but may fall on holidays" in capsys.readouterr().err


@pytest.mark.parametrize(("shift_days", "roll"), [(0, "forward"), (-1, "backward")])
def test_a_forecast_from_recent_rows_remembers_the_business_days(shift_days, roll):
    days = MONTHS.astype("M8[D]") + shift_days
    dates = np.busday_offset(days, 0, roll)
    write(t=dates, y=SALES)
    spec = fit()
    for end in range(88, 96):
        write(t=dates[end - 2 : end], y=SALES[end - 2 : end])
        assert future(spec)[1]["t"] == [*map(str, dates[end : end + 5])]

    write(t=days[:95], y=SALES[:95])  # These rows show that weekends are open.
    assert future(spec)[1]["t"] == [*map(str, days[95:])]


def test_a_future_row_keeps_its_date_after_a_holiday():
    dates = np.busday_offset(MONTHS.astype("M8[D]"), 0, "forward", holidays=["2008-01-01"])
    write(t=dates, y=[*SALES[:95], *[""] * 5])
    assert future(fit())[1]["t"][:2] == ["2007-12-03", "2008-01-02"]


def test_monthly_dates_that_vary_for_another_reason_cause_a_warning(capsys):
    dates = np.busday_offset(MONTHS.astype("M8[D]"), 0, "forward", "Sun Mon Tue Wed Thu")
    write(t=dates[:95], y=SALES[:95])
    assert future(fit())[1]["t"][:2] == ["2007-12-01", "2008-01-01"]
    assert "fall on the usual day of the month" in capsys.readouterr().err


def test_instants_are_read_in_any_time_zone(capsys):
    write(t=map(in_berlin, N[:60]), y=SALES[:60])
    inputs, keys = future(spec := fit())
    write(t=[in_berlin(n).astimezone(UTC) for n in N[:60]], y=SALES[:60])
    assert (future(spec)[0] == inputs).all()
    assert [keys["t"][0], future(spec)[1]["t"][0]] == [
        str(in_berlin(60)),
        "2024-10-26 12:00:00+00:00",
    ]
    assert not capsys.readouterr().err
    write(t=[in_berlin(n).replace(tzinfo=None) for n in N[:60]], y=SALES[:60])
    with pytest.raises(JobError, match="without a time zone"):
        future(spec)


@pytest.mark.parametrize("other", ["New\u00a0York", "new york", "New York\u200b"])
def test_spellings_of_a_name_are_one_series(other, capsys):
    columns = {"t": [*DAYS] * 2, "y": [*SALES] * 2}
    write(s=["New York"] * 100 + ["Rome"] * 100, **columns)
    inputs, keys = future(spec := fit(series=["s"]))
    write(s=["New York"] * 97 + [other] * 3 + ["Rome"] * 100, **columns)
    assert future(spec)[1] == keys
    assert (future(spec)[0] == inputs).all()
    assert "count as one series" in capsys.readouterr().err


def test_similar_names_with_the_same_dates_are_two_series(capsys):
    write(s=["1.1"] * 100 + ["1.10"] * 100, t=[*DAYS] * 2, y=[*SALES, *2 * SALES])
    assert future(fit(series=["s"]))[1]["s"][::5] == ["1.1", "1.10"]
    assert "are separate series" in capsys.readouterr().err


@pytest.mark.parametrize("factor", [100, 1e12, -50])
@pytest.mark.parametrize("row", [64, 90])
def test_an_outlier_counts_as_a_gap(factor, row, capsys):
    found = []
    for cell in ("", factor * SALES[row]):
        write(t=DAYS, y=[*SALES[:row], cell, *SALES[row + 1 :]])
        spec = fit() if cell == "" else found[0][0]
        found.append((spec, future(spec)[0], read_datasets(spec, ".")[1].tensors[0][-5:]))
    for without, with_outlier in zip(found[0][1:], found[1][1:], strict=True):
        np.testing.assert_allclose(with_outlier, without, atol=1e-4)
    assert f"on {DAYS[row]}. The forecast treats such values as unknown" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("row", "roles", "changes"),
    [(99, {}, {}), (64, {"known": ["k"]}, {}), (64, {}, {"weights": None})],
)
def test_an_outlier_that_is_read_causes_a_warning(row, roles, changes, capsys):
    columns = {"t": [*DAYS, *DAYS[:5] + 100], "k": [*N % 2, *N[:5] % 2]}
    write(**columns, y=[*np.where(row == N, 9999, SALES), *[""] * 5])
    spec = fit(**roles)
    future(spec.model_copy(update={"forecast": spec.forecast.model_copy(update=changes)}))
    assert f"9999 on {DAYS[row]}. The forecast relies on" in capsys.readouterr().err


def test_simple_forecasts_keep_small_changes_of_large_values():
    write(t=DAYS, y=5_000_000_000 + 7 * N)
    inputs = future(fit())[0].astype(float)
    found = inputs[:, ANCHOR] + inputs[:, SIMPLE] - 5_000_000_000
    assert found == pytest.approx(7 * (100 + N[:5]), abs=0.01)


def test_no_feature_reads_past_its_origin():
    write(t=DAYS, y=SALES)
    spec = fit().forecast
    for origin in (0, 3, 60):
        given = np.full(30, origin), N[1:31], spec
        assert (lag_features(SALES, *given) == lag_features(SALES[: origin + 1], *given)).all()


def test_the_test_period_changes_only_the_score():
    found = []
    for values in (SALES, np.where(N < 95, SALES, -5 * SALES)):
        write(t=DAYS, revenue=2 * values, y=values)
        train, test = read_datasets(spec := fit(), ".")
        loss = scaled_mse(torch.ones(len(test), 1), test.tensors[1])
        found.append([spec, *(each.tolist() for each in (*train.tensors, test.tensors[0], loss))])
    assert found[0] == found[1]


def test_known_columns_need_future_rows(capsys):
    write(t=DAYS, price=N % 2, y=SALES)
    with pytest.raises(JobError, match="needs price for 2024-04-10"):
        future(spec := fit(known=["price"]))
    write(t=DAYS, price=N % 2, y=[*SALES[:95], *[""] * 5])
    assert future(spec)[0][:, 1].tolist() == [1, 0, 1, 0, 1]
    write(t=DAYS, price=[*N[:99] % 2, ""], y=[*SALES[:95], *[""] * 5])
    future(spec)
    assert "price is missing in 1 future rows" in capsys.readouterr().err


def test_short_constant_and_ended_series_get_forecasts():
    write(s=[1] * 100 + [2] + [3] * 30, t=[*DAYS, DAYS[-1], *DAYS[:30]], y=[*SALES, 4, *[0] * 30])
    inputs, keys = future(spec := fit(series=["s"]))
    assert keys["t"][::5] == ["2024-04-10", "2024-04-10", "2024-01-31"]
    assert np.isfinite(inputs).all()
    assert all(t.isfinite().all() for each in read_datasets(spec, ".") for t in each.tensors)


@pytest.mark.parametrize(
    ("columns", "changes", "message"),
    [
        (SHOPS, {}, "line 102 occurs twice.*--series"),
        ({"t": 1950 + N // 2}, {}, "line 3 occurs twice.*join it with the year"),
        ({"t": N}, {}, "no such dates"),
        ({"t": 202001 + N}, {}, "no such dates"),
        ({"t": [*WEEKS[:99], "2021-W53"]}, {}, "line 101, where a week such as 2024-W05"),
        ({"t": 1900 + N, "u": 1800 + N}, {}, "--split-by-time"),
        ({"u": DAYS}, {}, "--split-by-time"),
        ({"t": DAYS[:20], "y": SALES[:20]}, {}, "28 dates"),
        ({"t": ["", *DAYS[1:]]}, {}, "'' in line 2"),
        ({"t": DAYS + 6 * N + (N == 3)}, {}, "line 5, which does not fit steps of 7 days"),
        ({"t": DAYS + N * N}, {}, "not regular"),
        ({}, {"best": "negative_rmse"}, "Use one of test_loss"),
        ({}, {"federation": {"guests": ["a", "b"]}, "until": {"rounds": 1}}, "forecasts"),
    ],
)
def test_bad_input_is_refused(columns, changes, message):
    write(**{"t": DAYS, "y": SALES} | columns)
    with pytest.raises(JobError, match=message):
        fit(changes)


def test_a_plain_table_warns_about_later_dates():
    write(t=DAYS, y=SALES)
    assert "does not measure" in coterie("train t.csv --label y --epochs 1").output
    write("new.csv", t=DAYS[-1:] + 1)
    assert "outside the range of the training data" in coterie("predict t new.csv").stderr


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    with contextlib.chdir(folder := tmp_path_factory.mktemp("forecast")):
        write(**SHOPS)
        coterie("train t.csv --label y --forecast 5 --series 店 --epochs 1")
        output = coterie("train t.yaml --epochs 2 --resume").output
        assert output.count("has an rmse of") == 1
        assert "exponential smoothing has an rmse of" in output
    return folder


def test_a_forecast_without_the_test_period_has_the_printed_score(trained, monkeypatch):
    monkeypatch.chdir(trained)
    printed = read_score(Path("runs/t/best.safetensors")).metrics
    write("past.csv", **{name: cells[:95] + cells[100:195] for name, cells in SHOPS.items()})
    actual = np.reshape(SHOPS["y"], (2, 100))
    errors = [row["y"] for row in predict("t", "past.csv")] - actual[:, 95:].ravel()
    rmse, naive = (np.mean(e**2) ** 0.5 for e in (errors, actual[:, 95:] - actual[:, 88:93]))
    scores = json.loads(coterie("evaluate t t.csv --json").stdout)
    assert [-printed["negative_rmse"], scores["rmse"]] == pytest.approx([rmse] * 2, 1e-4)
    assert [s["seasonal_naive_rmse"] for s in (printed, scores)] == pytest.approx([naive] * 2, 1e-4)
    assert rmse < naive / 2
    last = np.mean((actual[:, 95:] - actual[:, 94:95]) ** 2) ** 0.5
    assert [s["last_value_rmse"] for s in (printed, scores)] == pytest.approx([last] * 2, 1e-4)
    assert printed["model_weight"] != 0.5  # The model has this weight until it is loaded.
    assert "test period has no values" in coterie("evaluate t past.csv", 2).output


def test_predict_load_and_serve_agree(trained, monkeypatch):
    monkeypatch.chdir(trained)
    rows = json.loads(coterie("predict t --json").stdout)["answers"]
    values = [row["y"] for row in rows]
    assert rows[5] == {"店": "007", "t": "2024-04-10", "y": values[5]}
    assert load("t")(preprocess("t", "t.csv")).flatten().tolist() == pytest.approx(values)

    def post(path, **body):
        return answer_of(ServingApp(open_model("t")), "POST", path, body).json

    columns = SHOPS | {"y": [*map(float, SHOPS["y"])]}
    records = [dict(zip(columns, row, strict=True)) for row in zip(*columns.values(), strict=True)]
    assert post("/v1/models/t:predict", instances=records) == {"predictions": rows}
    assert "have fewer" in post("/v1/models/t:predict", instances=records[:3])["warnings"][0]
    assert "occurs twice" in post("/v1/models/t:predict", instances=records * 2)["error"]
    inputs = [
        {"name": name, "datatype": "FP64" if name == "y" else "BYTES", "shape": [200], "data": data}
        for name, data in columns.items()
    ]
    assert post("/v2/models/t/infer", inputs=inputs)["outputs"][2]["data"] == pytest.approx(values)
    assert "one process" in coterie("predict t --agents 2", 2).output
    coterie("predict t --out t.csv", 2)


def test_a_counter_is_forecast_precisely():
    write(t=DAYS, y=5_000_000_000 + 7 * N)
    coterie("train t.csv --label y --forecast 5 --epochs 1")
    expected = pytest.approx(5_000_000_000 + 7 * (100 + N[:5]), abs=0.01, rel=0)
    assert [row["y"] for row in predict("t", "t.csv")] == expected
    assert load("t", "latest")(preprocess("t", "t.csv")).flatten().tolist() == expected


SOLD = np.flatnonzero((np.random.default_rng(0).random(100) < 0.6) | (N % 99 == 0))


@pytest.mark.parametrize(
    ("values", "rows", "gaps"),
    [
        (N % 4 + 1, SOLD, "zero"),
        (N % 4, SOLD, "unknown"),
        (SALES - 120, SOLD, "unknown"),
        (SALES, np.delete(N, [10, 22, 41, 60]), "unknown"),
        (SALES, N, None),
    ],
)
def test_the_values_show_what_a_date_without_a_row_means(values, rows, gaps):
    write(t=DAYS[rows], y=values[rows])
    assert fit().forecast.gaps == gaps


@pytest.mark.parametrize("rows", [SOLD, SOLD[SOLD % 5 > 0]])
def test_unclear_gaps_are_refused_with_an_option(rows):
    write(t=DAYS[rows], y=SALES[rows])
    with pytest.raises(JobError, match="--gaps zero"):
        fit()
    assert (fit(gaps="zero").forecast.gaps, fit(gaps="zero").forecast.every) == ("zero", 1)


def test_series_without_rows_for_zeros_are_forecast_as_with_them():
    values = np.append(np.isin(N, SOLD) * (N % 4 + 1), (N % 3 == 0) * (N < 90))
    columns = {"s": np.repeat(["a", "b"], 100), "t": np.tile(DAYS, 2), "y": values}
    write(**{name: each[values > 0] for name, each in columns.items()})
    inputs, keys = future(spec := fit(series=["s"]))
    datasets = read_datasets(spec, ".")
    write(**columns)
    assert (inputs.tolist(), keys) == (future(spec)[0].tolist(), future(spec)[1])
    for sparse, whole in zip(datasets, read_datasets(spec, "."), strict=True):
        assert all(map(torch.equal, sparse.tensors, whole.tensors))


def test_zeros_are_not_added_without_their_known_columns():
    write(t=DAYS[SOLD], price=SOLD % 5, y=SOLD % 4 + 1)
    with pytest.raises(JobError, match="they lack price"):
        fit(known=["price"])


def test_a_simple_method_that_clearly_wins_is_delivered():
    write(t=DAYS, y=N.clip(0, 94) + (N == 97) / 2)
    output = " ".join(coterie("train t.csv --label y --forecast 5 --epochs 1").output.split())
    assert output.index("no better than the last value") < output.index("result rmse 0.2236")
    assert [row["y"] for row in predict("t", "t.csv")] == [94] * 5
    assert evaluate("t", "t.csv")["rmse"] == pytest.approx(0.2236, abs=1e-4)


@pytest.mark.slow
def test_an_export_gives_the_forecast(trained, monkeypatch):
    monkeypatch.chdir(trained)
    coterie("export t --to torch-export --out t.pt2")
    found = torch.export.load("t.pt2").module()(preprocess("t", "t.csv"))
    assert found.flatten().tolist() == pytest.approx([row["y"] for row in predict("t", "t.csv")])
