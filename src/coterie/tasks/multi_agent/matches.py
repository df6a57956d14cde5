"""Plays whole games to test policies.

Legend: E episodes, K those that are under way, P players, W columns of a table, X numbers of an
action.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import closing
from dataclasses import dataclass, field
from typing import Any

import numpy as np
from numpy.typing import NDArray

from coterie.errors import TrainingError
from coterie.tasks.environments import Environments, games, make_environments
from coterie.tasks.environments.base import Indices
from coterie.tasks.environments.make import Game, is_array_native
from coterie.tasks.reinforcement.episodes import MAX_ENVIRONMENTS, MAX_EPISODE_STEPS, Episodes

MAX_TRIES = 20  # of an episode in which the game fails

Choose = Callable[[NDArray[Any], Indices], NDArray[Any]]  # tables and their episodes → actions


@dataclass
class Matches(Episodes):
    """The results of games, with further scores by name."""

    further: Mapping[str, float] = field(default_factory=dict)

    def scores(self) -> dict[str, float]:
        return {**super().scores(), **self.further}


def play_matches(
    choose: Choose, game: Game, num_episodes: int, seed: int, max_games: int = MAX_ENVIRONMENTS
) -> tuple[NDArray[np.float64], Indices]:
    """The return of each player in each episode, (E, P), and the lengths of these.

    An episode in which the game fails is played again; TrainingError if that never ends.

    >>> rest = lambda tables_KPW, episodes_K: np.zeros(tables_KPW.shape[:2])
    >>> returns_EP, lengths_E = play_matches(rest, Game("Spread-v0"), 2, seed=0)
    >>> returns_EP.shape, lengths_E.tolist()
    ((2, 3), [25, 25])
    """
    num = num_episodes if is_array_native(game) else min(num_episodes, max_games)
    with closing(make_environments(game, num, seed)) as environments:
        returns_EP = np.zeros((num_episodes, environments.spaces.observation_shape[0]))
        lengths_E = np.zeros(num_episodes, dtype=np.intp)
        for _ in range(MAX_TRIES * -(-num_episodes // num)):
            episodes = np.flatnonzero(lengths_E == 0)[:num]
            returns_EP[episodes], lengths_E[episodes] = _play_once(choose, environments, episodes)
            if lengths_E.all():
                return returns_EP, lengths_E
    raise TrainingError(
        f"expected test episodes to end, found that hardly any do: {environments.problems[-1]}; "
        "correct the game"
    )


def _play_once(
    choose: Choose, environments: Environments, episodes: Indices
) -> tuple[NDArray[np.float64], Indices]:
    """One episode in each game; a length of 0 where it failed."""
    which = np.arange(len(episodes))
    tables_KPW = environments.reset(which)
    returns_EP, lengths_E = np.zeros(tables_KPW.shape[:2]), np.zeros_like(which)
    counts_EP = np.ones_like(returns_EP, dtype=bool)  # until its end: Unity's players begin anew
    while len(which) and lengths_E.max() < MAX_EPISODE_STEPS:
        actions_KPX = choose(tables_KPW, episodes[which])
        outcome = environments.step(which, actions_KPX.reshape(len(which), -1))
        after_KPW = outcome.observations
        returns_EP[which] += counts_EP[which] * after_KPW[..., games.REWARD]
        counts_EP[which] &= ~after_KPW[..., [games.TERMINATED, games.TRUNCATED]].any(2)
        lengths_E[which] += 1
        lengths_E[which[list(outcome.lost)]] = 0
        goes_on_K = ~(outcome.terminated | outcome.truncated)
        which, tables_KPW = which[goes_on_K], after_KPW[goes_on_K]
    return returns_EP, lengths_E
