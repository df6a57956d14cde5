"""A curve of bounded size, which merges neighbouring values and keeps their extremes."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import NamedTuple

MAX_BINS = 400  # This must be even.


class Bin(NamedTuple):
    """Consecutive values of a curve, located at the last of them."""

    step: int
    elapsed_s: float
    mean: float
    low: float
    high: float
    num_values: int

    def merged(self, later: Bin) -> Bin:
        """Return a bin with the values of both bins."""
        num = self.num_values + later.num_values
        mean = self.mean * (self.num_values / num) + later.mean * (later.num_values / num)
        low, high = min(self.low, later.low), max(self.high, later.high)
        return Bin(later.step, later.elapsed_s, mean, low, high, num)


@dataclass
class Series:
    """A curve in at most `MAX_BINS` bins, in which a single spike stays visible.

    >>> series = Series()
    >>> for step in range(1000):
    ...     series.add(step, step / 10, 9.0 if step == 77 else 1.0)
    >>> len(series.bins), max(each.high for each in series.bins)
    (250, 9.0)
    """

    bins: list[Bin] = field(default_factory=list)
    values_per_bin: int = 1
    last: float | None = 0.0  # None if the latest value was NaN.

    def add(self, step: int, elapsed_s: float, value: float) -> None:
        """Append a value. If the run went back to a checkpoint, drop the later steps first."""
        bins, new = self.bins, Bin(step, elapsed_s, value, value, value, 1)
        self.last = value if math.isfinite(value) else None
        while bins and bins[-1].step > step:
            bins.pop()
        if self.last is None:
            return
        if bins and bins[-1].num_values < self.values_per_bin:
            bins[-1] = bins[-1].merged(new)
            return
        if len(bins) == MAX_BINS:
            bins[:] = map(Bin.merged, bins[::2], bins[1::2])
            self.values_per_bin *= 2
        bins.append(new)
