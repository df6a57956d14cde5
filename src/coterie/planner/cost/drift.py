"""Measures what local steps cost, and limits batches and rounds so that the model stays as good.

With scaled steps, the agents' mean follows one machine's path for as long as they stay close to it.
Their *drift* is the loss by which they are worse than that mean. It grows about in proportion to
the learning rate and to the *load* of a round:

    load = (agents + 1) · gain² · the job's steps in the round

The gain is the mean's progress for each sample, relative to one machine's. The agents measure their
drift in every round, which gives the largest load whose drift is at most `MAX_DRIFT` of the loss.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from coterie.world import World

MAX_DRIFT = 0.055  # A model's loss rises by far less than its agents' drift.
MIN_ROUNDS = 60  # of a run, so that its schedule and the measurements change little within one
MIN_ROUND_STEPS = 2  # One of them hides the exchange.
# An agent's second moment has seen fewer samples, which shortens Adam's steps for rare features.
GAIN_MARGIN = 0.5
FIRST_LOAD = 2.0  # Full steps can kill units in the first rounds, before anything is measured.
FIRST_LOAD_GROWTH = 4.0  # in each round
SMOOTHING = 0.8
MAX_LOAD_GROWTH = 1.3  # in each round, because a low drift may be noise
MIN_AGE_STEPS = 20.0  # An earlier measurement ages like one at this step.


def full_gain(num_agents: float) -> float:
    """Return the gain of a group whose drift is within the limit.

    >>> full_gain(1), full_gain(8)
    (1.0, 1.4375)
    """
    return 1 + GAIN_MARGIN * (1 - 1 / num_agents)


def load_of(num_agents: float, job_steps: float) -> float:
    """Return the load of a round at the full gain."""
    return (num_agents + 1) * full_gain(num_agents) ** 2 * job_steps


def max_job_steps(world: World, num_agents: float) -> float:
    """Return how many of the job's batches a group may train in one round."""
    longest = world.run_steps / MIN_ROUNDS
    if world.max_load is None:
        return longest
    return min(longest, world.max_load / load_of(num_agents, 1.0))


def relaxation(measured_step: float, step: float) -> float:
    """Return the factor by which an old limit rises, so that local steps get another try."""
    return math.sqrt(max(1.0, step / measured_step))


def is_drift_binding(world: World) -> bool:
    """Return whether the measured drift, and not the run's length, limits a round's samples."""
    return max_job_steps(world, len(world.devices)) < world.run_steps / MIN_ROUNDS


@dataclass
class DriftMeter:
    """Estimates the largest load from the rounds so far.

    >>> meter = DriftMeter()
    >>> meter.add(drift=0.22, loss=1.0, load=20.0, rate=0.1, num_agents=3, step=10)
    >>> round(meter.max_load(rate=0.1, step=10), 1), round(meter.max_load(rate=0.01, step=10), 1)
    (2.5, 25.0)
    """

    num_rounds: int = 0  # including those without a measurement
    _drift: float = 0.0  # a moving sum
    _exposure: float = 0.0  # the same of the product of loss, load and learning rate
    _max_exposure: float = math.inf  # the largest product of load and learning rate
    _step: float = MIN_AGE_STEPS  # of the last measurement

    def add(
        self, drift: float, loss: float, load: float, rate: float, num_agents: float, step: float
    ) -> None:
        """Record a round of several agents, which has ended at this step of the job."""
        # The noise of the mean itself matters too, and is the larger part for few agents.
        cost = drift * (num_agents + 1) / (num_agents - 1)
        relaxed = relaxation(self._step, step)
        self._drift = SMOOTHING * self._drift + cost
        self._exposure = SMOOTHING * relaxed * self._exposure + abs(loss) * load * rate
        self._max_exposure *= MAX_LOAD_GROWTH * relaxed
        if self._drift > 0 and self._exposure > 0:
            self._max_exposure = min(self._max_exposure, MAX_DRIFT * self._exposure / self._drift)
        self._step = max(MIN_AGE_STEPS, step)

    def max_load(self, rate: float, step: float) -> float | None:
        """Return the largest load at this learning rate, or None if no limit is known."""
        if rate <= 0:
            return None
        load = self._max_exposure / rate * relaxation(self._step, step)
        return load if math.isfinite(load) else None

    @property
    def trusted_load(self) -> float:
        """The largest load that the number of rounds so far justifies."""
        return FIRST_LOAD * FIRST_LOAD_GROWTH ** min(self.num_rounds, 30)
