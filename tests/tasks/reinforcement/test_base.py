"""Each algorithm learns a game of one step, in which the best action follows the observation."""

from __future__ import annotations

import functools
from typing import Any

import gymnasium
import numpy as np
import pytest
import torch
from gymnasium import spaces

import coterie
from coterie.training.learner import LearnerSetup, ModelLearner

pytestmark = pytest.mark.slow


class Choose(gymnasium.Env):
    """The reward is 1 for saying whether the observation is above 0.3."""

    observation_space, action_space = spaces.Box(-1, 1, (1,)), spaces.Discrete(2)

    def reset(self, *, seed: int | None = None, options: Any = None) -> Any:
        super().reset(seed=seed)
        self.seen = self.np_random.uniform(-1, 1, 1)
        return self.seen, {}

    def reward(self, action: Any) -> float:
        return float((self.seen[0] > 0.3) == action)

    def step(self, action: Any) -> Any:
        return self.seen, self.reward(action), True, False, {}


class Approach(Choose):
    """The reward is lower, the farther the action is from the observation."""

    action_space = spaces.Box(-2, 2, (1,))

    def reward(self, action: Any) -> float:
        return -abs(float(action[0]) - self.seen[0])


@pytest.mark.parametrize(
    ("task", "num_steps", "least"),
    [
        (coterie.PPO(Approach, n_epochs=8, minibatches=2), 3_000, -0.3),
        (coterie.DQN(Choose, learning_starts=100, exploration_steps=200), 400, 0.95),
        (coterie.SAC(Approach, learning_starts=100, width=32, replay_batch=64), 400, -0.2),
    ],
    ids=["ppo-numbers", "dqn", "sac"],
)
def test_it_learns(task: Any, num_steps: int, least: float) -> None:
    optimizer = functools.partial(torch.optim.Adam, lr=3e-3)
    learner = ModelLearner(LearnerSetup(task, optimizer, seed=0))
    before = task.play(learner.model, 200, seed=0).scores()["return"]
    for _ in range(num_steps // 100):
        learner.step(range(100))
    after = task.play(learner.model, 200, seed=0).scores()["return"]
    assert before < least <= after
    assert np.isfinite(after)
