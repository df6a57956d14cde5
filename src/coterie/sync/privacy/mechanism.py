"""The Gaussian mechanism on a grid of integers.

Integer sums do not depend on their order, and can be masked. A noisy sum is rounded to the grid, so
its lowest bits do not leak the sum, as they do with floats (Mironov 2012). Each draw is an AES-256
key stream with a new key from the operating system. Shape suffixes: N values of an update.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from os import urandom
from typing import Any

import numpy as np
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from numpy.typing import NDArray

from coterie.sync.privacy.accountant import Releases

GRID = 2**24  # points per clip norm
_BLOCK = 2**15  # values of noise, which are added while they are still in the cache

Integers = NDArray[np.int64]
Floats = NDArray[np.floating[Any]]


def secret_uniform(size: int) -> NDArray[np.float64]:
    """Draw uniform values in (0, 1]."""
    stream = AESGCM(urandom(32)).encrypt(bytes(12), bytes(8 * size), None)  # faster than plain CTR
    values = np.frombuffer(stream, np.int64, size).astype(np.float64)  # faster than from uint64
    values *= 2.0**-64
    values += values <= 0
    return values


def secret_normal(size: int) -> NDArray[np.float64]:
    """Draw standard normal values by the Box-Muller transform. The tails reach 9.4."""
    values = secret_uniform(size + size % 2)
    first, second = values.reshape(2, -1)
    tangent = np.tan(np.pi * second)  # of half the angle; it is much faster than sine and cosine
    scale = np.sqrt(-2.0 * np.log(first)) / (1.0 + (square := tangent * tangent))
    np.multiply(1.0 - square, scale, out=first)
    np.multiply(2.0 * tangent, scale, out=second)
    return values[:size]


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


def noisy_sum(sum_N: Integers | Floats, clip: float, noise: float) -> Floats:
    """Add noise of standard deviation noise · clip to a sum on the grid, and undo the scaling."""
    sum_N = sum_N.astype(np.float64, copy=False)  # a sum in float64 is overwritten
    for start in range(0, len(sum_N), _BLOCK):
        block = sum_N[start : start + _BLOCK]
        block += secret_normal(len(block)) * (noise * GRID)
        np.multiply(np.rint(block, out=block), clip / GRID, out=block)
    return sum_N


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
