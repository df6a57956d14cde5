"""Which decisions are learned from, and what they earn."""

from __future__ import annotations

import functools

import pytest
from torch import nn

from coterie.tasks.environments.native import Spread
from coterie.tasks.multi_agent import IPPO, SelfPlay
from tests.support.small_games import Nim, Signs


def experiences(task, num_steps, value=0.0):
    model = task.build()
    for team in model.teams:
        *_, weight, bias = team.value.parameters()
        nn.init.zeros_(weight), nn.init.constant_(bias, value)
    return task.collector(model).experiences(num_steps)


@pytest.mark.parametrize("num_steps", [1, 8, 21])
def test_steps_are_counted_exactly(num_steps):
    assert len(experiences(IPPO("Spread-v0"), num_steps)[0].actions_N) == 3 * num_steps


def test_the_moves_of_earlier_versions_are_not_learned_from():
    task = SelfPlay(functools.partial(Spread, num_players=2), against_past=0.5)
    assert len(experiences(task, 80)[0].actions_N) == 2 * 40 + 40


def test_an_estimate_follows_a_time_limit_but_not_an_end():
    task = IPPO(Signs, policies="independent", normalise=False, gamma=0.5, gae_lambda=0.0)
    cut, ended, _ = experiences(task, 32, value=100.0)
    assert (len(cut.returns_N), len(ended.returns_N)) == (32, 16)
    assert set(cut.returns_N.tolist()) <= {50, 51}
    assert set(ended.returns_N.tolist()) <= {0, 1}


def test_the_loser_earns_what_the_winners_move_brought():
    settings = {"normalise": False, "gamma": 0.0, "num_environments": 1}
    one, other = (
        e.returns_N for e in experiences(IPPO(Nim, policies="independent", **settings), 50)
    )
    assert one.count_nonzero() >= 7
    assert one[one != 0].tolist() == (-other[other != 0]).tolist()
