"""One environment with numbered states, step by step; an episode that has ended begins anew."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from coterie.errors import JobError
from coterie.tasks.environments import EnvironmentSource, Spaces, make_environments
from coterie.tasks.environments.layouts import Choices
from coterie.tasks.environments.make import is_array_native
from coterie.tasks.environments.native import Grids
from coterie.tasks.environments.spaces import MASK
from coterie.tasks.reinforcement.ongoing import OngoingEpisodes

Step = tuple[int, int, float, int, bool]  # state, choice, reward, next state, whether all is over

Allowed = dict[int, list[int]]  # by state, the choices that its last action mask has allowed


def state_columns(spaces: Spaces) -> slice:
    """Where the one-hot state is in an observation, which may also hold an action mask."""
    size, mask = spaces.observation_shape[0], spaces.mask_columns
    if mask is None:
        return slice(0, size)
    return slice(mask.stop, size) if mask.stop < size else slice(0, mask.start - mask.step + 1)


class Walk:
    """In any environment with `Discrete` observations."""

    def __init__(self, source: EnvironmentSource) -> None:
        self._episodes = episodes = OngoingEpisodes(source, 1)
        self.remarks, self.state, self.restore = episodes.remarks, episodes.state, episodes.restore
        self.allowed: Allowed = {}

    def position(self) -> int:
        """The present state; JobError if observations name none."""
        self._episodes.begin()
        seen_S = self._episodes.observations_V[0, state_columns(self._episodes.spaces)]
        state = int(seen_S.argmax())
        if seen_S[state] != 1 or np.count_nonzero(seen_S) != 1:
            raise JobError("expected Discrete observations for a table, found others; use dqn")
        self._note_mask(state, self._episodes.masks(1))
        return state

    def move(self, state: int, choice: int, _draw: float) -> Step | None:
        """Take a step from the present state; None if the environment has failed."""
        outcome = self._episodes.step(np.array([choice]))
        if outcome.lost:
            return None
        reached = int(outcome.observations[0, state_columns(self._episodes.spaces)].argmax())
        self._note_mask(reached, self._episodes.next_masks_KA)
        return state, choice, outcome.rewards.item(), reached, outcome.terminated.item()

    def _note_mask(self, state: int, masks: NDArray[np.bool_] | None) -> None:
        if masks is not None:
            self.allowed[state] = np.flatnonzero(masks[0]).tolist()


class GridWalk:
    """In a grid world, without arrays: for single steps they cost ten times as much."""

    def __init__(self, grids: Grids) -> None:
        self._moves = moves = grids.moves
        self._chances = moves.chances_SAO.tolist()
        self._position, self._num_steps = -1, 0  # −1 between episodes
        self.allowed: Allowed = {}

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
        self.allowed: Allowed = {}
        self._first_state = int(getattr(environment.observation_space, "start", 0))
        actions = environment.action_space
        self._choices = Choices(getattr(actions, "start", 0) + np.arange(actions.n), (actions.n,))
        self._position = self._observe(*environment.reset(seed=seed))

    def _observe(self, observation: Any, info: Mapping[str, Any]) -> int:
        state = int(observation) - self._first_state
        if info and (mask := info.get(MASK)) is not None:
            self.allowed[state] = np.flatnonzero(self._choices.allowed(mask)).tolist()
        return state

    def position(self) -> int:
        """The present state."""
        return self._position

    def move(self, state: int, choice: int, _draw: float) -> Step:
        """Take a step from the present state."""
        action = self._choices.actions_A.item(choice)
        observation, reward, terminated, truncated, info = self._environment.step(action)
        self._position = reached = self._observe(observation, info)
        if terminated or truncated:
            self._position = self._observe(*self._environment.reset())
        return state, choice, float(reward), reached, bool(terminated)


def as_grids(source: EnvironmentSource, num: int, seed: int) -> Grids | None:
    """The environments, if they are array-native grids."""
    made = make_environments(source, num, seed) if is_array_native(source) else None
    return made if isinstance(made, Grids) else None
