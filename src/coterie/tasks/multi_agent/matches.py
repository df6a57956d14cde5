"""Plays complete games to evaluate multi-agent policies.

Legend: E episodes, K running episodes, P players, W columns of a table, X action dimensions.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import closing
from dataclasses import dataclass, field, replace
from statistics import fmean
from typing import Any, Self

import numpy as np
from numpy.typing import NDArray

from coterie.errors import TrainingError
from coterie.tasks.environments import Environments, games, make_environments
from coterie.tasks.environments.base import Indices
from coterie.tasks.environments.make import Game, is_array_native
from coterie.tasks.reinforcement.episodes import (
    MAX_ENVIRONMENTS,
    MAX_EPISODE_STEPS,
    Episodes,
    Stepping,
    to_end,
)

MAX_TRIES = 20  # attempts at an episode in which the game fails

Choose = Callable[[NDArray[Any], Indices], NDArray[Any]]  # tables and their episodes → actions


@dataclass
class Matches(Episodes):
    """The results of evaluation games, with additional metrics in `further`."""

    further: Mapping[str, float] = field(default_factory=dict)

    def joined(self, other: Self) -> Self:
        weights = len(self.returns), len(other.returns)
        means = {k: fmean((v, other.further[k]), weights) for k, v in self.further.items()}
        return replace(super().joined(other), further=means)

    def scores(self) -> dict[str, float]:
        return {**super().scores(), **self.further}


def play_matches(
    choose: Choose, game: Game, num_episodes: int, seed: int, max_games: int = MAX_ENVIRONMENTS
) -> tuple[NDArray[np.float64], Indices]:
    """Play complete games. An episode in which the game fails is played again.

    Args:
        choose: A function from the tables of the running games and their episode indices to the
            actions of all players.
        game: The game to play.
        num_episodes: The number of episodes.
        seed: The seed of the games.
        max_games: The maximum number of parallel games, unless the game is array-native.

    Returns:
        Each player's return in each episode, with shape (E, P), and the episode lengths.

    Raises:
        TrainingError: If the game keeps failing.

    >>> rest = lambda tables_KPW, episodes_K: np.zeros(tables_KPW.shape[:2])
    >>> returns_EP, lengths_E = play_matches(rest, Game("Spread-v0"), 2, seed=0)
    >>> returns_EP.shape, lengths_E.tolist()
    ((2, 3), [25, 25])
    """
    return to_end(step_matches(choose, game, num_episodes, seed, max_games))


def step_matches(
    choose: Choose, game: Game, num_episodes: int, seed: int, max_games: int
) -> Stepping[tuple[NDArray[np.float64], Indices]]:
    """Play the games of `play_matches` step by step."""
    num = num_episodes if is_array_native(game) else min(num_episodes, max_games)
    with closing(make_environments(game, num, seed)) as environments:
        returns_EP = np.zeros((num_episodes, environments.spaces.observation_shape[0]))
        lengths_E = np.zeros(num_episodes, dtype=np.intp)
        for _ in range(MAX_TRIES * -(-num_episodes // num)):
            episodes = np.flatnonzero(lengths_E == 0)[:num]
            returns_EP[episodes], lengths_E[episodes] = yield from _play_once(
                choose, environments, episodes
            )
            if lengths_E.all():
                return returns_EP, lengths_E
    raise TrainingError(
        "Almost all evaluation episodes failed, so the game needs to be fixed. "
        f"{environments.problems[-1]}"
    )


def _play_once(
    choose: Choose, environments: Environments, episodes: Indices
) -> Stepping[tuple[NDArray[np.float64], Indices]]:
    """Play one episode in each game. A failed episode has the length 0."""
    which = np.arange(len(episodes))
    tables_KPW = environments.reset(which)
    returns_EP = np.zeros(tables_KPW.shape[:2])
    lengths_E = np.zeros_like(which)
    counts_EP = np.ones_like(returns_EP, dtype=bool)  # Unity's players respawn
    while len(which) and lengths_E.max() < MAX_EPISODE_STEPS:
        actions_KPX = choose(tables_KPW, episodes[which])
        outcome = environments.step(which, actions_KPX.reshape(len(which), -1))
        yield len(which)
        after_KPW = outcome.observations
        returns_EP[which] += counts_EP[which] * after_KPW[..., games.REWARD]
        counts_EP[which] &= ~after_KPW[..., [games.TERMINATED, games.TRUNCATED]].any(2)
        lengths_E[which] += 1
        lengths_E[which[list(outcome.lost)]] = 0
        goes_on_K = ~(outcome.terminated | outcome.truncated)
        which = which[goes_on_K]
        tables_KPW = after_KPW[goes_on_K]
    return returns_EP, lengths_E
