"""Represents a multi-agent game as a single-agent environment.

The observation is a table with one row per player. A row holds the four columns named below, the
player's observation, a 1 for each forbidden action, and zero padding. The action concatenates the
actions of all players, each padded to the widest, and a discrete action takes one number. Games can
therefore be restarted, saved and recorded like any other environment.

Legend: K selected games, P players, D observation size, W columns of the table, A discrete actions,
X action dimensions.
"""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from coterie.tasks.environments.base import Outcome, Spaces

Players = Mapping[str, Spaces]  # by name

ACTING = 0  # whether it is the player's turn
REWARD = 1  # the player's reward in the last step, even if it did not act
TERMINATED = 2  # whether the player's episode terminated in that step
TRUNCATED = 3  # whether it was truncated in that step
FIRST_SEEN = 4
"""The first column of a player's observation in the table that a game returns."""


def seen_columns(spaces: Spaces) -> slice:
    """Return the columns that hold a player's observation."""
    return slice(FIRST_SEEN, FIRST_SEEN + math.prod(spaces.observation_shape))


def forbidden_columns(spaces: Spaces) -> slice:
    """Return the columns that mark a player's forbidden actions."""
    first = seen_columns(spaces).stop
    return slice(first, first + spaces.num_actions)


def count_masked(players: Players, tables_KPW: NDArray[Any]) -> int:
    """Count the games in which a player has a forbidden action."""
    parts = [tables_KPW[:, n, forbidden_columns(each)] for n, each in enumerate(players.values())]
    return int(np.concatenate(parts, axis=1).any(1).sum())


def joint_spaces(players: Players) -> Spaces:
    """Return the spaces of the table and of the joint action.

    >>> joint = joint_spaces({"a": Spaces((3,), num_actions=2), "b": Spaces((1,), action_size=4)})
    >>> joint.observation_shape, joint.action_size
    ((2, 9), 8)
    """
    width = max(forbidden_columns(spaces).stop for spaces in players.values())
    size = max(spaces.action_size or 1 for spaces in players.values())
    return Spaces((len(players), width), action_size=len(players) * size, is_bounded=False)


def table_of(observations_KPD: NDArray[Any], joint: Spaces) -> NDArray[np.float32]:
    """Build the tables of games in which every player acts and all actions are allowed."""
    table_KPW = np.zeros((len(observations_KPD), *joint.observation_shape), dtype=np.float32)
    table_KPW[..., ACTING] = 1.0
    table_KPW[..., FIRST_SEEN : FIRST_SEEN + observations_KPD.shape[2]] = observations_KPD
    return table_KPW


def timed_outcome(
    table_KPW: NDArray[np.float32], rewards_KP: NDArray[Any], is_over_K: NDArray[np.bool_]
) -> Outcome:
    """Build the outcome of a step in games that end only by a time limit."""
    table_KPW[..., REWARD], table_KPW[..., TRUNCATED] = rewards_KP, is_over_K[:, None]
    return Outcome(table_KPW, table_KPW[..., REWARD].mean(1), np.zeros_like(is_over_K), is_over_K)


def kind_of(player: str) -> str:
    """Return a player's name without its trailing number.

    >>> kind_of("predator_2"), kind_of("Striker?team=1?agent_id=7"), kind_of("3")
    ('predator', 'Striker?team=1', 'player')
    """
    return re.sub(r"(\?agent_id=)?[-_ \d]*$", "", player) or "player"


def random_actions(
    players: Players, tables_KPW: NDArray[Any], random: np.random.Generator
) -> NDArray[Any]:
    """Sample an allowed action for each player, with shape (K, P, X)."""
    size = joint_spaces(players).action_size // len(players)
    actions_KPX = random.uniform(-1, 1, (*tables_KPW.shape[:2], size))
    for row, spaces in enumerate(players.values()):
        if spaces.is_discrete:
            forbidden_KA = tables_KPW[:, row, forbidden_columns(spaces)]
            actions_KPX[:, row, 0] = (random.random(forbidden_KA.shape) - forbidden_KA).argmax(1)
    return actions_KPX
