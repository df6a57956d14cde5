"""Environments whose spaces are read differently since `space_version` 2."""

import gymnasium
import numpy as np
from gymnasium import spaces


class Grid(gymnasium.Env):
    observation_space = spaces.Box(0, 255, (2, 2, 3), np.uint8)
    action_space = spaces.Box(10, 30, (1,))

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        return self.observe(), {}

    def observe(self):
        return self.np_random.integers(9, size=(2, 2, 3), dtype=np.uint8)

    def step(self, action):
        return self.observe(), float(action.sum()), True, False, {}


class Panel(Grid):
    observation_space = spaces.Dict(
        camera=spaces.Box(0, 255, (36, 36), np.uint8), speed=spaces.Box(0, 1, (1,))
    )
    action_space = spaces.Box(np.float32([-5, -np.inf]), np.float32([9, np.inf]))

    def observe(self):
        camera = self.np_random.integers(256, size=(36, 36), dtype=np.uint8)
        return {"camera": camera, "speed": np.ones(1, np.float32)}
