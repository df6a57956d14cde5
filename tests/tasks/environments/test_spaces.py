"""Observations and actions of all spaces that agents support."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from gymnasium import spaces

from coterie.errors import JobError
from coterie.tasks.environments import make_environments
from coterie.tasks.environments.spaces import ActionMap, ObservationMap

FIRST = np.arange(1)


def test_images_stay_bytes_and_numbers_become_floats() -> None:
    image = ObservationMap.of(spaces.Box(0, 255, (8, 8, 3), np.uint8))
    assert (image.shape, image.dtype) == ((8, 8, 3), np.uint8)
    numbers = ObservationMap.of(spaces.Box(0, 255, (4,), np.float64))
    assert numbers(np.ones(4)).dtype == np.float32


def test_observations_are_copied() -> None:
    given = np.zeros(2, dtype=np.float32)
    found = ObservationMap.of(spaces.Box(0, 1, (2,)))(given)
    given += 1
    assert found.tolist() == [0.0, 0.0]


@pytest.mark.parametrize(
    ("space", "number", "expected"),
    [
        (spaces.Box(-2, 4, (1,)), -1.0, -2.0),
        (spaces.Box(-2, 4, (1,)), 7.0, 4.0),
        (spaces.Box(-np.inf, np.inf, (1,)), 7.0, 7.0),
        (spaces.Box(0, np.inf, (1,)), -1.0, 0.0),
    ],
)
def test_actions_keep_to_their_bounds(space: Any, number: float, expected: float) -> None:
    action = ActionMap.of(space)(np.array([number]))
    assert action.tolist() == [expected]
    assert space.contains(action)


@pytest.mark.parametrize("space", [spaces.MultiBinary(13), spaces.Box(0, 9, (1,), np.int64)])
def test_other_actions_are_refused(space: Any) -> None:
    with pytest.raises(JobError, match=r"[Ww]rap the environment so that it takes"):
        ActionMap.of(space)


HUGE = np.finfo(np.float32).max


@pytest.mark.parametrize(
    ("low", "high", "expected"),
    [
        ([10, -np.inf], [30, np.inf], [25.0, 0.5]),
        ([10, -np.inf], [np.inf, -10], [10.5, -10.0]),
        ([-HUGE, 0], [HUGE, 1e10], [0.5, 0.5]),
        ([2**30, 3], [2**31, 3], [1.75 * 2**30, 3.0]),
    ],
)
def test_each_number_is_scaled_by_its_own_bounds(low: Any, high: Any, expected: Any) -> None:
    space = spaces.Box(np.float32(low), np.float32(high))
    assert ActionMap.of(space)(np.float32([0.5, 0.5])).tolist() == expected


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
