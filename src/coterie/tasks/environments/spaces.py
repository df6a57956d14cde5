"""Converts between the values of Gymnasium spaces and a policy's arrays.

It also adapts the API of `gym` before 0.26, which the Unity ML-Agents wrappers still use.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from coterie.config.reinforcement_specs import SPACE_VERSION
from coterie.errors import JobError
from coterie.machine.dependencies.signatures import signature_of
from coterie.tasks.environments.base import Spaces
from coterie.tasks.environments.layouts import (
    Bounds,
    Choices,
    Factors,
    Leaf,
    Part,
    Tree,
    leaves_of,
    nest,
)

MAX_COMBINATIONS = 4096  # the network needs an output for each combination of actions
MAX_UNFACTORED = 64  # combinations, up to which one distribution over all of them is used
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
        signature_of(getattr(environment, "unwrapped", environment).reset).bind(seed=0)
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
    tree: Tree = None
    ignored_keys: tuple[str, ...] = ()

    @classmethod
    def of(cls, space: Any, space_version: int = SPACE_VERSION) -> ObservationMap:
        """Create the map for a space. Discrete values become one-hot vectors.

        >>> from gymnasium.spaces import Discrete
        >>> ObservationMap.of(Discrete(3))(2).tolist()
        [0.0, 0.0, 1.0]
        """
        from gymnasium import spaces

        space, ignored_keys = _without_custom_entries(as_gymnasium_space(space))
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
        convert = functools.partial(spaces.flatten, space)
        return cls(tuple(flat.shape), np.float32, convert, parts, _tree_of(space), ignored_keys)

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
    layout: Choices | Bounds | Factors
    tree: Tree = None

    @classmethod
    def of(
        cls, space: Any, space_version: int = SPACE_VERSION, can_factor: bool = False
    ) -> ActionMap:
        """Create the map for a space. `can_factor` says whether the algorithm takes `Factors`.

        >>> from gymnasium.spaces import Box, Discrete
        >>> float(ActionMap.of(Box(-2, 2, (1,)))(np.array([0.5]))[0])
        1.0
        >>> int(ActionMap.of(Discrete(3, start=1))(np.array(0)))
        1
        """
        from gymnasium import spaces

        space = as_gymnasium_space(space)
        if isinstance(space, spaces.Discrete):
            start = int(space.start)
            choices = Choices(start + np.arange(space.n), (int(space.n),))
            return cls(int(space.n), 0, True, lambda choice: start + int(choice), choices)
        tree = _tree_of(space, is_action=True)
        leaves = leaves_of(tree).values()
        if not leaves or not all(leaf.ranges or leaf.dtype.startswith("float") for leaf in leaves):
            raise JobError(
                f"The action space {space} is not supported. Wrap the environment so that it takes "
                "Discrete, MultiDiscrete or floating-point Box actions, or a Tuple or Dict of them."
            )
        ranges = [each for leaf in leaves for each in leaf.ranges]
        bounds = None
        if boxes := [each for each in _leaves(space) if isinstance(each, spaces.Box)]:
            box: Any = (
                space if isinstance(tree, Leaf) else spaces.flatten_space(spaces.Tuple(boxes))
            )
            bounds = Bounds.of(box.low, box.high, space_version)
        factors = Factors(tuple(each.start for each in ranges), tuple(map(len, ranges)), bounds)
        limit = MAX_UNFACTORED if can_factor and space_version > 3 else MAX_COMBINATIONS
        layout: Choices | Bounds | Factors
        if bounds and not ranges:
            layout, num = bounds, 0
        elif not bounds and (num := math.prod(factors.sizes)) <= limit:
            table = np.indices(factors.sizes).reshape(-1, num).T + factors.starts
            if isinstance(tree, Leaf):
                table = table.reshape(num, *tree.shape).astype(tree.dtype)
            layout = Choices(table, factors.sizes)
        elif can_factor:
            layout, num = factors, sum(factors.sizes)
        else:
            found = "discrete and continuous parts" if bounds else f"{num:,} combinations"
            raise JobError(
                f"The action space {space} has {found}, which only `ppo` supports. Use it, or wrap "
                f"the environment so that it takes at most {MAX_COMBINATIONS:,} discrete actions, "
                "or only continuous ones."
            )
        size, is_bounded = (len(bounds.low_X), bounds.is_bounded) if bounds else (0, True)
        if isinstance(tree, Leaf) and layout is not factors:
            return cls(num, size, is_bounded, layout.action, layout)

        def convert(chosen: NDArray[Any]) -> Any:
            return nest(tree, layout.action(chosen), lambda leaf, x: x.astype(leaf.dtype)[()])

        return cls(num, size, is_bounded, convert, layout, tree)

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
        observation_tree=observations.tree,
        action_tree=actions.tree,
        ignored_keys=observations.ignored_keys,
    )


def find_mask_columns(space: Any, actions: ActionMap, space_version: int) -> slice | None:
    """Return the columns of the action mask in a flattened Dict observation, if it has one.

    Raises JobError if the mask does not fit the action space.
    """
    from gymnasium import spaces

    space, _ = _without_custom_entries(as_gymnasium_space(space))
    if not (isinstance(space, spaces.Dict) and MASK in space.spaces):
        return None
    if isinstance(actions.layout, Bounds):
        return None
    mask_size = sum(actions.layout.sizes)
    names = list(space.spaces)
    start = sum(spaces.flatdim(space[name]) for name in names[: names.index(MASK)])
    size = spaces.flatdim(space[MASK])
    step = 2 if isinstance(space[MASK], spaces.MultiDiscrete) else 1  # each entry is one-hot
    if (space[MASK].shape or ())[1:] == (mask_size,):  # use the newest of stacked frames
        start, size = start + size - step * mask_size, step * mask_size
    if size != step * mask_size:
        if space_version == 1:  # existing runs with such masks must still open
            return None
        raise JobError(
            f"The observation's `{MASK}` is {space[MASK]}, which does not fit the action space. "
            f"Declare it as MultiBinary({mask_size}), with a 1 for each allowed action."
        )
    return slice(start + step - 1, start + size, step)


def _without_custom_entries(space: Any) -> tuple[Any, tuple[str, ...]]:
    """Remove the entries of a Dict that have no numeric form, and return their keys too."""
    from gymnasium import spaces

    if not isinstance(space, spaces.Dict):
        return space, ()
    kept = dict(space.spaces)
    for key, part in space.spaces.items():
        try:
            spaces.flatten_space(part)
        except NotImplementedError:
            if len(kept) > 1 and not isinstance(part, spaces.Dict | spaces.Tuple):
                del kept[key]
    return spaces.Dict([*kept.items()]), tuple(key for key in space.spaces if key not in kept)


def _tree_of(space: Any, is_action: bool = False) -> Tree:
    """Describe the arrays of a space, or return None if it holds anything else."""
    from gymnasium import spaces

    if isinstance(space, spaces.Dict | spaces.Tuple):
        parts = space.spaces.items() if isinstance(space, spaces.Dict) else enumerate(space.spaces)
        trees = {key: _tree_of(part, is_action) for key, part in parts}
        if None in trees.values():
            return None
        return trees if isinstance(space, spaces.Dict) else tuple(trees.values())
    if is_action and isinstance(space, spaces.MultiBinary):
        space = spaces.MultiDiscrete(np.full(space.shape, 2), dtype=np.int8)
    if isinstance(space, spaces.Discrete | spaces.MultiDiscrete):
        starts = np.ravel(space.start).astype(np.int64)
        stops = (
            starts
            + np.ravel(space.n if isinstance(space, spaces.Discrete) else space.nvec).tolist()
        )
        return Leaf(space.shape or (), str(space.dtype), tuple(map(range, starts, stops)))
    is_array = isinstance(space, spaces.Box | spaces.MultiBinary)
    return Leaf(space.shape, str(space.dtype)) if is_array else None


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
