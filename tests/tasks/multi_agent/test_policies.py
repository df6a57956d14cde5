"""What actors and critics may see."""

from __future__ import annotations

import pytest
import torch

from coterie.tasks.multi_agent import IPPO, MAPPO


@pytest.mark.parametrize("kind", [IPPO, MAPPO])
def test_only_a_central_critic_reads_what_other_players_see(kind):
    model = kind("Spread-v0").build()
    tables, team = torch.zeros(2, *model.joint.observation_shape), model.teams[0]
    tables[1, 2, 4:8] = 1.0
    first_player = model.inputs(team, tables)[::3]
    assert torch.equal(*team.policy(first_player))
    assert torch.equal(*team.values(first_player)) == (kind is IPPO)


def test_a_forbidden_choice_is_never_taken():
    model = IPPO("Spread-v0").build()
    tables, team = torch.zeros(50, *model.joint.observation_shape), model.teams[0]
    tables[..., -5:] = torch.tensor([1, 1, 0, 1, 0])
    assert set(team.draw(team.inputs(tables)).tolist()) == {2, 4}


def test_a_board_is_not_taken_for_an_image():
    from pettingzoo.classic.tictactoe.tictactoe import raw_env

    assert IPPO(raw_env).build()(torch.zeros(1, 2, 18)).shape == (1, 2, 1)
