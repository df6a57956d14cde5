"""The grids equal Gymnasium's, step by step."""

from __future__ import annotations

import gymnasium
import numpy as np
import pytest

from coterie.tasks.environments.native.grids import GRIDS, Grids

ONE = np.arange(1)
CASES = [(name, {}) for name in GRIDS if name in gymnasium.registry]
CASES += [(CASES[0][0], {"is_rainy": True}), ("FrozenLake-v1", {"desc": ["SF", "HG"]})]


@pytest.mark.parametrize(("name", "options"), CASES)
def test_the_same_seed_and_actions_give_the_steps_of_gymnasium(name, options):
    ours, reference = Grids(1, 5, name, **options), gymnasium.make(name, **options)
    assert ours.reset(ONE).argmax() == reference.reset(seed=5)[0]
    for action in np.random.default_rng(0).integers(ours.spaces.num_actions, size=(600, 1)):
        seen, *rest = ours.step(ONE, action)[:4]
        wanted = reference.step(action.item())[:4]
        assert (seen.argmax(), *(each.item() for each in rest)) == wanted
        if wanted[2] or wanted[3]:
            assert ours.reset(ONE).argmax() == reference.reset()[0]


@pytest.mark.parametrize(("name", "options"), CASES)
def test_following_fixed_choices_equals_stepping_by_them(name, options):
    slow, fast, which = Grids(9, 1, name, **options), Grids(9, 1, name, **options), np.arange(9)
    seen = slow.reset(which)
    choices = np.random.default_rng(3).integers(slow.spaces.num_actions, size=seen.shape[1])
    returns, lengths, goes_on = np.zeros(9), np.zeros(9), np.ones(9, dtype=bool)
    for _ in range(30):
        seen, rewards, terminated, *_ = slow.step(which, choices[seen.argmax(1)])
        returns, lengths = returns + goes_on * rewards, lengths + goes_on
        goes_on &= ~terminated
    np.testing.assert_array_equal(fast.follow(choices, 30), (returns, lengths))
