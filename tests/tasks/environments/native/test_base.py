"""Array-native environments go on from their state, and refuse settings that make no sense."""

from __future__ import annotations

import functools
import json

import numpy as np
import pytest

from coterie.errors import CheckpointError, JobError
from coterie.tasks.environments.make import ARRAY_NATIVE, make_environments
from coterie.tasks.environments.native import Crossings, Grids, JobShop, Spread


@pytest.mark.parametrize("name", ["Crossings-v0", "Spread-v0", "JobShop-v0", "FrozenLake8x8-v1"])
def test_a_restored_one_goes_on_as_the_first_one_does(name):
    first, second, which = ARRAY_NATIVE[name](3, 0), ARRAY_NATIVE[name](3, 1), np.arange(3)
    actions = np.ones((3, first.spaces.action_size or 1), dtype=int).squeeze()
    first.reset(which)
    for _ in range(4):
        first.step(which, actions)
    second.restore(json.loads(json.dumps(first.state())))
    for _ in range(4):
        np.testing.assert_equal(first.step(which, actions), second.step(which, actions))
    with pytest.raises(
        CheckpointError, match="They come from an environment with different settings"
    ):
        ARRAY_NATIVE[name](2, 0).restore(first.state())


@pytest.mark.parametrize(
    ("kind", "options", "message"),
    [
        (Crossings, {"rows": 0}, "`rows` must be a whole number of at least 1, but is 0"),
        (Crossings, {"cars_per_hour": -1}, "`cars_per_hour` must be at least 0, but is -1"),
        (Spread, {"players": 2}, "unexpected keyword argument 'players'"),
        (Grids, {"name": "CartPole-v1"}, "or create the environment with `gymnasium:make`"),
        (JobShop, {"jobs": []}, "lists of .machine, duration."),
        (JobShop, {"jobs": [[]]}, "lists of .machine, duration."),
        (JobShop, {"jobs": [[0, 3]]}, "lists of .machine, duration."),
        (JobShop, {"jobs": [[["saw", -3]]]}, "missing or negative"),
    ],
)
def test_wrong_settings_are_named(kind, options, message):
    with pytest.raises(JobError, match=message):
        make_environments(functools.partial(kind, **options), 1, 0)
