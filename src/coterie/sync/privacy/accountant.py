"""Privacy accounting by privacy loss distributions (PLD), and calibration of the noise.

Neighbouring datasets differ in whether one unit, a guest or a record, contributes or counts as
zero. Every ε is an upper bound.
"""

from __future__ import annotations

import bisect
import functools
import math
from dataclasses import dataclass
from typing import Any

from coterie.config.installed import require_package
from coterie.config.privacy import MIN_NOISE, Privacy
from coterie.errors import JobError

_MAX_POINTS = 20_000  # of one release's distribution
_NOISE_STEP = 1.005  # calibrated noise exceeds the minimum by at most this factor


@dataclass(frozen=True)
class Budget:
    """The (ε, δ) that a run may spend."""

    epsilon: float
    delta: float


@dataclass(frozen=True)
class Releases:
    """A number of sums with Gaussian noise, each over a Poisson sample with the given rate."""

    noise: float  # standard deviation over the clip norm
    rate: float
    count: int = 1


@functools.lru_cache(maxsize=4096)
def spent_epsilon(entries: tuple[Releases, ...], delta: float) -> float:
    """Compute the ε of all these releases together."""
    if not entries:
        return 0.0
    if all(entry.rate == 1 for entry in entries):  # then they equal a single release
        noise = math.fsum(entry.count / entry.noise**2 for entry in entries) ** -0.5
        return float(_library().get_epsilon_gaussian(noise, delta))
    interval = max(map(_interval, entries))
    parts = [_distribution(e.noise, e.rate, interval).self_compose(e.count) for e in entries]
    whole = functools.reduce(lambda first, second: first.compose(second), parts)
    return float(whole.get_epsilon_for_delta(delta))


@functools.lru_cache(maxsize=4096)
def calibrate(budget: Budget, rate: float, count: int) -> float:
    """Find the least noise multiplier with which `count` releases stay within the budget."""

    def noise_at(step: int) -> float:
        return float(f"{MIN_NOISE * _NOISE_STEP**step:.4g}")

    def is_enough(step: int) -> bool:
        releases = Releases(noise_at(step), rate, count)
        return step >= 0 and spent_epsilon((releases,), budget.delta) <= budget.epsilon

    # Far too little noise is slow to account for, so start near: Bu et al. 2020, central limit.
    single = _library().get_sigma_gaussian(budget.epsilon, budget.delta)
    guess = math.log1p(1 / (count * (single * rate) ** 2)) ** -0.5
    low = high = round(math.log(guess / MIN_NOISE, _NOISE_STEP))
    while not is_enough(high):
        low, high = high, high + 32
    while is_enough(low):
        low, high = low - 32, low
    return noise_at(low + bisect.bisect_left(range(low, high), True, key=is_enough))


def budget_of(privacy: Privacy) -> Budget:
    """Return the budget of a job's `privacy` section."""
    if privacy.epsilon is None:
        raise JobError("`privacy.epsilon` is missing. Add it.")
    return Budget(privacy.epsilon, privacy.delta)


def noise_of(privacy: Privacy, rate: float, count: int) -> float:
    """Return the job's noise multiplier, or calibrate one for `count` releases."""
    return privacy.noise or calibrate(budget_of(privacy), rate, count)


def check_one_round(budget: Budget, releases: Releases) -> None:
    """Raise JobError if the budget does not even allow the releases of one round."""
    if (epsilon := spent_epsilon((releases,), budget.delta)) > budget.epsilon:
        raise JobError(
            f"A single round costs epsilon {epsilon:.3g}, which exceeds `privacy.epsilon` of "
            f"{budget.epsilon:g}. Raise `privacy.noise`, or remove it."
        )


def _interval(releases: Releases) -> float:
    """Choose a grid finer than the typical loss of one release, within the limit on points."""
    noise = releases.noise
    rate = releases.rate
    greatest_loss = math.log1p(rate * math.expm1(10 / noise + 0.5 / noise**2))
    return max(min(0.1 * rate / noise, 0.01), greatest_loss / _MAX_POINTS)


@functools.lru_cache(maxsize=64)
def _distribution(noise: float, rate: float, interval: float) -> Any:
    return _library().pld.privacy_loss_distribution.from_gaussian_mechanism(
        noise, sampling_prob=rate, value_discretization_interval=interval
    )


def _library() -> Any:
    require_package("dp_accounting", "differential privacy")
    import dp_accounting

    return dp_accounting
