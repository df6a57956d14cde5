"""Decides whether the time steps for which a table has no row mean zero or are unknown."""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np

from coterie.config.forecast_spec import Gaps
from coterie.data.series.history import History
from coterie.errors import JobError

NEGLIGIBLE_SHARE = 0.02  # of the steps, and so at most of the forecast
CLOSED_SHARE = 0.1  # Holidays and outages rarely take more of the steps.
EVIDENT_SHARE = 0.1
NEAR_ZERO = 0.25  # as a fraction of a series' median


def fit_gaps(history: History) -> Gaps | None:
    """Return what the values show about the steps without a row, or None if there are none.

    Raises:
        JobError: If the values allow both meanings.
    """
    if not history.num_absent:
        return None
    labels_R = history.values[history.spec.label]
    series = [own[~np.isnan(own)] for own in map(labels_R.take, history.series)]
    values = np.concatenate(series)
    share = history.num_absent / history.num_steps
    num_evident = EVIDENT_SHARE * min(history.num_absent, len(values))
    # A table that lists its zeros, or whose values cross zero, does not leave zeros out.
    if (values == 0).sum() >= num_evident or (values < 0).mean() >= EVIDENT_SHARE:
        return "unknown"
    if share < NEGLIGIBLE_SHARE:
        return "unknown"
    if values.min() == 1 and not (values % 1).any() and (values == 1).sum() >= num_evident:
        return "zero"  # The counts go down to 1, and end there.
    is_far = all(own.min() > NEAR_ZERO * np.median(own) for own in series if len(own))
    if is_far and share < CLOSED_SHARE:
        return "unknown"
    raise JobError(
        f"{history.spec.label} has no row at {history.num_absent:,} of {history.num_steps:,} time "
        "steps. If these mean zero, as for days without sales, pass --gaps zero. If their values "
        "are missing, pass --gaps unknown."
    )


def describe_gaps(history: History) -> Iterator[str]:
    """Say how the steps without a row are read."""
    if history.num_absent:
        gaps = history.forecast.gaps
        yield (
            f"The {history.num_absent:,} time steps without a row count as {gaps}. To change that, "
            f"pass --gaps {'unknown' if gaps == 'zero' else 'zero'}."
        )
