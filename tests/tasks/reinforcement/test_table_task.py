"""Q-learning and SARSA as runs."""

from __future__ import annotations

import functools

import gymnasium
import pytest
import torch

import coterie
from coterie.errors import JobError


def train(folder, task, steps, **options):
    return coterie.train(task, until={"steps": steps}, runs=folder, show=lambda _: None, **options)


def test_q_learning_walks_along_the_cliff_and_sarsa_keeps_away(tmp_path):
    bold, careful = (
        train(tmp_path, kind("CliffWalking-v1", rate=0.5), 40).summary["metrics"]["return"]
        for kind in (coterie.QLearning, coterie.SARSA)
    )
    assert bold == -13
    assert careful in (-15, -17)


@pytest.mark.slow
def test_it_learns_in_an_environment_of_ones_own_and_resumes_exactly(tmp_path):
    task = coterie.QLearning(functools.partial(gymnasium.make, "FrozenLake-v1", is_slippery=False))
    whole = train(tmp_path, task, 12)
    resumed = train(tmp_path, task, 12, resume=train(tmp_path, task, 6).folder)
    assert whole.summary["metrics"]["return"] == 1
    assert torch.equal(whole.weights()["values"], resumed.weights()["values"])


@pytest.mark.parametrize("name", ["CartPole-v1", "Pendulum-v1", "Blackjack-v1"])
def test_observations_that_are_no_states_are_refused(tmp_path, name):
    with pytest.raises(JobError, match="Tabular algorithms need `Discrete` observations"):
        train(tmp_path, coterie.QLearning(name), 1)
