"""The simple forecasting methods, which give the baseline and are combined with the model.

Each forecast depends only on the last `context` steps up to its origin. NaN marks a gap.

Shape suffixes: T is the number of time steps, O of origins, W of steps in a window, H of leads,
S of samples, M of methods, C of cycles, P of steps in a season, and G of sets of parameters.
"""

from __future__ import annotations

import itertools
from typing import Any

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view
from numpy.typing import NDArray

from coterie.config.forecast_spec import METHODS, ForecastSpec
from coterie.data.series.lags import NUM_CYCLES, known_mean, ratio

NUM_SMOOTHED = 96  # Older steps have hardly any weight in the level and the trend.
MIN_WINDOW, MAX_SMOOTHED_SEASON = 512, 400
MAX_VALUES = 1 << 21  # in an array of intermediate results
CYCLE_DECAY = 0.7
MIN_RELATIVE_VALUE = 0.1  # A season is additive if the values come closer to zero than this.
# Each trend has a weight of the initial slope, a smoothing parameter and a damping factor.
TRENDS = (0.0, 0.0, 1.0), (1.0, 0.0, 1.0), (1.0, 0.1, 0.95), (1.0, 0.4, 0.85)
ALPHAS = 0.05, 0.15, 0.35, 0.65, 1.0
SMOOTHING_POWER = 6


