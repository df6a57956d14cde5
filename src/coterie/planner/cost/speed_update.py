"""Online linear regression, and its use to update a device's speed from reported step times."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace

from coterie.errors import JobError
from coterie.world import Device

JUMP_LOG_RATIO = 0.5  # a factor of 1.65: a larger change is not noise
JUMP_WEIGHT = 0.7
# A probe runs on cold memory and a jump is short, so each counts as part of a measurement.
SCALE_UNCERTAINTY = 4.0
SPLIT_UNCERTAINTY = 1.0  # variance of the split into a and c, relative to one measurement


def step_time_regression(device: Device, batch: int) -> OnlineRegression:
    """Create a regression for a device's step time, for steps on about `batch` samples.

    The errors of overhead and time per sample are correlated, because a machine slows down as a
    whole. How a step divides between them stays uncertain until another batch size is measured.

    >>> step_time_regression(Device("laptop", 0.25, 0.25, 64), batch=3).predict(3)
    1.0
    """
    return _correlated_regression(device.overhead_s, device.per_sample_s, batch)


def observe_step(regression: OnlineRegression, batch: int, step_s: float) -> OnlineRegression:
    """Update the estimate with a step on `batch` samples that took `step_s`, without waiting.

    A jump of |ln(measured / predicted)| > 0.5 gets more weight than noise, so two steps after a
    threefold slowdown give the speed to within 10%. A jump scales both terms alike.

    >>> laptop = step_time_regression(Device("laptop", 0.25, 0.25, 64), batch=3)
    >>> round(observe_step(laptop, batch=3, step_s=1.45).predict(3), 6)
    1.375
    """
    if batch < 1 or not (math.isfinite(step_s) and step_s > 0):
        raise JobError(
            f"The step time of {step_s} s for {batch} samples is invalid. It must be finite and "
            "positive, for at least 1 sample."
        )
    predicted_s = regression.predict(batch)
    if is_jump(step_s, predicted_s):
        return rescale(regression, batch, predicted_s + JUMP_WEIGHT * (step_s - predicted_s))
    return _clamp_times(regression.updated(batch, step_s, noise=predicted_s), batch)


def rescale(regression: OnlineRegression, batch: int, step_s: float) -> OnlineRegression:
    """Scale both terms so that a step on `batch` samples takes `step_s`.

    >>> laptop = step_time_regression(Device("laptop", 0.25, 0.25, 64), batch=3)
    >>> rescale(laptop, batch=3, step_s=4.0).predict(7)
    8.0
    """
    factor = step_s / regression.predict(batch)
    return _correlated_regression(factor * regression.intercept, factor * regression.slope, batch)


def is_jump(measured_s: float, predicted_s: float) -> bool:
    """Return whether two times differ by more than noise."""
    return abs(math.log(measured_s / predicted_s)) > JUMP_LOG_RATIO


def _correlated_regression(intercept: float, slope: float, batch: int) -> OnlineRegression:
    tilt_variance = SPLIT_UNCERTAINTY * (intercept + slope * batch) ** 2
    return OnlineRegression(
        intercept,
        slope,
        intercept_variance=SCALE_UNCERTAINTY * intercept * intercept + tilt_variance,
        slope_variance=SCALE_UNCERTAINTY * slope * slope + tilt_variance / batch**2,
        covariance=SCALE_UNCERTAINTY * intercept * slope - tilt_variance / batch,
    )


def with_step_times(device: Device, regression: OnlineRegression) -> Device:
    """Return the device with the regression's overhead and time per sample."""
    return replace(device, overhead_s=regression.intercept, per_sample_s=regression.slope)


def _clamp_times(regression: OnlineRegression, batch: int) -> OnlineRegression:
    """Keep a ≥ 0 and c > 0 without changing the prediction at `batch`."""
    min_slope_s = 1e-3 * regression.predict(batch) / batch
    if regression.intercept < 0:
        return replace(regression, intercept=0.0, slope=regression.predict(batch) / batch)
    if regression.slope < min_slope_s:
        return replace(
            regression, intercept=regression.predict(batch) - min_slope_s * batch, slope=min_slope_s
        )
    return regression


FORGETTING_RATE = 0.2  # fraction of the information about x that each measurement at x discards


@dataclass(frozen=True)
class OnlineRegression:
    """An estimate of y = a + c·x with its covariance, in units of one measurement's variance.

    Forgetting is directional (Kulhavý 1987): measurements at one x change a and c together, along
    their covariance, and leave the information about other x unchanged. Only measurements at a
    second x separate the two.

    >>> estimate = OnlineRegression(1.0, 1.0, intercept_variance=10.0, slope_variance=10.0)
    >>> for x, y in 40 * [(1.0, 5.0), (3.0, 9.0)]:
    ...     estimate = estimate.updated(x, y)
    >>> round(estimate.intercept, 2), round(estimate.slope, 2)
    (3.0, 2.0)
    """

    intercept: float  # a
    slope: float  # c
    intercept_variance: float
    slope_variance: float
    covariance: float = 0.0

    def predict(self, x: float) -> float:
        """Return the estimated value at x."""
        return self.intercept + self.slope * x

    def updated(self, x: float, y: float, noise: float = 1.0) -> OnlineRegression:
        """Return the estimate after observing y at x, with the standard deviation `noise`."""
        intercept_cov = self.intercept_variance + self.covariance * x
        slope_cov = self.covariance + self.slope_variance * x
        prediction_variance = intercept_cov + slope_cov * x
        if prediction_variance <= 0:
            return self
        retained = 1 - FORGETTING_RATE
        variance = noise * noise
        error = (y - self.predict(x)) / (retained * variance + prediction_variance)
        # Information forgotten about x, less the information gained.
        change = (
            FORGETTING_RATE / prediction_variance - 1 / (retained * variance + prediction_variance)
        ) / retained
        return replace(
            self,
            intercept=self.intercept + intercept_cov * error,
            slope=self.slope + slope_cov * error,
            intercept_variance=self.intercept_variance + change * intercept_cov * intercept_cov,
            slope_variance=self.slope_variance + change * slope_cov * slope_cov,
            covariance=self.covariance + change * intercept_cov * slope_cov,
        )
