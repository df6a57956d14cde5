"""Linear regression by recursive least squares with forgetting."""

from __future__ import annotations

from dataclasses import dataclass, replace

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
        retained, variance = 1 - FORGETTING_RATE, noise * noise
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
