"""How an episode began and what was done in it: enough to play it again after a resume.

An environment itself could be stored only by pickle, and many not even so.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

MAX_ACTIONS = 20_000  # of an episode that is played again


class EpisodeLog:
    """The seed of an episode, or the state of the environment's generator, and its actions.

    >>> log = EpisodeLog(seed=7)
    >>> log.add(np.array(1))
    >>> log.state()
    {'seed': 7, 'random': None, 'actions': [1]}
    """

    def __init__(
        self,
        seed: int | None = None,
        random: Mapping[str, Any] | None = None,
        actions: Iterable[Any] = (),
    ) -> None:
        self.seed, self._random, self.actions = seed, random, list(actions)
        self.is_complete = seed is not None or random is not None

    @classmethod
    def before_reset(cls, environment: Any, seed: int | None) -> EpisodeLog:
        """For the episode that begins next; complete only with Gymnasium's `np_random`."""
        bits = getattr(getattr(environment, "np_random", None), "bit_generator", None)
        if isinstance(bits, np.random.PCG64):
            return cls(seed, bits.state if seed is None else None)
        log = cls(seed)
        log.is_complete = False
        return log

    def add(self, action: NDArray[Any]) -> None:
        """Note an action."""
        self.is_complete &= len(self.actions) < MAX_ACTIONS
        if self.is_complete:
            self.actions.append(action.tolist())

    def rewind(self, environment: Any) -> None:
        """Let a new environment draw the random numbers of this episode."""
        if self._random is not None:
            environment.np_random.bit_generator.state = self._random

    def state(self) -> dict[str, Any]:
        """Plain values, as the constructor takes them."""
        return {"seed": self.seed, "random": self._random, "actions": list(self.actions)}
