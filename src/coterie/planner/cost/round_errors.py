"""Measures how much the agents' speeds fluctuate, and how wrong predicted round times are."""

from __future__ import annotations

import math
from collections import defaultdict, deque
from collections.abc import Collection
from statistics import NormalDist, fmean, median, stdev

from coterie.sync.strategy import Strategy
from coterie.world import World

NUM_SPREADS = 48
MIN_SPREADS = 5
NUM_IGNORED_SPREADS = 3  # A lasting change of speed causes a few large ones, until it is planned.
NUM_ERRORS = 7
MIN_ERRORS = 3
STEPS = "steps"  # the key for the error of step times, which all kinds of round share
MIN_LOG_ERROR = 0.03  # Smaller errors cannot be told from the timing of reports.


class FluctuationMeter:
    """Compares the agents' deviations from their estimated speeds, report by report.

    A change that all agents share makes nobody wait, so it does not count.

    >>> meter = FluctuationMeter()
    >>> for name, ratio in 8 * [("a", 1.0), ("b", 1.2), ("a", 1.2), ("b", 1.0)]:
    ...     meter.add(name, ratio, cohort="ab")
    >>> round(meter.fluctuation, 2)
    0.13
    """

    def __init__(self) -> None:
        self.fluctuation = 0.0  # the relative standard deviation of an agent's time for a round
        self._log_ratios: dict[str, float] = {}
        self._spreads: deque[float] = deque(maxlen=NUM_SPREADS)

    def add(self, name: str, time_ratio: float, cohort: Collection[str]) -> None:
        """Add an agent's measured step time, divided by its estimate."""
        self._log_ratios[name] = math.log(time_ratio)
        if len(self._log_ratios) < len(cohort):
            return
        ratios = [self._log_ratios[each] for each in cohort if each in self._log_ratios]
        self._log_ratios = {}
        if len(ratios) > 1:
            self._spreads.append(stdev(ratios))
        if len(self._spreads) >= MIN_SPREADS:
            usual = sorted(self._spreads)[:-NUM_IGNORED_SPREADS]
            self.fluctuation = math.sqrt(fmean(spread**2 for spread in usual))


def waiting_fraction(fluctuation: float, num_members: int) -> float:
    """Return by which fraction the slowest agent is expected to exceed the mean time.

    The expected maximum of normal variables is approximated with Blom's formula.

    >>> [round(waiting_fraction(0.1, num), 2) for num in (1, 2, 8)]
    [0.0, 0.06, 0.14]
    """
    if not fluctuation:
        return 0.0
    return fluctuation * NormalDist().inv_cdf((num_members - 0.375) / (num_members + 0.25))


def round_kind(strategy: Strategy, num_members: int) -> str:
    """Return the kind of a plan's rounds. Plans of one kind share their prediction errors."""
    if num_members == 1:
        return "alone"
    if strategy.is_timed:
        return "timed"
    return "local steps" if strategy.has_local_steps else "gradients"


def time_factor(world: World, kind: str) -> float:
    """Return the measured over the predicted time for a kind of round."""
    factors = dict(world.time_factors)
    return factors.get(STEPS, 1.0) * factors.get(kind, 1.0)


class PredictionErrors:
    """The recent ratios of measured to predicted times, for each kind of round.

    >>> errors = PredictionErrors()
    >>> for ratio in (1.25, 4.0, 1.2):
    ...     errors.add("timed", ratio)
    >>> errors.factors
    (('timed', 1.25),)
    """

    def __init__(self) -> None:
        self._ratios: dict[str, deque[float]] = defaultdict(lambda: deque(maxlen=NUM_ERRORS))
        self._work: dict[str, tuple[int, int, float]] = {}  # steps, samples and seconds, by agent

    def add_work(self, name: str, num_steps: int, num_samples: int, compute_s: float) -> None:
        """Add steps that an agent has taken in the current interval."""
        steps, samples, seconds = self._work.get(name, (0, 0, 0.0))
        self._work[name] = steps + num_steps, samples + num_samples, seconds + compute_s

    def begin_interval(self) -> None:
        """Forget the work so far."""
        self._work.clear()

    def step_ratio(self, world: World) -> float:
        """Return the measured over the estimated time of the interval's steps."""
        work = [(d, *self._work[d.name]) for d in world.devices if d.name in self._work]
        expected_s = sum(steps * d.overhead_s + num * d.per_sample_s for d, steps, num, _ in work)
        return sum(seconds for *_, seconds in work) / expected_s if work else 1.0

    def add(self, kind: str, ratio: float) -> None:
        """Record the measured time of recent rounds, divided by their uncorrected prediction."""
        self._ratios[kind].append(ratio)

    @property
    def factors(self) -> tuple[tuple[str, float], ...]:
        """The correction of each kind that was measured often enough."""
        medians = ((k, median(r)) for k, r in self._ratios.items() if len(r) >= MIN_ERRORS)
        return tuple((k, m if abs(math.log(m)) > MIN_LOG_ERROR else 1.0) for k, m in medians)
