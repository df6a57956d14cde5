"""One environment with numbered states, step by step; an episode that has ended begins anew."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import torch

from coterie.errors import JobError
from coterie.tasks.environments import EnvironmentSource, make_environments
from coterie.tasks.environments.make import is_array_native
from coterie.tasks.environments.native import Grids
from coterie.tasks.reinforcement.ongoing import OngoingEpisodes

Step = tuple[int, int, float, int, bool]  # state, choice, reward, next state, whether all is over


class Walk:
    """In any environment with `Discrete` observations."""

    def __init__(self, source: EnvironmentSource) -> None:
        self._episodes = episodes = OngoingEpisodes(source, 1)
        self.remarks, self.state, self.restore = episodes.remarks, episodes.state, episodes.restore

    def position(self) -> int:
        """The present state; JobError if observations name none."""
        self._episodes.begin()
        seen_S = self._episodes.observations_V[0]
        state = int(seen_S.argmax())
        if seen_S[state] != 1 or np.count_nonzero(seen_S) != 1:
            raise JobError("expected Discrete observations for a table, found others; use dqn")
        return state

    def move(self, state: int, choice: int, _draw: float) -> Step | None:
        """Take a step from the present state; None if the environment has failed."""
        outcome = self._episodes.step(np.array([choice]))
        reached = (int(outcome.observations.argmax()), outcome.terminated.item())
        return None if outcome.lost else (state, choice, outcome.rewards.item(), *reached)


class GridWalk:
    """In a grid world, without arrays: for single steps they cost ten times as much."""

    def __init__(self, grids: Grids) -> None:
        self._moves = moves = grids.moves
        self._chances = moves.chances_SAO.tolist()
        self._position, self._num_steps = -1, 0  # −1 between episodes

    def position(self) -> int:
        """The present state."""
        if self._position < 0:
            self._position = bisect_right(self._moves.start_chances_S, torch.rand(()).item())
            self._num_steps = 0
        return self._position

    def move(self, state: int, choice: int, draw: float) -> Step:
        """Take a step from the present state; a uniform draw decides among its outcomes."""
        moves, at = self._moves, (state, choice, bisect_right(self._chances[state][choice], draw))
        reached, is_over = moves.next_SAO.item(at), moves.ends_SAO.item(at)
        self._num_steps += 1
        self._position = -1 if is_over or self._num_steps >= moves.max_steps else reached
        return state, choice, moves.rewards_SAO.item(at), reached, is_over

    def remarks(self) -> Sequence[str]:
        """None: it cannot fail."""
        return ()

    def state(self) -> dict[str, Any]:
        """The episode under way."""
        return {"position": self._position, "num_steps": self._num_steps}

    def restore(self, state: Mapping[str, Any]) -> None:
        """Go on from what `state` returned; with a new episode, if it is empty."""
        self._position, self._num_steps = state.get("position", -1), state.get("num_steps", 0)


class GivenWalk:
    """In the caller's own instance of a Gymnasium environment, whose errors reach the caller."""

    def __init__(self, environment: Any, seed: int) -> None:
        self._environment = environment
        self._position, _ = environment.reset(seed=seed)

    def position(self) -> int:
        """The present state."""
        return int(self._position)

    def move(self, state: int, choice: int, _draw: float) -> Step:
        """Take a step from the present state."""
        reached, reward, terminated, truncated, _ = self._environment.step(choice)
        self._position = self._environment.reset()[0] if terminated or truncated else reached
        return state, choice, float(reward), int(reached), bool(terminated)


def as_grids(source: EnvironmentSource, num: int, seed: int) -> Grids | None:
    """The environments, if they are array-native grids."""
    made = make_environments(source, num, seed) if is_array_native(source) else None
    return made if isinstance(made, Grids) else None
