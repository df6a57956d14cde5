"""Finds the values that lie far outside the others in the context of a forecast.

The verdict on a value depends on the origin, because only the steps up to it may be read.

Shape suffixes: T is the number of time steps, and O of origins.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from coterie.config.forecast_spec import ForecastSpec

# The usual range ends at the third highest and lowest value, or further in for a long context.
MIN_RANK, MAX_RANK, STEPS_PER_RANK = 3, 8, 200
VALUES_PER_RANK = 4  # Fewer values do not show a usual range.
MAX_RANGES = 4  # An outlier lies this many usual ranges beyond the usual range.
MAX_DIFFERENCE = 0.75  # between the peaks of two cycles, as a fraction of the height
MAX_SHIFT, STEPS_PER_SHIFT = 8, 40  # A holiday is not exactly 52 weeks after the last one.


@dataclass(frozen=True)
class Outlier:
    """A step whose value is extreme for some origins."""

    step: int
    # At these origins, the series has returned from it, and another cycle shows no such value.
    isolated_at: NDArray[np.int64]


def find_outliers(
    values_T: NDArray[Any], first_origin: int, spec: ForecastSpec
) -> Iterator[Outlier]:
    """Yield the outliers in the contexts of all origins from one on. A seasonal peak is none.

    >>> spec = ForecastSpec(horizon=1, time="t", test_from="2024-01", validation=1, context=16)
    >>> [*find_outliers(np.array([*range(15), 900.0, 15]), 15, spec)]
    [Outlier(step=15, isolated_at=array([16]))]
    """
    start = max(0, first_origin - spec.context + 1)
    values_T = values_T[start:]
    origins_O = np.arange(first_origin - start, len(values_T))
    low_O, high_O = _usual_range(values_T, origins_O, spec.context)
    reach_O = MAX_RANGES * np.where(high_O == low_O, abs(high_O) / 10, high_O - low_O)
    reach_O[reach_O == 0] = np.nan  # A series that is mostly zero has no outliers.
    low_O, high_O = low_O - reach_O, high_O + reach_O
    steps_T = np.arange(len(values_T))
    last_O = values_T[np.maximum.accumulate(np.where(np.isnan(values_T), 0, steps_T))[origins_O]]
    has_returned_O = (last_O >= low_O) & (last_O <= high_O)
    middle_O = (low_O + high_O) / 2

    def reads(places: NDArray[Any], step: int) -> Any:
        return (origins_O[places] >= step) & (origins_O[places] < step + spec.context) & (step >= 0)

    for step in _suspects(values_T, origins_O, low_O, high_O, spec.context):
        value = values_T[step]
        places = np.arange(*origins_O.searchsorted([step, step + spec.context]))
        places = places[(value < low_O[places]) | (value > high_O[places])]
        widest = MAX_DIFFERENCE * abs(value - middle_O[places]).max()
        for other in _same_season(step, spec):
            if 0 <= other < len(values_T) and (difference := abs(values_T[other] - value)) < widest:
                is_alike = difference < MAX_DIFFERENCE * abs(value - middle_O[places])
                places = places[~(reads(places, other) & is_alike)]
        season = spec.seasons[0]
        has_other_cycle = reads(places, step - season) | reads(places, step + season)
        isolated = places[has_returned_O[places] & has_other_cycle]
        # The first seasonal peak of a series is extreme only until the second one explains it.
        last_origin = min(step + spec.context, len(values_T)) - 1
        if len(isolated) or last_origin in origins_O[places]:
            yield Outlier(int(start + step), start + origins_O[isolated])


def _usual_range(values_T: NDArray[Any], origins_O: NDArray[Any], width: int) -> tuple[Any, Any]:
    from scipy.ndimage import rank_filter  # It is slow to import.

    rank = min(MAX_RANK, MIN_RANK + width // STEPS_PER_RANK)
    if width < VALUES_PER_RANK * rank:
        return np.full(len(origins_O), np.nan), np.full(len(origins_O), np.nan)
    counts_T = np.append(0, (~np.isnan(values_T)).cumsum())
    counts_O = counts_T[origins_O + 1] - counts_T[(origins_O + 1 - width).clip(0)]

    def lowest(signed_T: NDArray[Any]) -> Any:
        padded = np.append(np.full(width - 1, np.inf), np.nan_to_num(signed_T, nan=np.inf))
        found_O = rank_filter(padded, rank - 1, width)[origins_O + width // 2]
        return np.where(counts_O >= VALUES_PER_RANK * rank, found_O, np.nan)

    return lowest(values_T), -lowest(-values_T)


def _suspects(
    values_T: NDArray[Any],
    origins_O: NDArray[Any],
    low_O: NDArray[Any],
    high_O: NDArray[Any],
    width: int,
) -> list[int]:
    """Return the steps whose values exceed the limits of an origin that reads them."""
    from scipy.ndimage import minimum_filter1d

    is_far_T = np.zeros(len(values_T), bool)
    for signed_T, limits_O in ((values_T, high_O), (-values_T, -low_O)):
        limits = np.full(len(values_T) + width, np.inf)
        limits[origins_O] = np.nan_to_num(limits_O, nan=np.inf)
        is_far_T |= signed_T > minimum_filter1d(limits, width)[width // 2 :][: len(values_T)]
    return [*map(int, np.flatnonzero(is_far_T))]


def _same_season(step: int, spec: ForecastSpec) -> Iterator[int]:
    for season in (each for each in spec.seasons if each > 1):
        shift = min(MAX_SHIFT, season // STEPS_PER_SHIFT)
        for distance in range(season - shift, season + shift + 1):
            yield from (step - distance, step + distance)
