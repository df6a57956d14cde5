"""An array-native CartPole-v1 that uses Gymnasium's equations and steps all copies at once.

Legend: V environments, K selected environments.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from coterie.tasks.environments.base import Indices, Outcome, Spaces

GRAVITY = 9.8
MASS_POLE = 0.1
TOTAL_MASS = 1.0 + MASS_POLE
HALF_LENGTH = 0.5
POLE_MOMENT = MASS_POLE * HALF_LENGTH
FORCE = 10.0
STEP_S = 0.02
MAX_POSITION = 2.4
MAX_ANGLE = 12 * 2 * math.pi / 360
MAX_STEPS = 500  # per episode
START_RANGE = 0.05


class CartPole:
    """A cart that is pushed left or right to keep a pole upright.

    >>> environments = CartPole(num=2, seed=0)
    >>> which = np.arange(2)
    >>> environments.reset(which).shape, environments.step(which, np.array([0, 1])).rewards.tolist()
    ((2, 4), [1.0, 1.0])
    """

    spaces = Spaces(observation_shape=(4,), num_actions=2)
    problems: Sequence[str] = ()

    def __init__(self, num: int, seed: int) -> None:
        self.num = num
        self._random = np.random.default_rng(seed)
        self._state_4V = np.zeros((4, num))  # position, speed, angle, angular speed
        self._num_steps_V = np.zeros(num, dtype=np.int64)

    def reset(self, which: Indices) -> NDArray[Any]:
        started_4K = self._random.uniform(-START_RANGE, START_RANGE, size=(len(which), 4)).T
        self._state_4V[:, which] = started_4K
        self._num_steps_V[which] = 0
        return started_4K.T.astype(np.float32)

    def step(self, which: Indices, actions: NDArray[Any]) -> Outcome:
        """Push each cart to the left (0) or to the right (1)."""
        x, x_speed, angle, angle_speed = self._state_4V[:, which]
        force = np.where(actions == 1, FORCE, -FORCE)
        cosine = np.cos(angle)
        sine = np.sin(angle)
        push = (force + POLE_MOMENT * np.square(angle_speed) * sine) / TOTAL_MASS
        angle_acceleration = (GRAVITY * sine - cosine * push) / (
            HALF_LENGTH * (4.0 / 3.0 - MASS_POLE * np.square(cosine) / TOTAL_MASS)
        )
        acceleration = push - POLE_MOMENT * angle_acceleration * cosine / TOTAL_MASS
        state_4K = np.array(
            [
                x + STEP_S * x_speed,
                x_speed + STEP_S * acceleration,
                angle + STEP_S * angle_speed,
                angle_speed + STEP_S * angle_acceleration,
            ]
        )
        self._state_4V[:, which] = state_4K
        self._num_steps_V[which] += 1
        return Outcome(
            state_4K.T.astype(np.float32),
            np.ones(len(which), dtype=np.float32),
            (np.abs(state_4K[0]) > MAX_POSITION) | (np.abs(state_4K[2]) > MAX_ANGLE),
            self._num_steps_V[which] >= MAX_STEPS,
        )

    def state(self) -> dict[str, Any]:
        return {
            "state": self._state_4V.tolist(),
            "num_steps": self._num_steps_V.tolist(),
            "random": self._random.bit_generator.state,
        }

    def restore(self, state: Mapping[str, Any]) -> None:
        self._state_4V = np.array(state["state"])
        self._num_steps_V = np.array(state["num_steps"], dtype=np.int64)
        self._random.bit_generator.state = state["random"]

    def close(self) -> None: ...
