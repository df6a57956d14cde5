"""Turns observations and actions of Gymnasium's spaces into arrays, and back."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from coterie.errors import JobError
from coterie.tasks.environments.old_gym import as_gymnasium_space

MAX_COMBINATIONS = 4096  # of several choices: a network has an output for each


@dataclass(frozen=True)
class ObservationMap:
    """Makes an array of each observation: images keep their shape, all else becomes float32."""

    shape: tuple[int, ...]
    dtype: type[np.generic]
    convert: Callable[[Any], Any]

    @classmethod
    def of(cls, space: Any) -> ObservationMap:
        """For a space; numbers of a choice become vectors with a single 1.

        >>> from gymnasium.spaces import Discrete
        >>> ObservationMap.of(Discrete(3))(2).tolist()
        [0.0, 0.0, 1.0]
        """
        from gymnasium import spaces

        space = as_gymnasium_space(space)
        if isinstance(space, spaces.Box):
            is_image = space.dtype == np.uint8 and len(space.shape) >= 3
            return cls(tuple(space.shape), np.uint8 if is_image else np.float32, lambda x: x)
        try:
            flat = spaces.flatten_space(space)
        except NotImplementedError:
            flat = None
        if not isinstance(flat, spaces.Box):
            raise JobError(
                f"expected observations of a fixed size, found {space}; wrap the environment so "
                "that it returns arrays"
            )
        return cls(tuple(flat.shape), np.float32, lambda x: spaces.flatten(space, x))

    def __call__(self, observation: Any) -> NDArray[Any]:
        """The array of an observation."""
        # Copied: some environments write each observation into the same array.
        return np.array(self.convert(observation), dtype=self.dtype).reshape(self.shape)


@dataclass(frozen=True)
class ActionMap:
    """Makes an action of the environment from a choice 0, 1, ... or from numbers in −1..1."""

    num_choices: int
    size: int
    is_bounded: bool
    convert: Callable[[NDArray[Any]], Any]

    @classmethod
    def of(cls, space: Any) -> ActionMap:
        """For a space of choices, or of arrays of numbers.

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
            return cls(int(space.n), 0, True, lambda choice: start + int(choice))
        if not isinstance(space, spaces.Box) or not np.issubdtype(space.dtype, np.floating):
            raise JobError(
                f"expected actions that are choices (Discrete, MultiDiscrete) or numbers (Box), "
                f"found {space}; wrap the environment so that it takes one of these"
            )
        low, high, shape, dtype = space.low.ravel(), space.high.ravel(), space.shape, space.dtype
        is_bounded = bool(np.isfinite(low).all() and np.isfinite(high).all())

        def scale(numbers: NDArray[Any]) -> Any:
            if is_bounded:
                numbers = low + (numbers + 1.0) / 2 * (high - low)
            return np.minimum(np.maximum(numbers, low), high).astype(dtype).reshape(shape)

        return cls(0, int(low.size), is_bounded, scale)

    @classmethod
    def _of_combinations(cls, space: Any) -> ActionMap:
        """Several choices at once are one choice among their combinations."""
        sizes = space.nvec.ravel().tolist()
        if (num := math.prod(sizes)) > MAX_COMBINATIONS:
            raise JobError(
                f"expected at most {MAX_COMBINATIONS:,} combinations of choices, found {num:,} in "
                f"{space}; wrap the environment so that it takes fewer, or numbers"
            )
        table = np.indices(sizes, space.dtype).reshape(len(sizes), num).T.reshape(num, *space.shape)
        return cls(num, 0, True, lambda choice: space.start + table[int(choice)])

    def __call__(self, action: NDArray[Any]) -> Any:
        """The action as the environment takes it."""
        return self.convert(action)
