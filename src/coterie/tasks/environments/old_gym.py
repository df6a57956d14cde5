"""Adapts the API of `gym` before 0.26, which the Unity ML-Agents wrappers still use."""

from __future__ import annotations

import inspect
from typing import Any

import numpy as np


def as_gymnasium_space(space: Any) -> Any:
    """Convert a `gym` space to Gymnasium, and return any other space unchanged."""
    from gymnasium import spaces

    match type(space).__name__ if type(space).__module__.startswith("gym.") else "":
        case "Box":
            return spaces.Box(space.low, space.high, space.shape, space.dtype)
        case "Discrete":
            return spaces.Discrete(space.n, start=getattr(space, "start", 0))
        case "MultiDiscrete":
            return spaces.MultiDiscrete(space.nvec)
        case "MultiBinary":
            return spaces.MultiBinary(space.n)
        case "Tuple":
            return spaces.Tuple(map(as_gymnasium_space, space.spaces))
        case "Dict":
            return spaces.Dict({k: as_gymnasium_space(part) for k, part in space.spaces.items()})
    return space


def with_gymnasium_calls(environment: Any) -> Any:
    """Wrap the environment in an adapter if its `reset` does not take a seed."""
    try:
        inspect.signature(getattr(environment, "unwrapped", environment).reset).bind(seed=0)
    except TypeError:
        return OldGymAdapter(environment)
    except ValueError:  # compiled code has no signature
        return environment
    return environment


class OldGymAdapter:
    """Provides Gymnasium's `reset` and `step` for an environment with a single `done` flag."""

    np_random = None  # its random state is not accessible

    def __init__(self, environment: Any) -> None:
        self._environment = environment

    def __getattr__(self, name: str) -> Any:
        return getattr(self._environment, name)

    def reset(self, seed: int | None = None) -> tuple[Any, dict[str, Any]]:
        if seed is not None and callable(getattr(self._environment, "seed", None)):
            self._environment.seed(seed)
        match given := self._environment.reset():
            case (observation, dict(info)):  # a Gymnasium environment that only lacks `seed`
                return observation, info
        return given, {}

    def step(self, action: Any) -> tuple[Any, float, bool, bool, dict[str, Any]]:
        observation, reward, is_done, *truncated, info = self._environment.step(action)
        if truncated:
            return observation, reward, is_done, truncated[0], info
        is_interrupted = np.any(getattr(info.get("step"), "interrupted", False))  # time limit
        is_cut = bool(is_done and (is_interrupted or info.get("TimeLimit.truncated")))
        return observation, reward, is_done and not is_cut, is_cut, info
