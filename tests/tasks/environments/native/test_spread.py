"""Spread equals simple_spread of MPE2, step by step."""

from __future__ import annotations

import numpy as np
import pytest

from coterie.tasks.environments.games import FIRST_SEEN, REWARD
from coterie.tasks.environments.native import Spread

ONE = np.arange(1)


@pytest.mark.parametrize("num_players", [3, 6])
def test_the_same_seed_and_actions_give_the_steps_of_mpe2(num_players):
    from mpe2.simple_spread.simple_spread import parallel_env

    ours, reference = Spread(1, 4, num_players), parallel_env(N=num_players)
    random, num_touches = np.random.default_rng(0), 0
    seed = 4
    while num_touches < 3:
        ours.reset(ONE), reference.reset(seed=seed)
        while reference.agents:
            actions = random.integers(5, size=(1, num_players))
            outcome = ours.step(ONE, actions)
            seen, rewards, *_ = reference.step(dict(zip(ours.players, actions[0], strict=True)))
            table = outcome.observations[0]
            np.testing.assert_allclose(table[:, FIRST_SEEN:-5], list(seen.values()), atol=1e-6)
            np.testing.assert_allclose(table[:, REWARD], list(rewards.values()), atol=1e-6)
            assert outcome.truncated[0] == (not reference.agents)
            num_touches += len(set(rewards.values())) > 1
        seed = None
