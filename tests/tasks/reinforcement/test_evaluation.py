"""Evaluations show what a policy has learned, at a bounded cost."""

from functools import partial

import numpy as np
import pytest
import torch

from coterie import DQN, PPO
from coterie.tasks.reinforcement.ongoing import OngoingEpisodes
from tests.support.odd_worlds import Lock, Still


@pytest.mark.parametrize(
    ("make", "deterministic", "expected"),
    [
        (Lock, None, (1, 1)),
        (Lock, True, (0, None)),
        (Still, None, (10, None)),
        (Still, False, (10, 1)),
    ],
)
def test_a_policy_samples_if_that_is_better_or_asked_for(make, deterministic, expected):
    task = PPO(make, deterministic=deterministic, test_episodes=4)
    model = task.build()
    before = torch.get_rng_state()
    scores = task.score(model)
    assert (scores["return"], scores.get("sampled")) == expected
    assert torch.equal(before, torch.get_rng_state())


@pytest.mark.parametrize(("length", "num_steps"), [(2, 40), (10, 100), (50, 200)])
def test_long_episodes_are_fewer_but_complete(length, num_steps):
    task = DQN(partial(Still, length), steps_per_evaluation=100)
    Still.num_steps = 0
    assert (task.score(task.build())["return"], Still.num_steps) == (length, num_steps)


@pytest.mark.parametrize(("reward", "length", "unfinished"), [(0, 11, 1), (-1, 40, None)])
def test_only_idle_episodes_are_cut_off(reward, length, unfinished):
    task = DQN(partial(Still, 40, reward), max_idle_steps=10, test_episodes=2, num_environments=1)
    scores = task.score(model := task.build())
    assert (scores["length"], scores.get("unfinished")) == (length, unfinished)
    assert bool(task.remarks(model)) == bool(unfinished)


def test_episodes_that_crash_are_counted():
    crashes = []

    class Brittle(Still):
        def step(self, action):
            if crashes:
                raise crashes.pop()
            return super().step(action)

    task = DQN(Brittle, test_episodes=2)
    model = task.build()
    crashes.append(OSError())
    assert task.score(model)["crashed"] == 1


@pytest.mark.parametrize("is_older", [False, True])
def test_training_returns_count_whole_episodes_after_a_resume(is_older):
    first, second = (OngoingEpisodes(partial(Still, 2), 1) for _ in range(2))
    first.begin()
    first.step(np.zeros(1))
    assert first.metrics() == {}
    second.restore({k: v for k, v in first.state().items() if not (is_older and "returns" in k)})
    second.begin()
    second.step(np.zeros(1))
    assert second.metrics() == ({} if is_older else {"train_return": 2})
