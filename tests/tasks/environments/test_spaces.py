"""Observations and actions of all spaces that agents support."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from gymnasium import spaces

from coterie.errors import JobError
from coterie.tasks.environments.spaces import ActionMap, ObservationMap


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
    with pytest.raises(JobError, match="Wrap the environment so that it takes"):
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
