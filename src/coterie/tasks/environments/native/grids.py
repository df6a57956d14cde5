"""Array-native versions of Gymnasium's grid worlds, built from their transition tables.

Legend: V environments, K selected environments, S states, A actions, O outcomes of an action.
"""

from __future__ import annotations

import functools
import json
import sys
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from coterie.config.installed import require_package
from coterie.errors import JobError
from coterie.tasks.environments.base import Indices, Outcome, Spaces
from coterie.tasks.environments.layouts import Leaf
from coterie.tasks.environments.native.base import ArrayNative

GRIDS = (
    *("Taxi-v3", "Taxi-v4", "FrozenLake-v1", "FrozenLake8x8-v1"),
    *("CliffWalking-v1", "CliffWalkingSlippery-v1"),
)


class Moves(NamedTuple):
    """The transition table of a grid world, with cumulative probabilities."""

    start_chances_S: NDArray[np.float64]
    chances_SAO: NDArray[np.float64]
    next_SAO: Indices
    rewards_SAO: NDArray[np.float32]
    ends_SAO: NDArray[np.bool_]
    max_steps: int


class Grids(ArrayNative):
    """One of Gymnasium's Taxi, FrozenLake or CliffWalking worlds, with one-hot observations.

    Args:
        num: The number of parallel copies.
        seed: The random seed.
        name: The Gymnasium ID.
        **options: Arguments for `gymnasium.make`.

    Raises:
        JobError: If the environment has no complete transition table.

    >>> lakes, which = Grids(2, seed=0, name="FrozenLake-v1", is_slippery=False), np.arange(2)
    >>> _ = lakes.reset(which)
    >>> lakes.step(which, np.array([1, 2])).observations.argmax(1).tolist()
    [4, 1]
    """

    stored = ("states_V", "num_steps_V")

    def __init__(self, num: int, seed: int, name: str, **options: Any) -> None:
        super().__init__(num, seed)
        if name not in GRIDS or options.get("fickle_passenger"):  # not in the table
            raise JobError(
                f"`Grids` needs a complete transition table, which {name} with {options} does not "
                f"have. Use one of {', '.join(GRIDS)}, or create the environment with "
                "`gymnasium:make`."
            )
        self.moves = _read_moves(name, json.dumps(options))
        num_states, num_choices, _ = self.moves.next_SAO.shape
        state = Leaf((), "int64", (range(num_states),))
        self.spaces = Spaces((num_states,), num_choices, observation_tree=state)
        self.states_V, self.num_steps_V = np.zeros((2, num), dtype=np.intp)

    def reset(self, which: Indices) -> NDArray[Any]:
        """Start new episodes, and return their first observations."""
        self.states_V[which] = self._draw_starts(len(which))
        self.num_steps_V[which] = 0
        return self._observe(which)

    def step(self, which: Indices, actions: NDArray[Any]) -> Outcome:
        """Make one move in each selected environment."""
        moves = self.moves
        states_K = self.states_V[which]
        is_reached_KO = moves.chances_SAO[states_K, actions] > self.random.random((len(which), 1))
        at = (states_K, actions, is_reached_KO.argmax(1))
        self.states_V[which] = moves.next_SAO[at]
        self.num_steps_V[which] += 1
        is_cut_K = self.num_steps_V[which] >= moves.max_steps
        return Outcome(self._observe(which), moves.rewards_SAO[at], moves.ends_SAO[at], is_cut_K)

    def follow(self, choices_S: Indices, max_steps: int) -> tuple[NDArray[Any], NDArray[Any]]:
        """Play one episode per copy with a fixed action in each state, and return the returns and
        lengths.

        This evaluates a Q-table several times faster than `step`.
        """
        moves = self.moves
        chosen = (np.arange(len(choices_S)), choices_S)
        chances_SO = moves.chances_SAO[chosen]
        next_SO = moves.next_SAO[chosen]
        num_steps = min(max_steps, moves.max_steps)
        is_random = next_SO.shape[1] > 1
        states_TV, outcomes_TV = np.zeros((2, num_steps, self.num), dtype=np.intp)
        states_V = self._draw_starts(self.num)
        for step, draws_V1 in enumerate(self.random.random((num_steps, self.num, 1))):
            if is_random:
                outcomes_TV[step] = (chances_SO.take(states_V, 0) > draws_V1).argmax(1)
            states_TV[step], states_V = states_V, next_SO[states_V, outcomes_TV[step]]
        at = (states_TV, choices_S[states_TV], outcomes_TV)
        ends_TV = moves.ends_SAO[at]
        counts_TV = ends_TV.cumsum(0) == ends_TV  # up to the first end
        return (moves.rewards_SAO[at] * counts_TV).sum(0), counts_TV.sum(0)

    def _draw_starts(self, num: int) -> Indices:
        return self.moves.start_chances_S.searchsorted(self.random.random(num), side="right")

    def _observe(self, which: Indices) -> NDArray[np.float32]:
        observations_KS = np.zeros((len(which), *self.spaces.observation_shape), dtype=np.float32)
        observations_KS[np.arange(len(which)), self.states_V[which]] = 1.0
        return observations_KS


@functools.cache
def _read_moves(name: str, options_json: str) -> Moves:
    require_package("gymnasium", f"the environment {name}")
    import gymnasium

    made: Any = gymnasium.make(name, disable_env_checker=True, **json.loads(options_json))
    world = made.unwrapped
    num_outcomes = max(len(each) for choices in world.P.values() for each in choices.values())
    table_4SAO = np.zeros((4, len(world.P), len(world.P[0]), num_outcomes))
    for state, choices in world.P.items():
        for choice, outcomes in choices.items():
            table_4SAO[:, state, choice, : len(outcomes)] = np.transpose(outcomes)
    start_chances_S = np.cumsum(world.initial_state_distrib)
    return Moves(
        start_chances_S / start_chances_S[-1],
        table_4SAO[0].cumsum(2),
        table_4SAO[1].astype(np.intp),
        table_4SAO[2].astype(np.float32),
        table_4SAO[3].astype(bool),
        made.spec.max_episode_steps or sys.maxsize,
    )
