"""Each of SAC's losses moves its own parameters, and its densities are right."""

from __future__ import annotations

import math

import pytest
import torch

import coterie
from coterie.tasks.environments import Spaces
from coterie.tasks.reinforcement.sac import Policy
from coterie.types import Batch


def test_densities_of_squashed_actions_are_exact() -> None:
    policy = Policy(Spaces((1,), action_size=1), None, width=16)
    actions, logs = policy.draw(torch.zeros(500, 1))
    means, deviations = policy(torch.zeros(1, 1))
    normal = torch.distributions.Normal(means[0, 0], deviations[0, 0].exp())
    expected = normal.log_prob(actions[:, 0].atanh()) - (1 - actions[:, 0].square()).log()
    is_inside = actions[:, 0].abs() < 0.99  # beyond, atanh itself is inexact
    torch.testing.assert_close(logs[is_inside], expected[is_inside], atol=1e-3, rtol=1e-3)


def test_each_loss_moves_its_own_parameters() -> None:
    task = coterie.SAC("Pendulum-v1", learning_starts=1, replay_batch=4)
    model = task.build()
    data = task.collector(model).example().data
    with torch.no_grad():  # the policy then promises nothing that depends on its actions
        for critic in (model.critics.first, model.critics.second):
            critic.layers[0].weight[:, -1] = 0.0
    task.loss(model, Batch(data._replace(rewards_N=data.rewards_N + 100), 4)).backward()
    assert all(p.grad is None for p in model.target.parameters())
    assert model.critics.first.layers[4].bias.grad.item() < -50  # up, towards the reward
    surplus = 1 - model.policy.draw(data.observations_N)[1].mean().item()
    assert math.copysign(1, model.log_temperature.grad.item()) == math.copysign(1, surplus)
    assert model.policy.layers[4].bias.grad.abs().max().item() < 5  # no reward reaches it


@pytest.mark.parametrize("number", [0.0, 3.0])
def test_actions_stay_in_bounds(number: float) -> None:
    model = coterie.SAC("Pendulum-v1").build()
    observations = torch.full((50, 3), number)
    for actions in (model.greedy(observations), model.explore(observations, randomness=0.5)):
        assert actions.abs().max() <= 1
