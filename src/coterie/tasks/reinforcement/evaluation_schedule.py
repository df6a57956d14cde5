"""Decides from the returns of training when an evaluation is worth its simulator steps.

A routine evaluation is skipped until the training steps since the last one pay for it, so the best
weights of an interrupted run can be much older than its latest ones. A target is checked when the
returns of training approach it.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from statistics import fmean, median, quantiles
from typing import Literal

from coterie.tasks.reinforcement.evaluation import MIN_CONFIRMING, MIN_EPISODES

# These are fractions of the training steps.
EVALUATION_FRACTION = 0.1
WATCHED_FRACTION = 0.025  # for routine evaluations, while training returns are watched for a target
CONFIRMING_FRACTION = 0.04

# These are fractions of the distance from the training return to a target.
FIRST_APPROACH = 0.5
NEXT_APPROACH = 0.4

MIN_RECENT, MAX_RECENT = 8, 100  # training episodes that describe the current policy
CHEAP_STEPS = 1_500  # of a confirmation
AMPLE_EPISODES = 100
OUTLIER_RANGES = 5.0  # interquartile ranges below the median
EXPECTED_FAILURES = 5  # among a confirmation's episodes, if they are as frequent as in training
RECENT_STEPS = 2_000
UNKNOWN_LENGTH = 1_000  # of an episode, until one has ended

Occasion = Literal["routine", "check", "required"]


@dataclass
class EvaluationSchedule:
    """Tracks training returns and the cost of evaluations. Checkpoints store its fields."""

    has_seen_start: bool = True  # whether the first returns are those of the untrained policy
    first_returns: list[float] = field(default_factory=list)
    returns: list[float] = field(default_factory=list)  # of the latest training episodes
    lengths: list[int] = field(default_factory=list)
    history: list[float] = field(default_factory=list)  # more returns, which show rare failures
    spent_steps: int = 0  # by all evaluations
    # The remaining fields describe the last evaluation.
    evaluated_steps: int = 0  # of training before it
    training_return: float | None = None
    test_return: float | None = None
    test_length: float = 0.0

    def add_training(self, episodes: Iterable[tuple[float, int]]) -> None:
        """Record the returns and lengths of training episodes."""
        is_start = len(self.first_returns) < MIN_RECENT
        for value, length in episodes:
            if is_start and len(self.first_returns) < MAX_RECENT:
                self.first_returns.append(value)
            self.returns.append(value)
            self.history.append(value)
            self.lengths.append(length)
        del self.returns[:-MAX_RECENT], self.lengths[:-MAX_RECENT], self.history[:-MAX_RECENT]
        while len(self.returns) > MIN_RECENT and sum(self.lengths[1:]) >= RECENT_STEPS:
            del self.returns[0], self.lengths[0]

    def begin(self, trained_steps: int) -> None:
        """Record the start of an evaluation."""
        self.evaluated_steps = trained_steps
        self.training_return = fmean(self.returns) if self.returns else None

    @property
    def expected_length(self) -> float:
        """The steps that an evaluation episode is expected to take."""
        return max(fmean(self.lengths or [0]), self.test_length) or UNKNOWN_LENGTH

    @property
    def best_length(self) -> float:
        """The length of the recent training episode with the highest return, in steps."""
        if not self.returns:
            return self.expected_length
        return self.lengths[self.returns.index(max(self.returns))]

    def spare_steps(self, trained_steps: int) -> float:
        """Return the steps that evaluations have left of their share."""
        return EVALUATION_FRACTION * trained_steps - self.spent_steps

    def confirming_steps(self, trained_steps: int) -> float:
        """Return the fewest steps that confirm a target. Longer runs have more chances of luck."""
        ample_steps = min(
            CONFIRMING_FRACTION * trained_steps, AMPLE_EPISODES * self.expected_length
        )
        return min(EVALUATION_FRACTION * trained_steps, max(CHEAP_STEPS, ample_steps))

    def confirming_episodes(self, target: float | None) -> int:
        """Return enough episodes to show the rare, severe failures that training has shown.

        A failure is severe if it loses more than training had to gain.
        """
        if target is None or len(self.history) < MIN_RECENT:
            return MIN_CONFIRMING
        low, middle, high = quantiles(self.history)
        loss = max(OUTLIER_RANGES * (high - low), abs(target - median(self.first_returns)))
        num_failures = sum(value < middle - loss for value in self.history)
        if not num_failures:
            return MIN_CONFIRMING
        return min(AMPLE_EPISODES, EXPECTED_FAILURES * len(self.history) // num_failures)

    def routine_steps(self, trained_steps: int, target: float | None) -> float:
        """Return the steps that a routine evaluation may take now."""
        fraction = EVALUATION_FRACTION if target is None else WATCHED_FRACTION
        return fraction * (trained_steps - self.evaluated_steps)

    def occasion(
        self, trained_steps: int, interval_steps: int, target: float | None
    ) -> Occasion | None:
        """Return the evaluation that is due, given a target that training returns can predict."""
        since_steps = trained_steps - self.evaluated_steps
        share_steps = EVALUATION_FRACTION * trained_steps
        # After a pause, the share is doubled, so that a costly near miss does not delay the end.
        allowed_steps = 2 * share_steps if since_steps >= share_steps else share_steps
        if since_steps <= 0 or self.spent_steps >= allowed_steps:
            return None
        if target is not None and self.returns and fmean(self.returns) >= self._promising(target):
            return "check"
        has_interval_ended = (
            trained_steps // interval_steps > self.evaluated_steps // interval_steps
        )
        cost_steps = MIN_EPISODES * self.expected_length
        if has_interval_ended and cost_steps <= self.routine_steps(trained_steps, target):
            return "routine"
        return None

    def _promising(self, target: float) -> float:
        """Return the training return from which the policy may reach the target.

        Training returns include exploration and older weights, so they are lower by an unknown
        amount. They must cover a part of their distance, or gain what the last evaluation lacked.
        """
        if self.training_return is None or self.test_return is None:
            first = fmean(self.first_returns)
            return first + FIRST_APPROACH * (target - first)
        approach = NEXT_APPROACH * (target - self.training_return)
        return self.training_return + min(approach, target - self.test_return)
