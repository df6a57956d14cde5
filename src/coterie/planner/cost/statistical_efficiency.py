"""Estimates each strategy's progress per sample from a prior, corrected by the run's losses.

The loss falls about linearly in x = ln(samples · efficiency). Two strategies therefore have the
same slope if their efficiencies are estimated correctly:

    ln(slope a / slope b) = error of ln(efficiency a) − error of ln(efficiency b)

Only slopes are compared, because during local steps agents report the loss of their local
parameters, which is higher than the global one. Comparisons are weighted by their noise, so a few
rounds hardly change an estimate.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass, field, replace

from coterie.planner.cost.communication import Cohort, StrategyProfile, num_effective_members
from coterie.planner.partition.pipelines import is_single_pipeline
from coterie.sync.groups import WorkerGrouping
from coterie.world import EfficiencyEstimate

PRIOR_UNCERTAINTY = 0.5  # relative error of the predicted loss of progress, across tasks
HISTORY_LENGTH = 200  # reports in a slope
MIN_REPORTS = 8  # reports needed to fit a slope
NUM_WARMUP_REPORTS = 2  # ignored after a change of strategy, since the loss changes its level
MIN_ERROR = 0.1  # floor for a comparison's error, since no loss curve is linear
MAX_ERROR = 1.0  # comparisons with a larger error are ignored
NO_ESTIMATE = EfficiencyEstimate("", 1.0, 0.0, 0)


def conservative_efficiency(profile: StrategyProfile, cohort: Cohort) -> float:
    """Return the estimated progress per sample, reduced by its uncertainty, in (0, 1].

    This favours a strategy that loses no progress over one that may lose more than predicted.
    """
    if is_single_pipeline(profile.worker_grouping, tuple(cohort.shares)):
        return 1.0
    prior = prior_efficiency(profile, cohort)
    estimate = next((e for e in cohort.world.learned if e.kind == profile.kind), NO_ESTIMATE)
    doubt = estimate.doubt if estimate.num_reports else uncertainty_of(prior)
    return min(1.0, prior * estimate.factor) * math.exp(-doubt)


def prior_efficiency(profile: StrategyProfile, cohort: Cohort) -> float:
    """Return a strategy's prior efficiency for a cohort. A worker group counts as one agent.

    With dynamic steps, slow agents take fewer steps. The global parameters then move only Σ pᵢ² /
    max pᵢ as far as the fastest agent's, and larger batches make up for about half of that.
    """
    if (
        not isinstance(profile.worker_grouping, WorkerGrouping)
        or len(cohort.shares) < profile.min_members
    ):
        distance_ratio = cohort.batch / cohort.num_effective_members / max(cohort.shares.values())
        efficiency = profile.efficiency_prior.efficiency(cohort.num_effective_members)
        return efficiency * math.sqrt(distance_ratio) if profile.has_dynamic_steps else efficiency
    worker_groups = profile.worker_grouping.worker_groups(tuple(cohort.shares))
    return profile.efficiency_prior.efficiency(
        num_effective_members(
            sum(cohort.shares[n] for n in worker_group) for worker_group in worker_groups
        )
    )


def uncertainty_of(prior: float) -> float:
    """Return the standard deviation of a prior's logarithm, which is 0 for an efficiency of 1.

    >>> uncertainty_of(1.0), uncertainty_of(0.75)
    (0.0, 0.125)
    """
    return PRIOR_UNCERTAINTY * (1 - prior)


@dataclass(frozen=True)
class LossTrend:
    """A weighted regression through the losses reported under one strategy.

    >>> trend = LossTrend("chain(Reduce())", "gradients", prior_efficiency=0.8)
    >>> for step in range(12):
    ...     trend = trend.with_report(step / 10, 5.0 - step / 5, weight=1.0)
    >>> round(trend.slope_and_variance[0], 6)
    2.0
    """

    strategy: str
    kind: str
    prior_efficiency: float
    num_reports: int = 0
    w: float = 0.0
    x: float = 0.0
    y: float = 0.0
    xx: float = 0.0
    xy: float = 0.0
    yy: float = 0.0

    def with_report(self, x: float, loss: float, weight: float) -> LossTrend:
        """Return the trend with one more report. The weight of older reports decays."""
        if self.num_reports < NUM_WARMUP_REPORTS:
            return replace(self, num_reports=self.num_reports + 1)
        decay = 1 - 1 / HISTORY_LENGTH
        terms = (1.0, x, loss, x * x, x * loss, loss * loss)
        before = (self.w, self.x, self.y, self.xx, self.xy, self.yy)
        sums = (decay * b + weight * t for b, t in zip(before, terms, strict=True))
        return LossTrend(
            self.strategy, self.kind, self.prior_efficiency, self.num_reports + 1, *sums
        )

    @property
    def slope_and_variance(self) -> tuple[float, float]:
        """The rate at which the loss falls and its variance, or (0, inf) if unknown."""
        num = min(self.num_reports - NUM_WARMUP_REPORTS, HISTORY_LENGTH)
        if num < MIN_REPORTS:
            return 0.0, math.inf
        xx = self.xx - self.x**2 / self.w
        xy = self.xy - self.x * self.y / self.w
        yy = self.yy - self.y**2 / self.w
        if xx <= 1e-12 * self.xx:
            return 0.0, math.inf
        unexplained = max(0.0, yy - xy * xy / xx)
        return -xy / xx, unexplained / xx / (num - 2)


@dataclass
class EfficiencyTracker:
    """Estimates the efficiency of each kind of strategy as the run switches between them.

    >>> tracker = EfficiencyTracker()
    >>> tracker.begin_strategy(LossTrend("chain(Reduce())", "gradients", prior_efficiency=1.0))
    ()
    >>> tracker.estimates
    ()
    """

    effective_samples: float = 0.0  # samples so far, each times its strategy's efficiency
    _estimates: dict[str, EfficiencyEstimate] = field(default_factory=dict)
    _previous: LossTrend | None = None
    _current: LossTrend | None = None

    @property
    def estimates(self) -> tuple[EfficiencyEstimate, ...]:
        return tuple(self._estimates.values())

    def restore(self, estimates: Iterable[EfficiencyEstimate]) -> None:
        """Restore the estimates of an earlier coordinator of this run."""
        self._estimates = {each.kind: each for each in estimates}

    def begin_strategy(self, trend: LossTrend) -> tuple[tuple[LossTrend, EfficiencyEstimate], ...]:
        """Start tracking a strategy, and return the estimates that the previous one revised."""
        if self._current is not None and self._current.strategy == trend.strategy:
            return ()
        corrected = self._compare_slopes()
        if self._current is not None and self._current.slope_and_variance[0] > 0:
            self._previous = self._current
        self._current = trend
        return corrected

    def add_loss(self, loss: float, num_samples: int) -> None:
        if self._current is None:
            return
        kind = self._current.kind
        efficiency = self._current.prior_efficiency
        factor = self._estimates[kind].factor if kind in self._estimates else 1.0
        self.effective_samples += num_samples * min(1.0, efficiency * factor)
        self._current = self._current.with_report(
            math.log(self.effective_samples), loss, num_samples
        )

    def _compare_slopes(self) -> tuple[tuple[LossTrend, EfficiencyEstimate], ...]:
        previous = self._previous
        current = self._current
        if previous is None or current is None or previous.kind == current.kind:
            return ()
        slopes = previous.slope_and_variance, current.slope_and_variance
        if min(slope for slope, _ in slopes) <= 0:
            return ()
        variance = MIN_ERROR**2 + sum(v / slope**2 for slope, v in slopes)
        if variance > MAX_ERROR**2:
            return ()
        ratio = math.log(slopes[1][0] / slopes[0][0])
        return self._correct_estimates(previous, current, ratio, variance)

    def _correct_estimates(
        self, previous: LossTrend, current: LossTrend, ratio: float, variance: float
    ) -> tuple[tuple[LossTrend, EfficiencyEstimate], ...]:
        """Split the error between both estimates by their variance, as a Kalman filter does."""
        estimates = [self._estimate_of(trend) for trend in (previous, current)]
        total = sum(each.doubt**2 for each in estimates) + variance
        corrected = []
        for each, trend, sign in zip(estimates, (previous, current), (-1, 1), strict=True):
            gain = each.doubt**2 / total
            factor = each.factor * math.exp(sign * gain * ratio)
            doubt = each.doubt * math.sqrt(1 - gain)
            if gain > 0:
                estimate = EfficiencyEstimate(
                    trend.kind, factor, doubt, each.num_reports + trend.num_reports
                )
                self._estimates[trend.kind] = estimate
                corrected.append((trend, estimate))
        return tuple(corrected)

    def _estimate_of(self, trend: LossTrend) -> EfficiencyEstimate:
        return self._estimates.get(trend.kind) or EfficiencyEstimate(
            trend.kind, 1.0, uncertainty_of(trend.prior_efficiency), 0
        )
