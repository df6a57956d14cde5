"""The episodes that a learner is playing, from one collection to the next.

Legend: V environments, K those that act, A choices.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from coterie.errors import CheckpointError
from coterie.tasks.environments import (
    Environments,
    EnvironmentSource,
    Outcome,
    Spaces,
    make_environments,
)
from coterie.tasks.environments.base import masks_of

MASK_IGNORED = (
    "The algorithm took actions that the environment's action_mask forbids. Give the function "
    "that you pass to actor.play a parameter `action_mask`, and choose only allowed actions."
)


class OngoingEpisodes:
    """Environments side by side, made at first use; an episode that has ended begins anew.

    >>> episodes = OngoingEpisodes("CartPole-v1", num=2)
    >>> episodes.begin()
    >>> episodes.observations_V.shape
    (2, 4)
    """

    def __init__(self, source: EnvironmentSource, num: int) -> None:
        self.num = num
        self.observations_V: NDArray[Any] = np.empty(0)
        self.is_first_V = np.ones(num, dtype=bool)  # whether these begin their episodes
        # What the observations of the last outcome allow, also where an episode has ended.
        self.next_masks_KA: NDArray[np.bool_] | None = None
        self._source = source
        self._environments: Environments | None = None
        self._stored: Mapping[str, Any] = {}
        self._problems: list[str] = []

    def begin(self) -> None:
        """Make the environments, if there are none; they go on from what was restored."""
        if self._environments is not None or self._resume():
            return
        seed = int(torch.randint(2**31, ()))  # of the learner's own random numbers
        self._environments = make_environments(self._source, self.num, seed)
        self.observations_V = self._environments.reset(np.arange(self.num))
        self.is_first_V[:] = True

    def _resume(self) -> bool:
        """Whether the stored episodes go on; a resumed job may play another number of them."""
        stored = self._stored
        if stored.get("episodes") is None or len(stored["observations"]) != self.num:
            return False
        environments = make_environments(self._source, self.num, seed=0)
        try:
            environments.restore(stored["episodes"])
        except CheckpointError as error:
            environments.close()
            self._problems.append(f"episodes begin anew: {error}")
            return False
        self._environments = environments
        self.observations_V = stored["observations"].numpy().copy()
        self.is_first_V[:] = stored.get("is_first", False)
        return True

    @property
    def spaces(self) -> Spaces:
        """The observation and action spaces, which are available after `begin`."""
        assert self._environments is not None
        return self._environments.spaces

    def masks(self, num: int) -> NDArray[np.bool_] | None:
        """The actions that the first environments allow now; None if they give no masks."""
        assert self._environments is not None
        return masks_of(self._environments, np.arange(num))

    def step(self, actions_K: NDArray[Any]) -> Outcome:
        """Act in the first environments, one action in each."""
        assert self._environments is not None
        which = np.arange(len(actions_K))
        masks_KA = masks_of(self._environments, which)
        is_allowed = masks_KA is None or masks_KA[which, actions_K.ravel().astype(np.intp)].all()
        if not is_allowed and MASK_IGNORED not in self._problems:
            self._problems.append(MASK_IGNORED)
        outcome = self._environments.step(which, actions_K)
        self.next_masks_KA = masks_of(self._environments, which)
        self.observations_V[which] = outcome.observations
        self.is_first_V[which] = has_ended_K = outcome.terminated | outcome.truncated
        if has_ended_K.any():
            ended = np.flatnonzero(has_ended_K)
            self.observations_V[ended] = self._environments.reset(ended)
        return outcome

    def remarks(self) -> Sequence[str]:
        """Why environments were started again, and whether their masks were ignored."""
        found = self._environments.problems if self._environments is not None else ()
        return [*self._problems, *found]

    def state(self) -> dict[str, Any]:
        """The episodes under way, where the environments can be stored."""
        if self._environments is None:
            return dict(self._stored)
        observations = torch.from_numpy(self.observations_V.copy())
        return {
            "episodes": self._environments.state(),
            "observations": observations,
            "is_first": self.is_first_V.tolist(),
        }

    def restore(self, state: Mapping[str, Any]) -> None:
        """Go on from what `state` returned; with new episodes, if it is empty."""
        if self._environments is not None:
            self._problems = list(self.remarks())
            self._environments.close()
        self._environments, self._stored = None, state
