"""Encoding of running statistics as integers for secure aggregation.

They have the scale of the data, such as 4e8 for the variance of salaries, so they are not clipped
with the parameters. Each is a three-digit fixed-point number whose digits are summed separately.

Shape suffixes: S statistics, D digits of all statistics.
"""

from __future__ import annotations

import numpy as np

from coterie.sync.privacy.mechanism import Floats, Integers

BASE = 2.0**40  # a word has 64 bits, so sums cannot overflow, and random words are recognised
PLACES = (BASE, 1.0, 1 / BASE)


def to_digits(values_S: Floats) -> Integers:
    """Encode values of up to 1e24 in steps of 1e-12. Values that are not finite become zero.

    >>> mean_of_digits(to_digits(np.array([4e8, -0.5])) + to_digits(np.array([2e8, 0.0])), 2)
    array([ 3.0e+08, -2.5e-01])
    """
    rest_S = np.where(np.isfinite(values_S), values_S, 0).astype(np.float64)
    digits = []
    for place in PLACES:
        digits.append(np.trunc(rest_S / place).clip(-BASE, BASE))
        rest_S = rest_S - digits[-1] * place
    return np.concatenate(digits).astype(np.int64)


def mean_of_digits(sum_D: Integers, num_guests: int) -> Floats | None:
    """Decode the mean of the guests' values. Return None if no honest guests have this sum."""
    mean_D = sum_D / num_guests
    if (np.abs(mean_D) > BASE).any():
        return None
    mean_S: Floats = np.array(PLACES) @ mean_D.reshape(len(PLACES), -1)
    return mean_S
