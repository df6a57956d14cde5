"""Measures the gradient noise scale from the agents' updates, and limits the batch by it.

A larger batch replaces several steps only while it has noise to average out (McCandlish et al.
2018). Once the agents' updates agree, a learning rate that grows with the batch makes their mean
overshoot. They then all overshoot together, so their drift does not show it.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from coterie.planner.cost.drift import MIN_AGE_STEPS, relaxation
from coterie.planner.cost.member_trust import UpdateNorms

MAX_SIGNAL = 0.5  # the squared norm of a step's true gradient, divided by that of its noise
FIRST_BATCH_FACTOR = 2.0  # Even devices that the job's batch does not fill gain from this.
SMOOTHING = 0.6
MAX_GROWTH = 1.5  # in each round, because a low signal may be noise


def signal_to_noise(updates: Sequence[UpdateNorms]) -> float | None:
    """Estimate the squared norm of a mean update's signal, divided by that of its noise.

    >>> signal_to_noise([UpdateNorms(5.0, 4.0, 4.0, 8, 0.5)] * 2)
    3.0
    """
    # The norm of the received mean would include the error of its compression, unlike this sum.
    mean_sq = sum(each.weight_fraction * each.dot_product for each in updates)
    if not mean_sq > 0:
        return None
    # An agent that has taken more steps has a longer update, so only its direction counts.
    deviations = (each.own_sq - each.dot_product**2 / mean_sq for each in updates)
    weighted = sum(each.weight_fraction**2 * d for each, d in zip(updates, deviations, strict=True))
    noise_sq = weighted * len(updates) / (len(updates) - 1)
    if not math.isfinite(noise_sq):
        return None
    return mean_sq / max(noise_sq, 1e-6 * mean_sq) - 1


@dataclass
class NoiseMeter:
    """Estimates the largest sum of the agents' batches, as a multiple of the job's batch.

    >>> meter = NoiseMeter()
    >>> meter.add(signal=0.4, batch_factor=2.0, step=10)
    >>> meter.max_batch_factor(step=10), meter.max_batch_factor(step=80)
    (2.5, 5.0)
    """

    _signal: float | None = None  # of the job's batch, as a moving average
    _factor: float = FIRST_BATCH_FACTOR
    _step: float = MIN_AGE_STEPS  # of the last measurement

    def add(self, signal: float, batch_factor: float, step: float) -> None:
        """Record the signal-to-noise ratio of one step of the group, at this step of the job."""
        latest = signal / batch_factor
        before = latest if self._signal is None else self._signal / relaxation(self._step, step)
        self._signal = SMOOTHING * before + (1 - SMOOTHING) * latest
        highest = MAX_GROWTH * max(1.0, batch_factor, min(self._factor, 2 * batch_factor))
        self._factor = min(highest, MAX_SIGNAL / self._signal) if self._signal > 0 else highest
        self._step = max(MIN_AGE_STEPS, step)

    def max_batch_factor(self, step: float) -> float:
        """Return the limit. Below 1, even the job's batch has more signal than that allows."""
        return self._factor * relaxation(self._step, step)
