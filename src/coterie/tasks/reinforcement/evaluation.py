"""Decides which episodes an evaluation plays, and when their evidence suffices."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from statistics import fmean, stdev, variance
from typing import NamedTuple

from coterie.tasks.reinforcement.episodes import Episodes

MIN_EPISODES = 4  # of an evaluation, however long they are
MIN_CONFIRMING = 4  # episodes that confirm a target, if they are long and agree
NUM_CONFIRMING = 50  # episodes whose mean needs no margin, unless they belong to a check
# From each number of episodes on, their mean must exceed a target by so many standard errors.
MARGINS = {MIN_CONFIRMING: 2.0, 20: 1.0, NUM_CONFIRMING: 0.0}
MAX_OVERRUN = 1.5  # of a check's budget
FINAL_FRACTION = 1 / 3  # of the episodes that confirm a target, which are added to measure it
MIN_FINAL = 2  # episodes, which give a standard error
GROWTH = 1.3  # of the episodes that are requested while the result is open


class Trial(NamedTuple):
    """Episodes that one agent plays at once. Any agent can play them with the same result."""

    seed: int
    num_episodes: int
    is_sampled: bool


@dataclass(frozen=True)
class EvaluationRules:
    """The size and the targets of one evaluation."""

    goals: Mapping[str, float]
    max_episodes: int  # unless a target has to be confirmed
    budget_steps: float
    confirming_steps: float = 0.0  # Short episodes are cheap, so a target needs more of them.
    min_confirming: int = MIN_CONFIRMING  # episodes, which are more if failures are rare
    is_check: bool = False  # whether it only tests the targets, and may end without a result
    spare_steps: float = math.inf  # that may be spent before any result is known
    expected_length: float = 1.0
    training_returns: Sequence[float] = ()  # the latest ones
    best_length: float = 1.0  # of the best of those episodes
    may_sample: bool = False  # whether sampled actions may replace greedy ones


@dataclass
class Evaluation:
    """A sequential evaluation of fixed weights.

    Trials count in the order of their seeds, because the first to finish would be the shortest.

    The episodes that confirm a target are partly lucky, so new ones then measure the policy.
    Their number is fixed in advance and they decide nothing, which keeps their mean unbiased.
    """

    rules: EvaluationRules
    first: Trial
    episodes: Episodes | None = None
    is_done: bool = False
    confirming: Episodes | None = None  # that have confirmed a target, before the final episodes
    _greedy: Episodes | None = None  # while sampled actions are tried
    _waiting: dict[Trial, Episodes] = field(default_factory=dict)
    _num_counted: int = 0  # trials
    _num_requested: int = 0
    _num_final: int = 0  # episodes

    @property
    def is_confirmed(self) -> bool:
        """Whether a target is reached."""
        return self.confirming is not None

    @property
    def is_promising(self) -> bool:
        """Whether a target is likely to be confirmed.

        Until its first episode has ended, a check is judged by the best recent training episode.
        """
        rules = self.rules
        if self.is_confirmed:
            return True
        if self.episodes is not None:
            return self._margin(0.0) >= 0
        if not (rules.is_check and rules.training_returns):
            return False
        return max(rules.training_returns) >= rules.goals["return"]

    def open_trials(self, num_players: int) -> list[Trial]:
        """Return the trials that are worth playing now."""
        rules = self.rules
        if self.is_done:
            return []
        if self.confirming is not None:
            num = len(self.confirming.returns) + self._num_final
        elif self.episodes is None and self.is_promising:  # Idle agents begin the final episodes.
            size = self._size(rules.best_length)
            num = min(num_players, size + self._final_size(size, rules.best_length))
        elif self.episodes is None:
            size = self._size(rules.expected_length)
            if rules.is_check:  # Its first episode will probably end it.
                size = min(size, MIN_CONFIRMING)
            num = int(min(num_players, size, rules.spare_steps / rules.expected_length))
        else:
            num_played = len(self.episodes.returns)
            num = self._size(fmean(self.episodes.lengths))
            if num <= num_played or (rules.is_check and self._margin(0.0) < 0):
                num = math.ceil(GROWTH * num_played)
        num_trials = -(-num // self.first.num_episodes)
        self._num_requested = max(self._num_requested, self._num_counted + 1, num_trials)
        trials = map(self._trial, range(self._num_counted, self._num_requested))
        return [trial for trial in trials if trial not in self._waiting]

    def add(self, trial: Trial, episodes: Episodes) -> None:
        """Record the result of a trial."""
        self._waiting[trial] = episodes
        while not self.is_done and (new := self._waiting.get(self._trial(self._num_counted))):
            self.episodes = self.episodes.joined(new) if self.episodes else new
            self._num_counted += 1
            if self.confirming is None:
                self._judge(self.episodes)
            else:
                self.is_done = len(self.episodes.returns) >= self._num_final

    def result(self) -> Episodes | None:
        """Return the episodes to report, or None if they say too little."""
        episodes = self.episodes
        if self.is_confirmed:
            return episodes if self.is_done else self.confirming
        if not self.is_done:  # The episodes that have ended in time would be the short ones.
            return None if self.rules.is_check else self._greedy
        assert episodes is not None
        if self.rules.is_check:
            is_telling = len(episodes.returns) >= MIN_EPISODES and self._margin(0.0) < 0
            return episodes if is_telling else None
        return preferred(self._greedy, episodes) if self._greedy else episodes

    def _trial(self, number: int) -> Trial:
        return self.first._replace(seed=self.first.seed + number)

    def _size(self, length: float) -> int:
        """Return the number of episodes of this length that fit into the budget."""
        rules = self.rules
        least = MIN_CONFIRMING if rules.is_check else MIN_EPISODES
        return int(min(rules.max_episodes, max(least, rules.budget_steps / length)))

    def _final_size(self, num_confirming: int, length: float) -> int:
        """Return the number of episodes in the final evaluation of a policy that met its target."""
        if self.rules.is_check:
            least = int(min(MIN_EPISODES, self.rules.budget_steps / length))
        else:
            least = self._size(length)
        return max(MIN_FINAL, least, math.ceil(FINAL_FRACTION * num_confirming))

    def _judge(self, episodes: Episodes) -> None:
        rules = self.rules
        num = len(episodes.returns)
        is_full = num >= self._size(fmean(episodes.lengths))
        num_steps = sum(episodes.lengths)
        has_enough = is_full and num >= rules.min_confirming
        if has_enough and num_steps >= rules.confirming_steps:
            num_errors = min(margin for least, margin in MARGINS.items() if num >= least)
            if rules.is_check or num < 2 * rules.min_confirming:
                num_errors = max(1.0, num_errors)
            if self._margin(-num_errors) >= 0:
                self.confirming = episodes
                self._num_final = self._final_size(num, fmean(episodes.lengths))
                self.episodes = None
                return
        self.is_done = is_full and self._margin(0.0) < 0
        if rules.is_check:  # More training settles a close call more cheaply than more episodes.
            is_costly = has_enough and num_steps >= MAX_OVERRUN * rules.budget_steps
            self.is_done = self.is_done or is_costly or self._margin(1.0) < 0
        if self.is_done and self._may_sampling_win(episodes):
            self._greedy = episodes
            self.first = self.first._replace(is_sampled=True)
            self.episodes = None
            self.is_done = False
            self._num_counted = self._num_requested = 0

    def _margin(self, num_errors: float) -> float:
        """Return by how much a mean exceeds its target, if some standard errors are added to it."""
        episodes = self.episodes
        assert episodes is not None
        margins = []
        for name, target in self.rules.goals.items():
            values = list(episodes.returns)
            spread = values if len(values) > 1 else list(self.rules.training_returns)
            if name != "return":
                values = [*map(float, episodes.successes), *[0.0] * episodes.num_unfinished]
                spread = [*values, 0.0, 1.0]  # A few successes in a row do not prove certainty.
            if values:
                error = stdev(spread) / math.sqrt(len(values)) if len(spread) > 1 else 0.0
                margins.append(fmean(values) + num_errors * error - target)
        return max(margins, default=-math.inf)

    def _may_sampling_win(self, greedy: Episodes) -> bool:
        """Judge sampled actions by the training episodes, which have used them."""
        rules = self.rules
        if self.first.is_sampled or not rules.may_sample:
            return False
        sampled = fmean(rules.training_returns) if rules.training_returns else math.inf
        if rules.is_check:
            return sampled >= max(rules.goals["return"], fmean(greedy.returns))
        return sampled > fmean(greedy.returns) or greedy.num_unfinished > 0


def preferred(greedy: Episodes, sampled: Episodes) -> Episodes:
    """Prefer sampling if it gains two standard errors, or gets stuck less often at no loss."""
    gain = fmean(sampled.returns) - fmean(greedy.returns)
    error = math.sqrt(sum(variance(each.returns) / len(each.returns) for each in (greedy, sampled)))
    is_unstuck = gain >= 0 and sampled.num_unfinished < greedy.num_unfinished
    return sampled if gain > 2 * error or is_unstuck else greedy
