"""Decisions whose outcome is not known."""

from __future__ import annotations

import numpy as np

from coterie.tasks.multi_agent.algorithms import turn_advantages
from coterie.tasks.reinforcement.segments import Horizon, Segment


def test_a_move_counts_only_if_the_answer_of_the_other_player_is_known():
    steps, acts = Segment(6, 1), np.array([[True], [False]] * 3)
    steps.rewards_TV[:] = 1.0
    steps.is_valid_TV[[0, 2, 3, 4]], steps.has_ended_TV[1] = True, True  # step 1 has failed
    found, counts = turn_advantages(steps, acts, np.full((6, 1), 8.0), Horizon(0.5, 1.0))
    assert np.flatnonzero(counts).tolist() == [2]
    assert found[2, 0] == 2 + 0.5 * 8 - 8
