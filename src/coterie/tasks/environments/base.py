"""What an agent perceives and may do, and the interface of several environments side by side.

Legend: V environments, K those that are addressed.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Protocol

import numpy as np
from numpy.typing import NDArray

from coterie.tasks.environments.layouts import Bounds, Choices, Part

Indices = NDArray[np.intp]


@dataclass(frozen=True)
class Spaces:
    """The shapes of observations and actions.

    Discrete actions are numbers from 0 on. Those of continuous actions that have bounds are scaled
    to −1..1.
    """

    observation_shape: tuple[int, ...]
    num_actions: int = 0  # to choose from; 0 if actions are continuous
    action_size: int = 0  # the numbers of a continuous action
    is_bounded: bool = True  # whether each of these has bounds
    observation_dtype: type[np.generic] = np.float32  # or uint8, for images and grids
    # The rest is known only of Gymnasium's spaces.
    parts: tuple[Part, ...] = field(default=(), compare=False, repr=False)
    actions: Choices | Bounds | None = field(default=None, compare=False, repr=False)
    # Where the flattened observation holds an action mask.
    mask_columns: slice | None = field(default=None, compare=False, repr=False)

    @property
    def is_discrete(self) -> bool:
        """Whether an action is one of several.

        >>> Spaces((4,), num_actions=2).is_discrete
        True
        """
        return self.num_actions > 0


class Outcome(NamedTuple):
    """What a step of some environments brought."""

    observations: NDArray[Any]  # where an episode has ended, its last one
    rewards: NDArray[np.float32]
    terminated: NDArray[np.bool_]  # nothing can follow
    truncated: NDArray[np.bool_]  # cut off, as by a time limit
    successes: Mapping[int, bool] = {}  # by position among those addressed, where it is known
    lost: tuple[int, ...] = ()  # positions of failed steps, from which nothing is to be learned


class Environments(Protocol):
    """Several equal environments; an episode that has ended begins anew by `reset` only."""

    spaces: Spaces
    num: int
    problems: Sequence[str]  # errors after which an environment was started again

    def reset(self, which: Indices) -> NDArray[Any]:
        """Begin new episodes; their first observations."""

    def step(self, which: Indices, actions: NDArray[Any]) -> Outcome:
        """Act in these environments, once in each."""

    def state(self) -> dict[str, Any] | None:
        """Plain values from which the episodes can go on; None if they cannot."""

    def restore(self, state: Mapping[str, Any]) -> None:
        """Go on from what `state` returned; CheckpointError if these episodes cannot."""

    def close(self) -> None:
        """Free what the environments hold."""


def masks_of(environments: Environments, which: Indices) -> NDArray[np.bool_] | None:
    """The actions that these environments allow now, (K, choices); None if they give no masks."""
    masks = getattr(environments, "action_masks", None)
    return masks(which) if masks else None
