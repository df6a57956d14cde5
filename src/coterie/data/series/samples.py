"""Computes the lags and the simple forecasts of the samples of one series.

Shape suffixes: T is the number of time steps, S of samples, F of features, and M of simple methods.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from coterie.config.forecast_spec import METHODS, ForecastSpec
from coterie.data.series.lags import IS_SIGNED, LEVEL, NAIVE, SCALE, lag_features, num_lag_features
from coterie.data.series.outliers import Outlier
from coterie.data.series.simple_forecasts import simple_forecasts

# With `forecast.weights`, these columns follow the features. SIMPLE, LEVEL and FLOOR are relative
# to ANCHOR, because float32 is too coarse for small changes of a large value.
ANCHOR, SIMPLE, FLOOR = -5, NAIVE, IS_SIGNED
# The columns of a target. The label and the forecasts are relative to the sample's anchor.
LABEL, COMBINED, ERROR_WEIGHT, FIRST_METHOD = range(4)
NO_FLOOR = -1e38


def describe_samples(
    values_T: NDArray[Any],
    origins_S: NDArray[Any],
    leads_S: NDArray[Any],
    spec: ForecastSpec,
    outliers: Sequence[Outlier] = (),
    has_simple: bool = True,
) -> tuple[NDArray[Any], NDArray[Any]]:
    """Return the `lag_features` and the `simple_forecasts`, which are NaN without a past.

    An outlier counts as unknown at the origins where it is isolated. Without `has_simple`, the
    level stands in for the simple forecasts, which training does not need.
    """
    lags_SF = np.full((len(origins_S), num_lag_features(spec) - NAIVE), np.nan)
    simple_SM = np.full((len(origins_S), len(METHODS)), np.nan)
    for places, unknown in _groups(origins_S, outliers):
        start = max(0, origins_S[places].min() - spec.context + 1)
        own_T = values_T[start : max(start, origins_S[places].max() + 1)].copy()
        own_T[[step - start for step in unknown]] = np.nan
        known = np.flatnonzero(~np.isnan(own_T))
        origins = origins_S[places] - start
        has_past = known.searchsorted(origins, "right") > known.searchsorted(
            origins - spec.context, "right"
        )
        if len(places := places[has_past]):
            given = own_T[known[0] :], origins[has_past] - known[0], leads_S[places], spec
            lags_SF[places] = lag_features(*given)
            levels_S1 = lags_SF[places, LEVEL, None]
            simple_SM[places] = simple_forecasts(*given) if has_simple else levels_S1
    return lags_SF, simple_SM


def _groups(
    origins_S: NDArray[Any], outliers: Sequence[Outlier]
) -> Iterator[tuple[NDArray[Any], list[int]]]:
    """Yield the samples of consecutive origins that have the same unknown steps, with those."""
    changes = defaultdict[int, set[int]](set)
    for outlier in outliers:
        for origin in np.setxor1d(outlier.isolated_at, outlier.isolated_at + 1).tolist():
            changes[origin].add(outlier.step)
    starts = sorted(changes)
    order_S = np.argsort(origins_S, kind="stable")
    groups = np.split(order_S, origins_S[order_S].searchsorted(starts))
    unknown = set[int]()
    for places, steps in zip(groups, [set(), *(changes[each] for each in starts)], strict=True):
        unknown ^= steps
        if len(places):
            yield places, [*unknown]


def anchored(
    lags_SF: NDArray[Any], simple_SM: NDArray[Any], spec: ForecastSpec
) -> tuple[NDArray[np.float32], NDArray[Any], NDArray[Any]]:
    """Return the model's inputs, the anchors, and the combined simple forecast relative to them."""
    if spec.weights is None:
        return lags_SF.astype(np.float32), np.zeros(len(lags_SF)), lags_SF[:, NAIVE]
    weights_M = np.array([spec.weights.get(name, 0.0) for name in METHODS])
    anchors_S = lags_SF[:, LEVEL].astype(np.float32).astype(np.float64)
    combined_S = (simple_SM - anchors_S[:, None]) @ (weights_M / weights_M.sum())
    floors_S = np.where(lags_SF[:, IS_SIGNED] > 0, NO_FLOOR, -anchors_S)
    units = anchors_S, combined_S, lags_SF[:, LEVEL] - anchors_S, lags_SF[:, SCALE], floors_S
    inputs_SF = np.column_stack([lags_SF[:, :NAIVE], *units]).astype(np.float32)
    return inputs_SF, anchors_S, combined_S
