"""The stop conditions of a run, and the figures of its progress: loss, speed and time left."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, field

from coterie.config.best_metric import deciding_value
from coterie.config.federation import FEDERATED_BUDGETS
from coterie.config.metric_direction import is_lower_better_by_name
from coterie.config.task_specs import BUDGETS

BUDGET_KEYS = frozenset({*BUDGETS, *FEDERATED_BUDGETS})  # all other keys of `until` are metrics
INTERRUPTED = "interrupted"  # the reason of a run that the user has stopped
PROGRESS_INTERVAL_S = 0.5
SPEED_WINDOW_S = 10.0
# The time left is estimated after this much of the remaining work, or after this long.
MIN_OBSERVED_FRACTION = 0.02
MIN_OBSERVED_S = 10.0
ROLLOUT_GRACE_S = 1.0  # in which a rollout may still finish when its run has to stop
# A policy's last evaluation may exceed a time limit by the larger of these.
MIN_OVERTIME_S = 5.0
OVERTIME_FRACTION = 0.1
NOT_EVALUATED = (
    "The run had to stop before its last policy was evaluated. Evaluate it with `coterie evaluate "
    "RUN --step latest`, or resume the run."
)
NOT_TRAINED = (
    "The time limit has ended the run within its first rollout, so the policy is untrained. Raise "
    "the limit, or lower `batch`."
)


def evaluation_time_s(until: Mapping[str, float], minutes: float) -> float:
    """Return how much longer a policy may be evaluated after this many minutes of a run.

    >>> evaluation_time_s({"minutes": 10}, 10), evaluation_time_s({}, 10)
    (60.0, inf)
    """
    limit_s = 60 * until.get("minutes", math.inf)
    return limit_s + max(MIN_OVERTIME_S, OVERTIME_FRACTION * limit_s) - 60 * minutes


@dataclass
class Limits:
    """The stop conditions in a job's `until`. The first one that is reached ends the run.

    The methods take what is `done`: the steps, epochs, rounds and minutes so far. After a resume,
    steps, epochs and rounds include the earlier ones. Minutes restart, except for separate tasks.

    >>> limits = Limits({"steps": 400, "accuracy": 0.9})
    >>> limits.reached({"steps": 200}), limits.reached({"steps": 200}, {"accuracy": 0.95})
    ('', 'accuracy 0.95 reached 0.9')
    >>> limits.fraction({"steps": 200})
    0.5
    >>> limits.time_left_s(0.0, {"steps": 200}), limits.time_left_s(5.0, {"steps": 250})
    (None, 15.0)
    """

    until: Mapping[str, float]
    _start: tuple[float, Mapping[str, float]] | None = None
    # Where a script ends by itself. This only improves the figures of its progress.
    expected: Mapping[str, float] = field(default_factory=dict)

    @property
    def has_goals(self) -> bool:
        """Whether a metric can end the run."""
        return not self.until.keys() <= BUDGET_KEYS

    def reached(self, done: Mapping[str, float], metrics: Mapping[str, float] | None = None) -> str:
        """Describe the first limit that is reached, or return "" if there is none."""
        for key, limit in self.until.items():
            value = done.get(key, metrics.get(key) if metrics else None)
            # An error falls to its limit, unless its sign was changed.
            sign = (
                -1 if key not in BUDGET_KEYS and limit >= 0 and is_lower_better_by_name(key) else 1
            )
            if value is None:
                continue
            if not sign * deciding_value(metrics or {}, key, value) >= sign * limit:
                continue
            text = f"{value:{'.4g' if abs(value) < 1e4 else '.0f'}}"
            if sign * value >= sign * limit:
                return f"{key} {text} reached {limit:g}"
            return f"{key} passed a check for {limit:g}, but was only {text} in new episodes"
        return ""

    def fraction(self, done: Mapping[str, float]) -> float | None:
        """Return how much of the nearest limit is done, or None if only metrics end the run."""
        parts = (min(1.0, done[key] / limit) for key, limit in self.until.items() if key in done)
        return max(parts, default=None)

    def shown_fraction(self, done: Mapping[str, float]) -> float | None:
        """Return how much is done of the nearest limit or of what is expected."""
        return Limits(self._ends).fraction(done)

    @property
    def _ends(self) -> dict[str, float]:
        nearest = {key: min(end, self.until.get(key, end)) for key, end in self.expected.items()}
        return {**self.until, **nearest}

    def time_left_s(self, now_s: float, done: Mapping[str, float]) -> float | None:
        """Estimate the time until the first limit, or return None if it is not known yet.

        The speed is measured from the first call, so work before a resume does not inflate it.
        """
        start_s, at_start = self._start = self._start or (now_s, dict(done))
        spent_s = now_s - start_s
        estimates_s = []
        ends = self._ends
        for key in ends.keys() & done.keys():
            left = ends[key] - done[key]
            gained = done[key] - at_start[key]
            is_observed = gained > MIN_OBSERVED_FRACTION * left or spent_s >= MIN_OBSERVED_S
            if left <= 0:
                return 0.0
            if key == "minutes":
                estimates_s.append(60.0 * left)
            elif gained > 0 and spent_s > 0 and is_observed:
                estimates_s.append(spent_s * left / gained)
        return min(estimates_s, default=None)


@dataclass
class RecentLoss:
    """The mean loss of the samples that were trained since it was last reported.

    >>> loss = RecentLoss()
    >>> loss.add(4.0, num_samples=1, step=1)
    >>> loss.add(0.0, num_samples=3, step=2)
    >>> loss.report(), loss.report()
    (1.0, 1.0)
    >>> loss.add(0.5, num_samples=4, step=3)
    >>> loss.report()
    0.5
    """

    _loss_sum: float = 0.0
    _num_samples: int = 0
    _last_step: int = -1
    _is_reported: bool = False

    def add(self, loss: float, num_samples: int, step: int) -> None:
        """Add the mean loss of some samples, which were trained up to a step or round."""
        # An agent that is late with its part of a reported step completes that step's mean.
        if self._is_reported and step != self._last_step:
            self._loss_sum = 0.0
            self._num_samples = 0
            self._is_reported = False
        self._loss_sum += loss * num_samples
        self._num_samples += num_samples
        self._last_step = step

    def report(self) -> float | None:
        """Return the mean, or None before the first step. The next step starts a new mean."""
        self._is_reported = True
        return self._loss_sum / self._num_samples if self._num_samples else None


@dataclass
class RecentSpeed:
    """Measures samples per second over the last `SPEED_WINDOW_S`, or over the last longer step.

    >>> speed = RecentSpeed()
    >>> [speed.update(at_s, num) for at_s, num in [(0, 500), (10, 1500), (20, 1700)]]
    [None, 100.0, 20.0]
    """

    _counts: deque[tuple[float, int]] = field(default_factory=deque)  # time, samples

    def update(self, now_s: float, num_samples: int) -> float | None:
        """Record the total number of samples, and return the speed if it is known."""
        counts = self._counts
        if counts and num_samples < counts[-1][1]:  # training went back to a saved state
            counts.clear()
        if not counts or num_samples > counts[-1][1]:
            counts.append((now_s, num_samples))
        last_s = counts[-1][0]
        while len(counts) > 2 and counts[1][0] <= last_s - SPEED_WINDOW_S:
            counts.popleft()
        first_s, first_samples = counts[0]
        return (num_samples - first_samples) / (last_s - first_s) if last_s > first_s else None
