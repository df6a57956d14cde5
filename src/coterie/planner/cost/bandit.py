"""Corrects predicted goodputs with the results of trials, and selects the next strategy to try.

This is a discounted bandit (Garivier and Moulines 2011). Each strategy has a mean and a variance of
ln(achieved / predicted goodput), relative to the other strategies. The prior has a mean of 0 and
the measured variance of the predictions. Old trials lose their weight.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass, field

from coterie.world import Option

MODEL_ERROR = 0.15  # prior relative error of a prediction
TRIAL_ERROR = 0.05  # relative error of a short trial
ERROR_SMOOTHING = 0.2  # smoothing factor for the measured error
HALF_LIFE_S = 600.0  # half-life of a trial's weight


@dataclass
class BanditArm:
    """The estimate of ln(achieved / predicted) from one strategy's trials."""

    mean: float = 0.0
    precision: float = 0.0  # 1 / variance, without the prior
    updated_s: float = 0.0


@dataclass
class Bandit:
    """The results of all trials so far.

    >>> bandit = Bandit()
    >>> for _ in range(5):
    ...     bandit.record_trial("chain(Reduce())", achieved=80.0, predicted=100.0, now_s=0.0)
    >>> [round(bandit.correction(s, now_s=0.0), 2) for s in ("chain(Reduce())", "another")]
    [0.8, 1.0]
    """

    error: float = MODEL_ERROR  # measured standard deviation of predictions
    _arms: dict[str, BanditArm] = field(default_factory=dict)

    def record_trial(self, strategy: str, achieved: float, predicted: float, now_s: float) -> None:
        """Add a trial with its achieved and predicted throughput."""
        ratio = math.log(achieved / predicted)
        arm = self._decayed(strategy, now_s)
        if not arm.precision:  # only a first trial shows the error of an uncorrected prediction
            self.error += ERROR_SMOOTHING * (abs(ratio) - self.error)
        precision = arm.precision + 1 / TRIAL_ERROR**2
        mean = (arm.precision * arm.mean + ratio / TRIAL_ERROR**2) / precision
        self._arms[strategy] = BanditArm(mean, precision, now_s)

    def correction(self, strategy: str, now_s: float) -> float:
        """Return the factor for a strategy's predicted goodput, which is 1 without trials."""
        arm = self._decayed(strategy, now_s)
        return math.exp(arm.mean * arm.precision / (arm.precision + 1 / self._variance))

    def choose_trial(self, options: Iterable[Option], best: Option, now_s: float) -> Option | None:
        """Return the option with the highest upper bound, if that beats the best known goodput."""
        best_known = self.upper_bound(best, now_s, deviations=0.0)
        bounds = [(self.upper_bound(o, now_s), o) for o in options if o.strategy != best.strategy]
        bound, option = max(bounds, key=lambda pair: pair[0], default=(-math.inf, best))
        return option if bound > best_known else None

    def upper_bound(self, option: Option, now_s: float, deviations: float = 1.0) -> float:
        """Return an option's expected log goodput plus some standard deviations."""
        precision = self._decayed(option.strategy, now_s).precision + 1 / self._variance
        expected = math.log(option.goodput_per_s * self.correction(option.strategy, now_s))
        return expected + deviations / math.sqrt(precision)

    @property
    def _variance(self) -> float:
        return max(TRIAL_ERROR, self.error) ** 2

    def _decayed(self, strategy: str, now_s: float) -> BanditArm:
        arm = self._arms.get(strategy, BanditArm())
        return BanditArm(
            arm.mean, arm.precision * 0.5 ** ((now_s - arm.updated_s) / HALF_LIFE_S), now_s
        )
