"""Small environments with the habits of real simulators. This module does not import torch."""

import os
import sys
import time
from types import ModuleType

import gymnasium
import numpy as np
from gymnasium.spaces import Box, Dict, Discrete, MultiDiscrete, Tuple

ONE = np.ones(1, np.float32)


class Still(gymnasium.Env):
    """Always looks the same, and pays `reward` in each of its steps."""

    observation_space = Box(0, 1, (1,))
    action_space = Discrete(2)
    num_steps = 0  # of all copies in this process

    def __init__(self, length=10, reward=1.0):
        self.length, self.reward = length, reward

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.actions = []
        return ONE, {}

    def step(self, action):
        Still.num_steps += 1
        self.actions.append(action)
        return ONE, self.pay(action), len(self.actions) == self.length, False, {}

    def pay(self, action):
        return self.reward


class Lock(Still):
    """Pays 1 if both actions were tried, which a greedy policy never does."""

    def __init__(self):
        super().__init__(length=30)

    def pay(self, action):
        return float(len(self.actions) == self.length and len(set(self.actions)) == 2)


class Global(Still):
    """Pays the number of steps in its process. Action 1 makes it crash, hang or raise an error."""

    def __init__(self, fault="", library=""):
        super().__init__()
        self.fault = fault
        self.timeout_s = 3 if fault == "hang" else 60
        Still.num_steps = 0
        if library:
            sys.modules[library] = ModuleType(library)

    def pay(self, action):
        assert "torch" not in sys.modules
        if action and self.fault:
            {"crash": os._exit, "hang": time.sleep, "raise": [].pop}[self.fault](200)
        return Still.num_steps


ACTIONS = {
    "switches": MultiDiscrete([3] * 8, start=[1] * 8),
    "tuple": Tuple([Discrete(2, start=3), MultiDiscrete([2, 3])]),
    "boxes": Dict(left=Box(2, 4, (2,)), right=Box(-1, 0, (1, 1))),
    "mixed": Dict(aim=Box(2, 4, (2,)), tool=Tuple([Discrete(3, start=1), Discrete(4)])),
}


def numbers(value):
    if isinstance(value, dict | tuple):
        return np.hstack([*map(numbers, value.values() if isinstance(value, dict) else value)])
    return np.ravel(value)


class Panel(Still):
    """Has nested observations with a text, and pays a weighted sum of its action."""

    observation_space = Dict(
        mission=gymnasium.Space(), place=Tuple([Discrete(7, start=2), Box(0, 9, (2,))])
    )

    def __init__(self, actions="mixed", length=6, mask=None):
        super().__init__(length)
        self.action_space = ACTIONS[actions]
        self.info = {} if mask is None else {"action_mask": np.int8(mask)}

    def observe(self):
        age = len(self.actions)
        return {"mission": "往前走", "place": (2 + age, np.float32([age % 2, age % 3]))}

    def reset(self, **options):
        super().reset(**options)
        return self.observe(), self.info

    def step(self, action):
        assert self.action_space.contains(action)
        _, *result, _ = super().step(action)
        return self.observe(), *result, self.info

    def pay(self, action):
        values = numbers(action)
        return float(values @ np.linspace(1, 2, len(values)))


gymnasium.register("odd/Still-v0", Still)


class Counted(Still):
    """Pays for naming the sign of a random observation, and counts its copies in this process."""

    observation_space = Box(-1, 1, (1,))
    num_opened = num_closed = 0

    def __init__(self, length=10):
        super().__init__(length)
        Counted.num_opened += 1

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        return self.observe(), {}

    def step(self, action):
        _, *results = super().step(action)
        return self.observe(), *results

    def observe(self):
        self.seen = self.np_random.uniform(-1, 1, 1).astype(np.float32)
        return self.seen

    def pay(self, action):
        return float(action == (self.seen[0] > 0))

    def close(self):
        Counted.num_closed += 1
