"""Draws that nobody can repeat: from the operating system's generator, never from a seed."""

from __future__ import annotations

from os import urandom

import numpy as np
from numpy.typing import NDArray


def secret_uniform(size: int) -> NDArray[np.float64]:
    """Uniform draws in (0, 1]."""
    return (np.frombuffer(urandom(8 * size), np.uint64).astype(np.float64) + 1.0) * 2.0**-64


def secret_normal(size: int) -> NDArray[np.float64]:
    """Standard normal draws, by the Box-Muller transform; the tails reach 9.4."""
    first, second = secret_uniform(size + size % 2).reshape(2, -1)
    radius, angle = np.sqrt(-2.0 * np.log(first)), 2.0 * np.pi * second
    return np.concatenate([radius * np.cos(angle), radius * np.sin(angle)])[:size]


def poisson_sample(size: int, rate: float) -> list[int]:
    """Positions below `size`, each taken by itself with probability `rate`.

    >>> poisson_sample(3, 1.0)
    [0, 1, 2]
    """
    return [int(position) for position in np.flatnonzero(secret_uniform(size) <= rate)]