def simple_forecasts(
    values_T: NDArray[Any], origins_S: NDArray[Any], leads_S: NDArray[Any], spec: ForecastSpec
) -> NDArray[np.float64]:
    """Return each sample's forecast by each of the `METHODS`. Its context must have a value.

    A forecast is negative only if its context has a negative value.

    >>> spec = ForecastSpec(horizon=2, time="t", test_from="2024-01", validation=2, context=4)
    >>> simple_forecasts(np.arange(9.0), np.array([5]), np.array([2]), spec).round(3).tolist()
    [[5.0, 7.0, 5.0, 7.0]]
    """
    # These limits keep the work for each origin small, since a table may have millions.
    season = next((each for each in spec.seasons if each <= MAX_SMOOTHED_SEASON), 1)
    width = min(spec.context, max(MIN_WINDOW, (NUM_CYCLES + 1) * season))
    windows = sliding_window_view(np.append(np.full(width - 1, np.nan), values_T), width)
    origins_O, places_S = np.unique(origins_S, return_inverse=True)
    size = max(width, NUM_SMOOTHED * len(TRENDS) * len(ALPHAS))
    parts = np.array_split(origins_O, min(len(origins_O), 1 + len(origins_O) * size // MAX_VALUES))
    leads_H = np.arange(spec.horizon) + 1
    smoothed_OH = np.vstack([_seasonal_smoothing(windows[each], season, leads_H) for each in parts])
    slopes_O = np.concatenate([_slopes(windows[each]) for each in parts])
    known = np.flatnonzero(~np.isnan(values_T))
    last_S = known[known.searchsorted(origins_S, "right") - 1]
    found = {
        "last_value": values_T[last_S],
        "drift": values_T[last_S] + slopes_O[places_S] * (origins_S + leads_S - last_S),
        "seasonal_naive": _seasonal_naive(values_T, origins_S, leads_S, spec),
        "smoothing": smoothed_OH[places_S, leads_S - 1],
    }
    found_SM = np.stack([found[name] for name in METHODS], axis=1)
    found_SM = np.where(np.isnan(found_SM), values_T[last_S, None], found_SM)
    negatives = np.append(0, (values_T < 0).cumsum())
    is_signed_S = negatives[origins_S + 1] > negatives[(origins_S + 1 - spec.context).clip(0)]
    return np.where(is_signed_S[:, None], found_SM, found_SM.clip(0))


def inverse_error_weights(errors: NDArray[Any], power: float) -> NDArray[Any]:
    """Weight the candidates on the last axis by a power of their inverse mean squared errors.

    >>> inverse_error_weights(np.array([[1.0, 2.0], [0.0, 5.0]]), 2).tolist()
    [[0.8, 0.2], [1.0, 0.0]]
    """
    least = errors.min(axis=-1, keepdims=True)
    weights = np.where(errors > least, ratio(least, errors), 1.0) ** power
    shares: NDArray[Any] = weights / weights.sum(axis=-1, keepdims=True)
    return shares


def _seasonal_naive(
    values_T: NDArray[Any], origins_S: NDArray[Any], leads_S: NDArray[Any], spec: ForecastSpec
) -> NDArray[Any]:
    """Repeat the latest value at the same place in the season."""
    season = spec.seasons[0]
    found_S = np.full(len(origins_S), np.nan)
    for cycle in range(NUM_CYCLES):
        steps_S = origins_S + (leads_S - 1) % season + 1 - (cycle + 1) * season
        is_wanted_S = np.isnan(found_S) & (steps_S >= 0) & (steps_S > origins_S - spec.context)
        found_S[is_wanted_S] = values_T[steps_S[is_wanted_S]]
    return found_S


def _slopes(windows_OW: NDArray[Any]) -> Any:
    """Return the slope from the first to the last value of each window."""
    is_known_OW = ~np.isnan(windows_OW)
    rows_O = np.arange(len(windows_OW))
    first_O = is_known_OW.argmax(axis=1)
    last_O = windows_OW.shape[1] - 1 - is_known_OW[:, ::-1].argmax(axis=1)
    return (windows_OW[rows_O, last_O] - windows_OW[rows_O, first_O]) / (last_O - first_O).clip(1)


def _cycles(windows_OW: NDArray[Any], season: int) -> NDArray[Any]:
    """Arrange the last cycles from the oldest to the one that ends at the origin."""
    recent_OW = windows_OW[:, -NUM_CYCLES * season :]
    padding = (0, 0), (-recent_OW.shape[1] % season, 0)
    return np.pad(recent_OW, padding, constant_values=np.nan).reshape(len(recent_OW), -1, season)


def _seasonal_smoothing(windows_OW: NDArray[Any], season: int, leads_H: NDArray[Any]) -> Any:
    """Remove the season, smooth the rest, and restore the season."""
    if season == 1 or windows_OW.shape[1] <= season + 1:
        return _damped_holt(windows_OW[:, -NUM_SMOOTHED:], leads_H)
    least_O1 = MIN_RELATIVE_VALUE * known_mean(abs(windows_OW).T)[:, None]
    is_additive_O1 = (windows_OW <= least_O1).any(axis=1, keepdims=True)
    logs_OW = np.where(is_additive_O1, windows_OW, np.log(np.where(is_additive_O1, 1, windows_OW)))
    effects_OP = _seasonal_effects(logs_OW, season)
    factors_OP = np.exp(np.where(is_additive_O1, 0, effects_OP))
    terms_OP = np.where(is_additive_O1, effects_OP, 0)
    recent_OW = windows_OW[:, -NUM_SMOOTHED:]
    past_W, future_H = np.arange(-recent_OW.shape[1], 0) % season, (leads_H - 1) % season
    found_OH = _damped_holt((recent_OW - terms_OP[:, past_W]) / factors_OP[:, past_W], leads_H)
    return found_OH * factors_OP[:, future_H] + terms_OP[:, future_H]


def _seasonal_effects(windows_OW: NDArray[Any], season: int) -> Any:
    """Average the deviations from a moving average, and shrink them if they may be noise."""
    windows_OW = windows_OW - known_mean(windows_OW.T)[:, None]
    sums_OW, counts_OW = (
        np.pad(each.cumsum(axis=1), ((0, 0), (1, 0)))
        for each in (np.nan_to_num(windows_OW), ~np.isnan(windows_OW))
    )
    counts_OW = counts_OW[:, season:] - counts_OW[:, :-season]
    means_OW = ratio(sums_OW[:, season:] - sums_OW[:, :-season], counts_OW)
    means_OW[counts_OW < 0.9 * season] = np.nan  # Such a mean would include a part of the season.
    if season % 2 == 0:
        means_OW = (means_OW[:, 1:] + means_OW[:, :-1]) / 2
    # The latest half cycle has no centred mean, so the last one is continued with its slope.
    half = season // 2
    back = min(season, means_OW.shape[1] - 1)
    slopes_O1 = np.nan_to_num(means_OW[:, -1:] - means_OW[:, [-1 - back]]) / back
    latest_OW = means_OW[:, -1:] + slopes_O1 * np.arange(1, half + 1)
    deviations_OCP = _cycles(windows_OW[:, half:] - np.hstack([means_OW, latest_OW]), season)
    is_known_OCP = ~np.isnan(deviations_OCP)
    weights_OCP = is_known_OCP * CYCLE_DECAY ** np.arange(is_known_OCP.shape[1])[::-1, None]
    weights_OCP = np.nan_to_num(ratio(weights_OCP, weights_OCP.sum(axis=1, keepdims=True)))
    effects_OP = np.nansum(weights_OCP * deviations_OCP, axis=1)
    spreads_OP = np.nansum(weights_OCP * (deviations_OCP - effects_OP[:, None]) ** 2, axis=1)
    shares_OP = np.square(weights_OCP).sum(axis=1)
    noise_O = ratio(spreads_OP.sum(axis=1), (1 - shares_OP).sum(axis=1)) * shares_OP.sum(axis=1)
    effects_OP -= effects_OP.mean(axis=1, keepdims=True)
    kept_O = np.nan_to_num(1 - ratio(noise_O, np.square(effects_OP).sum(axis=1))).clip(0)
    return effects_OP * kept_O[:, None]


def _damped_holt(windows_OW: NDArray[Any], leads_H: NDArray[Any]) -> Any:
    """Average Holt's method over a grid of parameters, by their errors within each window."""
    grid = [(alpha, *trend) for alpha, trend in itertools.product(ALPHAS, TRENDS)]
    alphas_G, starts_G, betas_G, dampings_G = np.array(grid).T
    num_origins, width = windows_OW.shape
    is_known_WO1 = ~np.isnan(windows_OW.T[:, :, None])
    first_O = is_known_WO1.argmax(axis=0)[:, 0]
    offsets_O1 = windows_OW[np.arange(num_origins), first_O, None]
    values_WO1 = np.nan_to_num(windows_OW - offsets_O1).T[:, :, None]
    has_begun_WO1 = np.arange(width)[:, None, None] > first_O[:, None]
    levels_WOG, trends_WOG = np.zeros((2, width, num_origins, len(grid)))
    trends_WOG[0] = _slopes(windows_OW)[:, None] * starts_G
    for step in range(1, width):
        damped_OG = np.where(has_begun_WO1[step], dampings_G, 1) * trends_WOG[step - 1]
        expected_OG = levels_WOG[step - 1] + damped_OG * has_begun_WO1[step]
        gains_OG = alphas_G * (values_WO1[step] - expected_OG) * is_known_WO1[step]
        levels_WOG[step] = expected_OG + gains_OG
        trends_WOG[step] = damped_OG + betas_G * gains_OG
    reach_HG = (dampings_G ** leads_H[:, None]).cumsum(axis=0)
    errors_OG = np.zeros((num_origins, len(grid)))
    for lead in {1, max(1, min(len(leads_H) // 2, width // 4))}:
        found_WOG = levels_WOG[:-lead] + reach_HG[lead - 1] * trends_WOG[:-lead]
        is_scored_WO1 = is_known_WO1[lead:] & has_begun_WO1[1 : width - lead + 1]
        errors_OG += (np.square(values_WO1[lead:] - found_WOG) * is_scored_WO1).sum(axis=0)
    weights_OG = inverse_error_weights(errors_OG, SMOOTHING_POWER)
    levels_O1 = (weights_OG * levels_WOG[-1]).sum(axis=1, keepdims=True)
    return offsets_O1 + levels_O1 + (weights_OG * trends_WOG[-1]) @ reach_HG.T
