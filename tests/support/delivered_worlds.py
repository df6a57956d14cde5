"""Deterministic environments whose last steps differ from all earlier ones.

Every action changes the return, so a barely trained policy shows any difference in how it is used.
"""

from __future__ import annotations

import gymnasium
import numpy as np
from gymnasium import wrappers
from gymnasium.spaces import Box, Dict, Discrete, MultiBinary

LENGTH = 72
LATE = 66
READINGS = Box(0, 1000, (2,), np.float64)


def reading(age):
    """Whole numbers near 100, and in the last steps fractions that are far from them."""
    return np.array([100.0 + age % 7, 100 - age % 5]) + (age >= LATE) * np.array([20.25, -30.5])


def mask(age):
    return np.eye(3, dtype=np.int8)[age % 3] if age >= LATE else np.ones(3, np.int8)


def reward(age, action):
    return float(np.sin(age + np.sum(action, dtype=float)))


class Track(gymnasium.Env):
    def __init__(self, seen="readings", is_continuous=False, has_masks=False, bonus=0):
        self.seen, self.has_masks, self.bonus = seen, has_masks, bonus
        self.action_space = Box(10, 14, (1,)) if is_continuous else Discrete(3, start=1)
        self.observation_space = {
            "readings": READINGS,
            "state": Discrete(LENGTH + 1),
            "bytes": Box(0, 255, (2, 2, 1), np.uint8),
            "dict": Dict(observation=READINGS, action_mask=MultiBinary(3)),
        }[seen]

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.age = 0
        return self.observe(), {}

    def observe(self):
        age = self.age
        return {
            "readings": reading(age),
            "state": age,
            "bytes": np.uint8([age % 3, age % 5, 1, 200 * (age >= LATE)]).reshape(2, 2, 1),
            "dict": {"observation": reading(age), "action_mask": mask(age)},
        }[self.seen]

    def step(self, action):
        age = self.age = self.age + 1
        info = {"action_mask": mask(age)} if self.has_masks and age >= LATE else {}
        return self.observe(), reward(age, action) + self.bonus, age == LENGTH, False, info


def clean_rl(**options):
    env = wrappers.RecordEpisodeStatistics(wrappers.FlattenObservation(Track(**options)))
    env = wrappers.ClipAction(env) if options.get("is_continuous") else env
    env = wrappers.NormalizeObservation(env)
    env = wrappers.TransformObservation(env, lambda x: np.clip(x, -10, 10), env.observation_space)
    return wrappers.TransformReward(wrappers.NormalizeReward(env), lambda x: np.clip(x, -10, 10))


def normalised(**options):
    return wrappers.TimeLimit(wrappers.NormalizeObservation(Track(**options)), LENGTH)


class Pair:
    """Two players on tracks of their own, with PettingZoo's parallel interface."""

    possible_agents = ("player_0", "player_1")

    def __init__(self, **options):
        self.tracks = {name: Track(**options) for name in self.possible_agents}

    def observation_space(self, agent):
        return self.tracks[agent].observation_space

    def action_space(self, agent):
        return self.tracks[agent].action_space

    def reset(self, seed=None, options=None):
        self.agents = list(self.tracks)
        return {name: track.reset()[0] for name, track in self.tracks.items()}, {}

    def step(self, actions):
        results = {name: self.tracks[name].step(action) for name, action in actions.items()}
        self.agents = [name for name in self.agents if not results[name][2]]
        return [{name: each[part] for name, each in results.items()} for part in range(5)]

    def close(self):
        pass


class Turns(Pair):
    """The same players in turns."""

    agent_iter = None

    def reset(self, seed=None, options=None):
        self.infos = super().reset()[1]
        self.agent_selection = self.agents[0]
        self.terminations, self.truncations = (dict.fromkeys(self.agents, False) for _ in "ab")

    def observe(self, agent):
        return self.tracks[agent].observe()

    def step(self, action):
        name = self.agent_selection
        self.agent_selection = self.possible_agents[name == "player_0"]
        self.rewards = dict.fromkeys(self.agents, 0.0)
        if action is None:
            self.agents.remove(name)
            return
        result = self.tracks[name].step(action)
        _, self.rewards[name], self.terminations[name], _, self.infos[name] = result
