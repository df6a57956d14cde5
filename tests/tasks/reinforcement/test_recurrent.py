"""Recurrent networks remember their episode, and nothing before it."""

from __future__ import annotations

import functools
from typing import Any

import gymnasium
import numpy as np
import pytest
import torch
from gymnasium import spaces
from torch import nn

import coterie
from coterie.errors import JobError
from coterie.tasks.reinforcement import Adam
from coterie.tasks.reinforcement.cells import Cell
from coterie.training.learner import LearnerSetup, ModelLearner


class Recall(gymnasium.Env):
    """Only the first observation shows which action pays, two or three steps later."""

    observation_space, action_space = spaces.Box(-1, 1, (1,)), spaces.Discrete(2)

    def reset(self, *, seed: int | None = None, options: Any = None) -> Any:
        super().reset(seed=seed)
        self.cue, self.left = self.np_random.integers((0, 2), (2, 4))
        return np.array([2.0 * self.cue - 1]), {}

    def step(self, action: int) -> Any:
        self.left -= 1
        return np.zeros(1), float(not self.left and action == self.cue), not self.left, False, {}


class Own(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.first, self.lstm = nn.Linear(1, 3), nn.LSTM(3, 2, num_layers=2)

    def forward(self, observations: Any, state: Any) -> Any:
        outputs, state = self.lstm(self.first(observations)[None], state)
        return outputs[0], state


def stacked() -> Any:
    return gymnasium.wrappers.FrameStackObservation(Recall(), 3)


def cell() -> nn.Module:
    return nn.GRUCell(1, 8)


@pytest.mark.slow
@pytest.mark.parametrize(
    "task",
    [
        coterie.PPO(
            Recall, cell, n_epochs=4, minibatches=1, sequence_length=4, num_environments=16
        ),
        coterie.DQN(stacked, cell, learning_starts=128, updates_per_step=0.2),
    ],
    ids=["ppo", "dqn"],
)
def test_it_learns_what_takes_memory(task: Any) -> None:
    learner = ModelLearner(LearnerSetup(task, functools.partial(Adam, lr=0.02)))
    for _ in range(6):
        learner.step(range(128))
    assert task.play(learner.model, 50, seed=0).scores()["return"] == 1.0  # 0.5 without memory


@pytest.mark.parametrize("model", [Own, cell, lambda: nn.LSTMCell(1, 4)])
def test_sequences_give_the_probabilities_that_were_played_with(model: Any) -> None:
    def cut() -> Any:
        return gymnasium.wrappers.TimeLimit(Recall(), 2)

    task = coterie.PPO(cut, model, num_environments=3, n_epochs=1, minibatches=1, sequence_length=4)
    network = task.build()
    nn.init.normal_(network.policy.head.weight, std=5.0)
    collector = task.collector(network)
    for num_steps in (20, 7, 2):
        [batch] = collector.collect(num_steps)
        logs, _ = network.log_probabilities(batch.data.observations_N, batch.data.actions_N)
        assert batch.size == num_steps
        torch.testing.assert_close(logs, batch.data.log_probabilities_N)


def test_single_steps_equal_the_modules_own_sequence() -> None:
    lstm, sequences = nn.LSTM(2, 3, num_layers=2, batch_first=True), torch.randn(2, 5, 2)
    torch.testing.assert_close(Cell(lstm, (2,)).after(sequences), lstm(sequences)[0][:, -1])


def test_a_resumed_run_remembers(tmp_path: Any) -> None:
    task = coterie.PPO(Recall, cell, n_epochs=1, minibatches=1, test_episodes=1)
    options = {"runs": tmp_path, "show": lambda event: None, "batch": 32}
    whole = coterie.train(task, until={"steps": 2}, **options)
    half = coterie.train(task, until={"steps": 1}, **options)
    resumed = coterie.train(task, until={"steps": 2}, resume=half.folder, **options)
    torch.testing.assert_close(whole.weights(), resumed.weights(), rtol=0, atol=0)


def test_what_does_not_fit_is_refused() -> None:
    with pytest.raises(
        JobError, match=r"`gymnasium\.wrappers\.FrameStackObservation`, or use `ppo`"
    ):
        coterie.DQN(Recall, cell).build()
    with pytest.raises(JobError, match=r"on observations of shape \(2, 1\) with the state None"):
        coterie.PPO(Recall, nn.GRU(5, 2)).build()
