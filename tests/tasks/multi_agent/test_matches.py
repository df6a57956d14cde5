"""Test episodes of games."""

from __future__ import annotations

import numpy as np
import pytest

from coterie.errors import TrainingError
from coterie.tasks.environments.make import Game
from coterie.tasks.multi_agent.matches import play_matches
from tests.support.small_games import UnityLike


def play(script):
    game = Game(lambda: UnityLike(script, is_version_1_1=True))
    return play_matches(lambda tables, _: np.full(tables.shape[:2], 2), game, 1, seed=0)[0]


def test_only_the_first_episode_of_each_player_counts():
    assert play([([0, 1], []), ([0, 1], [0]), ([0], [1])]).tolist() == [[1.5, 3.0]]


def test_a_game_that_always_fails_before_its_end_is_named():
    with pytest.raises(TrainingError, match="among the initial `possible_agents`"):
        play([([0], []), ([0], []), ([0, 1], [])])
