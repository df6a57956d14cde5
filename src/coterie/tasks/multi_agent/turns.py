"""Advantages of players who do not act in every step: they take turns, leave, or come late.

Legend: T steps, C players of all games.
"""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from coterie.tasks.reinforcement.segments import Horizon, Segment, advantages


def turn_advantages(
    steps: Segment, is_acting_TC: NDArray[np.bool_], values_TC: NDArray[Any], horizon: Horizon
) -> tuple[NDArray[np.float32], NDArray[np.bool_]]:
    """The advantage of each decision, and where there is one.

    A decision earns all rewards up to the player's next one, and the gamma counts decisions.
    The last step must be one that does not count: it holds what players see after the segment.

    >>> steps = Segment(num_steps=3, num_environments=1)
    >>> steps.rewards_TV[:2, 0], steps.is_valid_TV[:2] = (1.0, 2.0), True
    >>> acts_TC, values_TC = np.array([[True], [False], [True]]), np.array([[0.0], [9.0], [4.0]])
    >>> found_TC, counts_TC = turn_advantages(steps, acts_TC, values_TC, Horizon(0.5, 1.0))
    >>> found_TC[counts_TC].tolist()
    [5.0]
    """
    rewards_TC, has_ended_TC = steps.rewards_TV.copy(), steps.has_ended_TV.copy()
    is_known_TC = steps.is_valid_TV.copy()
    waits_TC = ~has_ended_TC[:-1] & ~is_acting_TC[1:]
    for step in np.flatnonzero(waits_TC.any(1))[::-1]:
        rewards_TC[step] += waits_TC[step] * rewards_TC[step + 1]
        has_ended_TC[step] |= waits_TC[step] & has_ended_TC[step + 1]
        is_known_TC[step] &= ~waits_TC[step] | is_known_TC[step + 1]
    is_known_TC &= is_acting_TC
    num_steps, num = rewards_TC.shape
    decisions_first = (np.argsort(~is_acting_TC, axis=0, kind="stable"), np.arange(num))
    turns = Segment(num_steps, num)
    turns.rewards_TV[:] = rewards_TC[decisions_first]
    turns.has_ended_TV[:] = has_ended_TC[decisions_first]
    turns.is_valid_TV[:] = is_known_TC[decisions_first]
    found_TC = np.empty_like(rewards_TC)
    found_TC[decisions_first] = advantages(
        turns, values_TC[decisions_first], np.zeros(num), horizon
    )
    return found_TC, is_known_TC
