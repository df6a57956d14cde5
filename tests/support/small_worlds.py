"""Environments with any spaces, which remember the actions that they got."""

from __future__ import annotations

import copy

import gymnasium
import numpy as np
from gymnasium.spaces import Box, Dict, Discrete, MultiBinary, MultiDiscrete

ACTIONS = {
    "bounded": Box(10, 30, (2, 1)),
    "partly": Box(np.array([10, 5, -np.inf]), np.array([30, np.inf, np.inf]), dtype=np.float64),
    "start": Discrete(3, start=-5),
    "several": MultiDiscrete([2, 3], start=[1, 10]),
    "switches": MultiBinary(2),
}
steps = []  # (observation, info, action) of all environments


class World(gymnasium.Env):
    """Episodes of one step, with random observations."""

    def __init__(self, actions="start", observations=None):
        self.action_space = ACTIONS[actions] if isinstance(actions, str) else actions
        self.observation_space = copy.deepcopy(observations or Discrete(5))

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.observation_space.seed(int(self.np_random.integers(2**31)))
        self.shown = self.observe()
        return self.shown

    def observe(self):
        return self.observation_space.sample(), {}

    def step(self, action):
        assert self.action_space.contains(action)
        steps.append((*self.shown, action))
        return self.shown[0], float(np.sum(action)), True, False, self.shown[1]


class Doors(gymnasium.Env):
    """Door d pays d. Room 0 leads to room 1, which has only door 0; room 0 lacks door 2."""

    action_space = Discrete(3)
    masks = np.int8([[1, 1, 0], [1, 0, 0]])

    def __init__(self, place="info"):
        self.place = place
        self.observation_space = Discrete(2)
        if place == "observation":
            self.observation_space = Dict(observation=Discrete(2), action_mask=MultiBinary(3))

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.room = 0
        return self.observe()

    def observe(self):
        mask = {"action_mask": self.masks[self.room]}
        return (
            (self.room, mask) if self.place == "info" else ({"observation": self.room, **mask}, {})
        )

    def step(self, action):
        steps.append((*self.observe(), action))
        is_over, self.room = self.room == 1, 1
        observation, info = self.observe()
        return observation, float(action), is_over, False, info


def num_forbidden():
    """How many of the steps in `Doors` took a forbidden action."""
    masks = ((info or seen)["action_mask"][action] for seen, info, action in steps)
    return sum(not allowed for allowed in masks)
