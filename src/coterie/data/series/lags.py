"""Computes the features of a forecast from the values up to its origin, the last step it may read.

Shape suffixes: T is the number of time steps, S of samples, K of lags, and F of features.
"""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from coterie.config.forecast_spec import ForecastSpec

NUM_RECENT, NUM_CYCLES, NUM_SINGLE_CYCLES = 4, 8, 3
MAX_DEVIATION = 10
# These weights of features average the last season's change since the origin with the usual one.
INITIAL_WEIGHTS = {7: 0.5, 11: 0.5, 12: -0.5}
# These columns follow the features, and convert the network's output to the unit of the label.
NAIVE, LEVEL, SCALE, IS_SIGNED = range(-4, 0)


def num_lag_features(spec: ForecastSpec) -> int:
    """Return the number of columns before `NAIVE`."""
    return NUM_RECENT + 5 + (NUM_SINGLE_CYCLES + 6) * len(spec.seasons)


def lag_features(
    values_T: NDArray[Any], origins_S: NDArray[Any], leads_S: NDArray[Any], spec: ForecastSpec
) -> NDArray[np.float64]:
    """Describe each origin's past relative to its recent level and scale. NaN marks a gap.

    The first value must be known, and so must one in the context of each origin.
    """
    first_S = (origins_S - spec.context + 1).clip(0)
    is_known_T = ~np.isnan(values_T)
    shifted_T = np.nan_to_num(values_T - values_T[0])  # Large levels would swamp the variance.
    counts, sums, squares, negatives = (
        np.append(0, each.cumsum()) for each in (is_known_T, shifted_T, shifted_T**2, values_T < 0)
    )

    def mean(ends_S: NDArray[Any], width: int = 1, totals: NDArray[Any] = sums) -> Any:
        # Every value is read here, so these bounds keep the future out.
        low, high = (np.clip(ends_S + 1 - n, first_S, origins_S + 1) for n in (width, 0))
        return ratio(totals[high] - totals[low], counts[high] - counts[low])

    def std(width: int) -> Any:
        return (mean(last_S, width, squares) - mean(last_S, width) ** 2).clip(0) ** 0.5

    last_S = np.flatnonzero(is_known_T)[counts[origins_S + 1] - 1]
    width = min(spec.seasons)
    level_S = mean(last_S, width)
    scale_S = std(max(16, 2 * spec.seasons[0], 2 * spec.horizon)) + 0.1 * std(spec.context)
    found = [mean(last_S - lag) - level_S for lag in range(NUM_RECENT)]
    found += [mean(last_S, n) - level_S for n in (2 * width, 4 * width, 12 * width)]
    plain = [leads_S / spec.horizon, 1 / leads_S]
    naive_S = mean(last_S)
    for season in spec.seasons:
        backs = [(-(-leads_S // season) + cycle) * season for cycle in range(NUM_CYCLES)]
        same_KS = np.stack([mean(origins_S + leads_S - back) for back in backs])
        levels_KS = np.stack([mean(last_S - back, width) for back in backs])
        around_KS = np.stack([mean(origins_S + leads_S - n + width // 2, width) for n in backs])
        usual_S = known_mean(same_KS - around_KS)
        before_KS = np.stack([mean(last_S - back) for back in backs])
        surprise_S = found[0] - known_mean(before_KS - levels_KS)
        found += [np.where(np.isnan(n), usual_S, n - level_S) for n in same_KS[:NUM_SINGLE_CYCLES]]
        found += [usual_S, known_mean(same_KS - levels_KS), levels_KS[0] - level_S]
        found += [surprise_S, surprise_S / leads_S**0.5]
        plain.append(np.isnan(same_KS[0]))
        for same_S in same_KS[::-1] if season == spec.seasons[0] else ():
            naive_S = np.where(np.isnan(same_S), naive_S, same_S)
    scaled_FS = np.nan_to_num(ratio(np.stack(found), scale_S)).clip(-MAX_DEVIATION, MAX_DEVIATION)
    is_signed_S = mean(origins_S, spec.context, negatives) > 0
    units = naive_S + values_T[0], level_S + values_T[0], scale_S, is_signed_S
    return np.stack([*scaled_FS, *plain, *units], axis=1, dtype=np.float64)


def ratio(totals: NDArray[Any], divisors: NDArray[Any]) -> Any:
    """Divide, with NaN where the divisor is not positive."""
    return totals / np.where(divisors > 0, divisors, np.nan)


def known_mean(values_KS: NDArray[Any]) -> Any:
    """Average over the first axis, without the gaps."""
    return ratio(np.nansum(values_KS, axis=0), (~np.isnan(values_KS)).sum(axis=0))
