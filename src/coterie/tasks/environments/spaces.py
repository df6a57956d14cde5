"""Converts between the values of Gymnasium spaces and a policy's arrays.

It also adapts the API of `gym` before 0.26, which the Unity ML-Agents wrappers still use.
"""

from __future__ import annotations

import inspect
import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from coterie.config.reinforcement_specs import SPACE_VERSION
from coterie.errors import JobError
from coterie.tasks.environments.base import Spaces
from coterie.tasks.environments.layouts import Bounds, Choices, Part

MAX_COMBINATIONS = 4096  # the network needs an output for each combination of actions
MASK = "action_mask"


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


@dataclass(frozen=True)
class ObservationMap:
    """Converts observations to arrays. A Box keeps its shape, and other spaces are flattened.

    A Box of bytes with three or more dimensions stays uint8. Everything else becomes float32.
    """

    shape: tuple[int, ...]
    dtype: type[np.generic]
    convert: Callable[[Any], Any]
    parts: tuple[Part, ...] = ()

    @classmethod
    def of(cls, space: Any, space_version: int = SPACE_VERSION) -> ObservationMap:
        """Create the map for a space. Discrete values become one-hot vectors.

        >>> from gymnasium.spaces import Discrete
        >>> ObservationMap.of(Discrete(3))(2).tolist()
        [0.0, 0.0, 1.0]
        """
        from gymnasium import spaces

        space = as_gymnasium_space(space)
        if isinstance(space, spaces.Box):
            is_image = space.dtype == np.uint8 and len(space.shape) >= 3
            shape = tuple(space.shape) or (1,) * (space_version > 1)
            parts = _parts_of(space, space_version)
            return cls(shape, np.uint8 if is_image else np.float32, lambda x: x, parts)
        try:
            flat = spaces.flatten_space(space)
        except NotImplementedError:
            flat = None
        if not isinstance(flat, spaces.Box):
            raise JobError(
                f"Observations must have a fixed size, but the space is {space}. Wrap the "
                "environment so that it returns arrays, for example in "
                "`gymnasium.wrappers.FilterObservation`."
            )
        parts = _parts_of(space, space_version)
        return cls(tuple(flat.shape), np.float32, lambda x: spaces.flatten(space, x), parts)

    def __call__(self, observation: Any) -> NDArray[Any]:
        # Copied: some environments write each observation into the same array.
        return np.array(self.convert(observation), dtype=self.dtype).reshape(self.shape)


@dataclass(frozen=True)
class ActionMap:
    """Converts an action index, or continuous outputs in [-1, 1], to the environment's action."""

    num_choices: int
    size: int
    is_bounded: bool
    convert: Callable[[NDArray[Any]], Any]
    layout: Choices | Bounds

    @classmethod
    def of(cls, space: Any, space_version: int = SPACE_VERSION) -> ActionMap:
        """Create the map for a discrete, multi-discrete or continuous space.

        >>> from gymnasium.spaces import Box, Discrete
        >>> float(ActionMap.of(Box(-2, 2, (1,)))(np.array([0.5]))[0])
        1.0
        >>> int(ActionMap.of(Discrete(3, start=1))(np.array(0)))
        1
        """
        from gymnasium import spaces

        space = as_gymnasium_space(space)
        if isinstance(space, spaces.MultiBinary):
            space = spaces.MultiDiscrete(np.full(space.shape, 2), dtype=np.int8)
        if isinstance(space, spaces.MultiDiscrete):
            return cls._of_combinations(space)
        if isinstance(space, spaces.Discrete):
            start = int(space.start)
            choices = Choices(start + np.arange(space.n), (int(space.n),))
            return cls(int(space.n), 0, True, lambda choice: start + int(choice), choices)
        if not isinstance(space, spaces.Box) or not np.issubdtype(space.dtype, np.floating):
            raise JobError(
                f"The action space {space} is not supported. Wrap the environment so that it takes "
                "Discrete, MultiDiscrete or floating-point Box actions."
            )
        bounds = Bounds.of(space.low, space.high, space_version)
        return cls(0, int(space.low.size), bounds.is_bounded, bounds.action, bounds)

    @classmethod
    def _of_combinations(cls, space: Any) -> ActionMap:
        """Flatten a multi-discrete space into one action for each combination."""
        sizes = space.nvec.ravel().tolist()
        if (num := math.prod(sizes)) > MAX_COMBINATIONS:
            raise JobError(
                f"The action space {space} has {num:,} combinations, but at most "
                f"{MAX_COMBINATIONS:,} are supported. Wrap the environment so that it takes fewer "
                "actions, or continuous ones."
            )
        table = np.indices(sizes, space.dtype).reshape(len(sizes), num).T.reshape(num, *space.shape)
        choices = Choices(space.start + table, tuple(sizes))
        return cls(num, 0, True, lambda choice: choices.actions_A[int(choice)].copy(), choices)

    def __call__(self, action: NDArray[Any]) -> Any:
        return self.convert(action)


def spaces_of(
    observations: ObservationMap, actions: ActionMap, mask_columns: slice | None = None
) -> Spaces:
    """Describe the observation and action spaces for a policy."""
    return Spaces(
        observations.shape,
        actions.num_choices,
        actions.size,
        actions.is_bounded,
        observations.dtype,
        observations.parts,
        actions.layout,
        mask_columns,
    )


def find_mask_columns(space: Any, actions: ActionMap, space_version: int) -> slice | None:
    """Return the columns of the action mask in a flattened Dict observation, if it has one.

    Raises JobError if the mask does not fit the action space.
    """
    from gymnasium import spaces

    space, choices = as_gymnasium_space(space), actions.layout
    if not (isinstance(space, spaces.Dict) and MASK in space.spaces):
        return None
    if not isinstance(choices, Choices):
        return None
    names = list(space.spaces)
    start = sum(spaces.flatdim(space[name]) for name in names[: names.index(MASK)])
    size = spaces.flatdim(space[MASK])
    step = 2 if isinstance(space[MASK], spaces.MultiDiscrete) else 1  # each entry is one-hot
    if (space[MASK].shape or ())[1:] == (choices.mask_size,):  # use the newest of stacked frames
        start, size = start + size - step * choices.mask_size, step * choices.mask_size
    if size != step * choices.mask_size:
        if space_version == 1:  # existing runs with such masks must still open
            return None
        raise JobError(
            f"The observation's `{MASK}` is {space[MASK]}, which does not fit the action space. "
            f"Declare it as MultiBinary({choices.mask_size}), with a 1 for each allowed action."
        )
    return slice(start + step - 1, start + size, step)


def _parts_of(space: Any, space_version: int) -> tuple[Part, ...]:
    """Return the arrays of an observation, in the order in which Gymnasium flattens them."""
    from gymnasium import spaces

    parts = []
    start = 0
    for leaf in _leaves(space) if space_version > 1 else ():
        is_box, size = isinstance(leaf, spaces.Box), spaces.flatdim(leaf)
        max_byte = int(leaf.high.max()) if is_box and size and leaf.dtype == np.uint8 else None
        parts.append(Part(start, tuple(leaf.shape) if is_box else (size,), max_byte))
        start += size
    return tuple(parts)


def _leaves(space: Any) -> Iterator[Any]:
    from gymnasium import spaces

    if not isinstance(space, spaces.Dict | spaces.Tuple):
        yield space
        return
    for part in space.spaces.values() if isinstance(space, spaces.Dict) else space.spaces:
        yield from _leaves(part)
