"""Measures what local steps cost, and limits batches and rounds so that the model stays as good.

With scaled steps, the agents' mean follows one machine's path for as long as they stay close to it.
Their *drift* is the loss by which they are worse than that mean. It grows about in proportion to
the learning rate and to the *load* of a round:

    load = (agents + 1) · gain² · the job's steps in the round

The gain is the mean's progress for each sample, relative to one machine's. The agents measure their
drift in every round, which gives the largest load whose drift is at most `MAX_DRIFT` of the loss.

Even a few local steps at a high rate can do lasting harm. Until the drift is known, the agents
therefore take single steps on the job's batch, and overlap only some of them with an exchange.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from coterie.world import World

MAX_DRIFT = 0.055  # A model's loss rises by far less than its agents' drift.
MIN_ROUNDS = 30  # of a run, so that its schedule and the measurements change little within one
MIN_ROUND_STEPS = 2  # One of them hides the exchange.
# This makes up for the drift and the larger batch. More would harm a model that overfits.
GAIN_MARGIN = 0.2
SMOOTHING = 0.8
MAX_LOAD_GROWTH = 1.3  # in each round, because a low drift may be noise
NUM_NEEDED_PROBES = 3
PROBE_INTERVAL = 16  # single steps, once the drift is known
ROUND_GROWTH = 3.0  # of the first long rounds, whose drift is only extrapolated
MAX_PROBE_EXCESS = 2.0  # of the limit, by the drift that is expected of a probe
MAX_AGE_ROUNDS = 4  # of the longest kind, after which the drift is no longer known
SINGLE_STEP_FACTOR = 2.5  # With momentum, longer rounds drift this much more for their load.
SPARSE_LOAD_MARGIN, NUM_SPARSE_STEPS = 1.5, 500  # see `suits_sparse_model`
MIN_AGE_STEPS = 20.0  # An earlier measurement ages like one at this step.


def full_gain(num_agents: float) -> float:
    """Return the gain of a group whose drift is within the limit.

    >>> full_gain(1), full_gain(8)
    (1.0, 1.175)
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


def first_probe_step(world: World) -> float:
    """Return when measuring begins. The first steps are fragile, and more so with small batches."""
    return min(len(world.devices) + 2, world.run_steps / MIN_ROUNDS)


def relaxation(measured_step: float, step: float) -> float:
    """Return the factor by which an old limit rises, so that local steps get another try."""
    return math.sqrt(max(1.0, step / measured_step))


def is_drift_binding(world: World) -> bool:
    """Return whether the measured drift, and not the run's length, limits a round's samples."""
    return max_job_steps(world, len(world.devices)) < world.run_steps / MIN_ROUNDS


def suits_sparse_model(world: World, num_agents: int, step: int) -> bool:
    """Return whether local steps keep the quality if Adam trains almost only rare features.

    Each agent then has a second moment of its own few gradients, so even a single local step
    differs from one machine's. That is harmless only at a rate so low that the drift would allow
    whole batches on all agents. The first steps need a margin, since they have the fewest.
    """
    whole_batches = load_of(num_agents, MIN_ROUND_STEPS * num_agents)
    margin = SPARSE_LOAD_MARGIN if step < NUM_SPARSE_STEPS else 1.0
    return (world.max_load or math.inf) >= margin * whole_batches


@dataclass
class DriftMeter:
    """Estimates the largest load from the rounds so far.

    >>> meter = DriftMeter()
    >>> meter.add(drift=0.22, loss=1.0, load=20.0, rate=0.1, num_agents=3, step=10)
    >>> round(meter.max_load(rate=0.1, step=10), 1), round(meter.max_load(rate=0.01, step=10), 1)
    (2.5, 25.0)
    """

    num_single_rounds: int = 0
    num_long_rounds: int = 0  # with several local steps, since the last single one
    _num_recent: int = 0  # measurements
    _drift: float = 0.0  # a moving sum
    _exposure: float = 0.0  # the same of the product of loss, load and learning rate
    _max_exposure: float = math.inf  # the largest product of load and learning rate
    _step: float = MIN_AGE_STEPS  # of the last measurement

    def count_round(self, is_single: bool) -> None:
        """Count a round, whether or not it has measured the drift."""
        self.num_single_rounds += is_single
        self.num_long_rounds = 0 if is_single else self.num_long_rounds + 1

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
        self._num_recent += 1

    def forget_if_old(self, step: float, run_steps: float) -> None:
        """Require new measurements if there has been none for long."""
        if step - self._step > MAX_AGE_ROUNDS * max(run_steps / MIN_ROUNDS, PROBE_INTERVAL):
            self._num_recent = 0

    @property
    def is_known(self) -> bool:
        """Whether the drift has been measured often and recently enough to allow local steps."""
        return self._num_recent >= NUM_NEEDED_PROBES

    def is_probe_due(self, world: World, step: int) -> bool:
        """Return whether agents should take one step during this exchange, to measure the drift."""
        if step < first_probe_step(world):
            return False
        load = (len(world.devices) + 1) / SINGLE_STEP_FACTOR
        if load > MAX_PROBE_EXCESS * (world.max_load or math.inf):
            return False  # The probe itself would do harm.
        return not self.is_known or self.num_single_rounds % PROBE_INTERVAL == 0

    def max_load(self, rate: float, step: float) -> float | None:
        """Return the largest load at this learning rate, or None if no limit is known."""
        if rate <= 0:
            return None
        load = self._max_exposure / rate * relaxation(self._step, step)
        return load if math.isfinite(load) else None

    @property
    def trusted_steps(self) -> float:
        """The local steps that a round may have, given the long rounds so far."""
        return MIN_ROUND_STEPS * ROUND_GROWTH ** min(self.num_long_rounds, 30)
