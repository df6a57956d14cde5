"""Who shares a policy, and who is on one side."""

from __future__ import annotations

from coterie.tasks.environments import Spaces
from coterie.tasks.multi_agent.policies import policy_teams, two_sides


def test_players_of_one_name_and_other_spaces_are_one_side_with_two_policies():
    small, large = Spaces((2,), num_actions=2), Spaces((3,), num_actions=2)
    players = {"red_0": small, "blue_0": small, "red_1": large}
    assert policy_teams(players, "kind") == [[0], [1], [2]]
    assert two_sides(players) == [[0, 2], [1]]
