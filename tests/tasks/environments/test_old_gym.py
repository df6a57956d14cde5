"""Environments with the interface of UnityToGymWrapper, as mlagents-envs 1.1 has it."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from coterie.tasks.environments import make_environments

FIRST = np.arange(1)


def space(kind: str, **fields: Any) -> Any:
    return type(kind, (SimpleNamespace,), {"__module__": f"gym.spaces.{kind.lower()}"})(**fields)


def box(*shape: int) -> Any:
    ones = np.ones(shape, np.float32)
    return space("Box", low=-ones, high=ones, shape=shape, dtype=np.float32)


class Wrapper:
    """A camera and a sensor, which shows the last action of two branches."""

    observation_space = space("Tuple", spaces=(box(1, 2, 2), box(2)))
    action_space = space("MultiDiscrete", nvec=np.array([2, 3]))

    def __init__(self, is_interrupted: bool) -> None:
        self.last_step = SimpleNamespace(interrupted=np.array([is_interrupted]))

    def reset(self) -> Any:
        return [np.zeros((1, 2, 2)), np.zeros(2)]

    def step(self, action: Any) -> Any:
        return [np.zeros((1, 2, 2)), action], np.float32(1), True, {"step": self.last_step}


@pytest.mark.parametrize("is_interrupted", [False, True])
def test_branches_and_the_limit_of_steps_are_understood(is_interrupted: bool) -> None:
    environments = make_environments(lambda: Wrapper(is_interrupted), 1, seed=0)
    actions = []
    for choice in range(environments.spaces.num_actions):
        assert environments.reset(FIRST).shape == (1, 6)
        outcome = environments.step(FIRST, np.array([choice]))
        assert (outcome.terminated[0], outcome.truncated[0]) == (not is_interrupted, is_interrupted)
        actions.append(outcome.observations[0, 4:].tolist())
    assert actions == [[a, b] for a in range(2) for b in range(3)]
    assert (environments.problems, environments.state()) == ((), None)
