"""Markov games, in which several players act, in the form of environments for one.

The observation of a game is a table with a row for each player: the four columns named below, what
the player sees, a 1 for each choice that is forbidden, then zeros. Its action is those of all
players in a row, each as wide as the widest; a choice is one number. So games are restarted, stored
and recorded as other environments are.

Legend: K games that are addressed, P players, D numbers that a player sees, W columns of the table,
A choices, X numbers of an action.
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
REWARD = 1  # of the last step, whoever acted in it
TERMINATED = 2  # whether the player's episode ended in that step, and nothing can follow
TRUNCATED = 3  # or it was cut off there
FIRST_SEEN = 4


def seen_columns(spaces: Spaces) -> slice:
    """Where a player's observation is in its row."""
    return slice(FIRST_SEEN, FIRST_SEEN + math.prod(spaces.observation_shape))


def forbidden_columns(spaces: Spaces) -> slice:
    """Where the choices are marked that it may not take."""
    first = seen_columns(spaces).stop
    return slice(first, first + spaces.num_actions)


def joint_spaces(players: Players) -> Spaces:
    """The shapes of the table and of the action of all.

    >>> joint = joint_spaces({"a": Spaces((3,), num_actions=2), "b": Spaces((1,), action_size=4)})
    >>> joint.observation_shape, joint.action_size
    ((2, 9), 8)
    """
    width = max(forbidden_columns(spaces).stop for spaces in players.values())
    size = max(spaces.action_size or 1 for spaces in players.values())
    return Spaces((len(players), width), action_size=len(players) * size, is_bounded=False)


def table_of(observations_KPD: NDArray[Any], joint: Spaces) -> NDArray[np.float32]:
    """The tables of games in which all players act, and may choose anything."""
    table_KPW = np.zeros((len(observations_KPD), *joint.observation_shape), dtype=np.float32)
    table_KPW[..., ACTING] = 1.0
    table_KPW[..., FIRST_SEEN : FIRST_SEEN + observations_KPD.shape[2]] = observations_KPD
    return table_KPW


def timed_outcome(
    table_KPW: NDArray[np.float32], rewards_KP: NDArray[Any], is_over_K: NDArray[np.bool_]
) -> Outcome:
    """The outcome of a step of games that end by a time limit only."""
    table_KPW[..., REWARD], table_KPW[..., TRUNCATED] = rewards_KP, is_over_K[:, None]
    return Outcome(table_KPW, table_KPW[..., REWARD].mean(1), np.zeros_like(is_over_K), is_over_K)


def kind_of(player: str) -> str:
    """A player's name without its number.

    >>> kind_of("predator_2"), kind_of("Striker?team=1?agent_id=7"), kind_of("3")
    ('predator', 'Striker?team=1', 'player')
    """
    return re.sub(r"(\?agent_id=)?[-_ \d]*$", "", player) or "player"


def random_actions(
    players: Players, tables_KPW: NDArray[Any], random: np.random.Generator
) -> NDArray[Any]:
    """Any action that is allowed, (K, P, X)."""
    size = joint_spaces(players).action_size // len(players)
    actions_KPX = random.uniform(-1, 1, (*tables_KPW.shape[:2], size))
    for row, spaces in enumerate(players.values()):
        if spaces.is_discrete:
            forbidden_KA = tables_KPW[:, row, forbidden_columns(spaces)]
            actions_KPX[:, row, 0] = (random.random(forbidden_KA.shape) - forbidden_KA).argmax(1)
    return actions_KPX
