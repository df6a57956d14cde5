"""The simple forecasting methods, and the detection of outliers."""

import numpy as np
import pytest

from coterie.config.forecast_spec import METHODS, ForecastSpec
from coterie.data.series.outliers import find_outliers
from coterie.data.series.samples import describe_samples
from coterie.data.series.simple_forecasts import simple_forecasts

N = np.arange(130)
LEADS = N[1:13]
NOISE = np.random.default_rng(0).normal(size=130)
WAVE = np.sin(N * np.pi / 6)


def spec(context=96, season=12):
    keys = {"time": "t", "test_from": "2024-01", "validation": 12}
    return ForecastSpec(horizon=12, context=context, seasons=[season], **keys)


def forecasts(values, origin=117, **keys):
    found = simple_forecasts(values, np.full(12, origin), LEADS, spec(**keys))
    return dict(zip(METHODS, found.T, strict=True))


def test_the_naive_methods_follow_their_definitions():
    values = np.where(N == 110, np.nan, NOISE)
    found = forecasts(values)
    assert (found["last_value"] == values[117]).all()
    assert found["drift"] == pytest.approx(values[117] + LEADS * (values[117] - values[22]) / 95)
    assert (found["seasonal_naive"] == values[[*range(106, 110), 98, *range(111, 118)]]).all()


@pytest.mark.parametrize("values", [2 * N + 30 * WAVE - 99, (100 + 2 * N) * (1 + WAVE / 3)])
@pytest.mark.parametrize("gaps", [[], [30, 31, 100]])
def test_smoothing_continues_a_trend_and_a_season(values, gaps):
    found = forecasts(np.where(np.isin(N, gaps), np.nan, values + NOISE))
    assert found["smoothing"] == pytest.approx(values[118:], abs=5)


@pytest.mark.parametrize(("context", "season"), [(1, 1), (2, 12), (13, 12), (14, 12), (9, 7)])
@pytest.mark.parametrize("origin", [0, 1, 50])
def test_a_forecast_reads_only_its_context(context, season, origin):
    found = forecasts(NOISE, origin, context=context, season=season)
    start = max(0, origin + 1 - context)
    alone = forecasts(NOISE[start : origin + 1], origin - start, context=context, season=season)
    for name in METHODS:
        assert np.isfinite(found[name]).all()
        assert found[name] == pytest.approx(alone[name])


@pytest.mark.parametrize("context", [40, 41])
def test_an_outlier_is_isolated_while_the_context_has_it(context):
    [outlier] = find_outliers(np.where(N == 50, 500, NOISE), 0, spec(context))
    assert (outlier.step, outlier.isolated_at.tolist()) == (50, [*range(51, 50 + context)])


def test_each_origin_gets_the_inputs_that_it_would_get_as_the_last_one():
    values = np.where(np.isin(N, [14, 45, 46]), 1e12, NOISE)
    values[[47, 70]] = np.nan

    def describe(values, origins):
        outliers = [*find_outliers(values, origins.min(), spec(30))]
        return np.hstack(describe_samples(values, origins, origins % 12 + 1, spec(30), outliers))

    origins = np.array([100, 13, 21, 46, 48, 50, 74, 75, 76])
    alone = [describe(values[: origin + 1], np.array([origin]))[0] for origin in origins]
    np.testing.assert_allclose(describe(values, origins), alone, rtol=1e-6, atol=1e-6)


def test_a_long_gap_leaves_the_last_value():
    values = np.array([*NOISE, *[np.nan] * 600])
    assert (forecasts(values, 729, context=700)["smoothing"] == NOISE[-1]).all()


@pytest.mark.parametrize(
    "values",
    [
        NOISE + 500 * (N % 12 == 11),  # a seasonal peak
        NOISE + 500 * (N >= 128),  # a new level
        40.0 * (N % 50 == 0),  # intermittent demand
        2.0**N,
    ],
)
def test_real_extremes_are_kept(values):
    assert not any(len(each.isolated_at) for each in find_outliers(values, 129, spec(30)))


def test_the_first_weekly_peak_is_no_outlier():
    assert [*find_outliers(200 + NOISE + 100 * (N % 7 == 5), 0, spec(64, season=7))] == []
