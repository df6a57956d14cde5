"""The Gaussian mechanism on a grid of integers.

Integer sums do not depend on their order, and can be masked. Noise is rounded to the same grid, so
the lowest bits of a result do not leak the sum, as they do with floats (Mironov 2012). All draws
come from the operating system, never from a seed. Shape suffixes: N values of an update.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from os import urandom
from typing import Any

import numpy as np
from numpy.typing import NDArray

from coterie.sync.privacy.accountant import Releases

GRID = 2**24  # points per clip norm

Integers = NDArray[np.int64]
Floats = NDArray[np.floating[Any]]


def secret_uniform(size: int) -> NDArray[np.float64]:
    """Draw uniform values in (0, 1]."""
    return (np.frombuffer(urandom(8 * size), np.uint64).astype(np.float64) + 1.0) * 2.0**-64


def secret_normal(size: int) -> NDArray[np.float64]:
    """Draw standard normal values by the Box-Muller transform. The tails reach 9.4."""
    first, second = secret_uniform(size + size % 2).reshape(2, -1)
    radius = np.sqrt(-2.0 * np.log(first))
    angle = 2.0 * np.pi * second
    return np.concatenate([radius * np.cos(angle), radius * np.sin(angle)])[:size]


def poisson_sample(size: int, rate: float) -> list[int]:
    """Select each position below `size` independently with probability `rate`.

    >>> poisson_sample(3, 1.0)
    [0, 1, 2]
    """
    return [int(position) for position in np.flatnonzero(secret_uniform(size) <= rate)]


def clip_to_grid(values_N: Floats, clip: float) -> Integers:
    """Clip a vector and express it in units of clip / GRID. Return zeros if it is not finite.

    >>> clip_to_grid(np.array([0.0, -8.0]), 2.0) / GRID
    array([ 0., -1.])
    """
    values_N = values_N.astype(np.float64)
    norm = float(np.linalg.norm(values_N))
    if not np.isfinite(norm):
        return np.zeros(len(values_N), np.int64)
    return (values_N * (GRID / max(norm, clip))).astype(np.int64)  # truncation never adds norm


def noisy_sum(sum_N: Integers, clip: float, noise: float) -> Floats:
    """Add noise of standard deviation noise · clip to a sum on the grid, and undo the scaling."""
    noise_N = np.rint(secret_normal(len(sum_N)) * (noise * GRID)).astype(np.int64)
    return (sum_N + noise_N).astype(np.float64) * (clip / GRID)


@dataclass(frozen=True)
class GuestMechanism:
    """DP-FedAvg: a secret cohort, clipped and equally weighted updates, and a fixed divisor.

    McMahan et al. 2018, Learning Differentially Private Recurrent Language Models.
    """

    clip: float
    noise: float
    rate: float
    num_guests: int

    @property
    def releases(self) -> Releases:
        """The charge for one round."""
        return Releases(self.noise, self.rate)

    def sample(self, names: Sequence[str]) -> list[str]:
        """Draw a cohort, which may be empty. Neither it nor its size may be published."""
        return [names[position] for position in poisson_sample(len(names), self.rate)]

    def encode(self, update_N: Floats) -> Integers:
        """Clip an update, and convert it to a term of the integer sum."""
        return clip_to_grid(update_N, self.clip)

    def release(self, sum_N: Integers) -> Floats:
        """Return the noisy mean. The divisor is always the expected size of the cohort."""
        return noisy_sum(sum_N, self.clip, self.noise) / (self.rate * self.num_guests)
