"""Single steps in grids equal those with arrays."""

from __future__ import annotations

import copy

import numpy as np
import pytest

from coterie.tasks.environments.native import Grids
from coterie.tasks.reinforcement.table_task import GridWalk


@pytest.mark.parametrize("options", [{}, {"max_episode_steps": 3}])
def test_the_same_draws_give_the_same_steps(options):
    grids, one = Grids(1, 0, "FrozenLake-v1", **options), np.arange(1)
    walk, seen = GridWalk(grids), grids.reset(one)
    for choice in [1, 2, 2, 1, 0, 3] * 30:
        assert walk.position() == seen.argmax()
        step = walk.move(walk.position(), choice, copy.deepcopy(grids.random).random())
        seen, rewards, terminated, truncated, *_ = grids.step(one, np.array([choice]))
        assert step[2:] == (rewards[0], seen.argmax(), terminated[0])
        seen = grids.reset(one) if terminated[0] or truncated[0] else seen
