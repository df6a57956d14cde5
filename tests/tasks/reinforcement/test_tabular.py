"""Planning finds the optimum, and learning comes near to it."""

from __future__ import annotations

import gymnasium
import numpy as np
import pytest
import torch

from coterie.errors import JobError
from coterie.tasks.reinforcement.tabular import learn_table, policy_iteration, value_iteration


@pytest.fixture(scope="module")
def lake() -> gymnasium.Env:
    return gymnasium.make("FrozenLake-v1", is_slippery=True)


def test_both_ways_of_planning_agree(lake: gymnasium.Env) -> None:
    one, other = (plan(lake.unwrapped.P) for plan in (value_iteration, policy_iteration))
    np.testing.assert_allclose(one.values_S, other.values_S, atol=1e-6)
    assert one.values_S[0] == pytest.approx(0.542, abs=1e-3)  # known for a discount of 0.99


@pytest.mark.parametrize(("rule", "expected"), [("q-learning", -13), ("sarsa", -17)])
def test_sarsa_keeps_away_from_the_cliff(rule: str, expected: int) -> None:
    """Sutton and Barto's example 6.6: it expects to explore beside it."""
    cliff = gymnasium.make("CliffWalking-v1", max_episode_steps=200)
    table = learn_table(cliff, 20_000, rule, gamma=1.0, rate=0.3)
    state, _ = cliff.reset(seed=0)
    total, is_over = 0, False
    while not is_over and total > -200:
        state, reward, is_over, _, _ = cliff.step(int(table[state].argmax()))
        total += reward
    assert total == expected if rule == "q-learning" else expected <= total < -13


def test_the_seed_alone_decides_what_is_learned() -> None:
    cliff, before = gymnasium.make("CliffWalking-v1"), torch.get_rng_state()
    one, same, other = (learn_table(cliff, 200, seed=seed).tolist() for seed in (1, 1, 2))
    assert one == same != other
    assert torch.equal(before, torch.get_rng_state())


def test_other_environments_are_refused() -> None:
    with pytest.raises(JobError, match=r"has Box.*Use `coterie\.DQN`"):
        learn_table(gymnasium.make("CartPole-v1"), 10)
    with pytest.raises(JobError, match="`gamma` must be at least 0 and below 1, but is 1"):
        value_iteration({0: {0: []}}, gamma=1)
