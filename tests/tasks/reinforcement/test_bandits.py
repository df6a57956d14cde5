"""Bandits find the best arm, and the best one for each context."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from coterie.errors import JobError
from coterie.tasks.reinforcement.bandits import UCB, EpsilonGreedy, LinUCB, Thompson

CHANCES = (0.2, 0.5, 0.8)


@pytest.mark.parametrize("bandit", [EpsilonGreedy(3), UCB(3), Thompson(3)], ids=type)
def test_the_best_arm_is_chosen_most_often(bandit: Any) -> None:
    random, chosen = np.random.default_rng(0), []
    for _ in range(2_000):
        chosen.append(bandit.choose())
        bandit.learn(chosen[-1], float(random.random() < CHANCES[chosen[-1]]))
    assert chosen[-1_000:].count(2) > 800


def test_the_arm_follows_the_context() -> None:
    bandit, random, rewards = LinUCB(2, num_features=2), np.random.default_rng(0), []
    for _ in range(500):
        context = random.normal(size=2)
        arm = bandit.choose(context)
        rewards.append(context[arm])  # each arm pays one of the features
        bandit.learn(arm, context[arm], context)
    assert np.mean(rewards[-300:]) > 0.45  # 0.56 is the best, 0 by chance


def test_rewards_of_another_scale_are_refused() -> None:
    with pytest.raises(
        JobError, match=r"The reward must be between 0 and 1, but is 7\. Rescale it"
    ):
        Thompson(2).learn(0, 7)
