"""Observation and action spaces, and the interface of parallel environments.

Legend: V environments, K selected environments.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Protocol

import numpy as np
from numpy.typing import NDArray

from coterie.tasks.environments.layouts import Bounds, Choices, Factors, Part, Tree

Indices = NDArray[np.intp]


@dataclass(frozen=True)
class Spaces:
    """The shapes of observations and actions.

    Discrete actions are numbered from 0. Bounded continuous actions are scaled to [-1, 1].
    """

    observation_shape: tuple[int, ...]
    num_actions: int = 0  # 0 if the actions are continuous, and the sum of `factors` if any
    action_size: int = 0  # dimensions of a continuous action
    is_bounded: bool = True  # whether every dimension is bounded
    observation_dtype: type[np.generic] = np.float32  # or uint8, for images and grids
    # The remaining fields are set only for Gymnasium spaces.
    parts: tuple[Part, ...] = field(default=(), compare=False, repr=False)
    actions: Choices | Bounds | Factors | None = field(default=None, compare=False, repr=False)
    # Where the flattened observation holds an action mask.
    mask_columns: slice | None = field(default=None, compare=False, repr=False)
    # The names of the wrappers that were removed, and whose work the policy has to do.
    normalisers: frozenset[str] = field(default=frozenset(), compare=False, repr=False)
    # The structure of observations that are flattened, and of actions that are nested or factored.
    observation_tree: Tree = field(default=None, compare=False, repr=False)
    action_tree: Tree = field(default=None, compare=False, repr=False)
    ignored_keys: tuple[str, ...] = field(default=(), compare=False, repr=False)

    @property
    def factors(self) -> tuple[int, ...]:
        """The number of choices in each action dimension that has its own distribution."""
        return self.actions.sizes if isinstance(self.actions, Factors) else ()

    @property
    def is_discrete(self) -> bool:
        """Whether the actions are discrete.

        >>> Spaces((4,), num_actions=2).is_discrete
        True
        """
        return self.num_actions > 0


class Outcome(NamedTuple):
    """The result of one step in the selected environments."""

    observations: NDArray[Any]  # the final observation where an episode ended
    rewards: NDArray[np.float32]
    terminated: NDArray[np.bool_]
    truncated: NDArray[np.bool_]
    successes: Mapping[int, bool] = {}  # by position in the selection, if reported
    lost: tuple[int, ...] = ()  # positions of failed steps, which must not be trained on


class Environments(Protocol):
    """Parallel copies of an environment. Finished episodes restart only through `reset`."""

    spaces: Spaces
    num: int
    problems: Sequence[str]  # warnings about restarted environments

    def reset(self, which: Indices) -> NDArray[Any]:
        """Start new episodes in the selected environments, and return their first observations."""

    def step(self, which: Indices, actions: NDArray[Any]) -> Outcome:
        """Take one step in each selected environment."""

    def state(self) -> dict[str, Any] | None:
        """Return the running episodes as plain values, or None if they cannot be saved."""

    def restore(self, state: Mapping[str, Any]) -> None:
        """Resume the episodes of a saved state, or raise CheckpointError if that is impossible."""

    def close(self) -> None:
        """Release the resources of the environments."""


def masks_of(environments: Environments, which: Indices) -> NDArray[np.bool_] | None:
    """Return the current action masks of the selected environments, or None if there are none."""
    masks = getattr(environments, "action_masks", None)
    return masks(which) if masks else None
