"""The limit of an optimizer's momentum under timed rounds."""

import pytest
import torch
from torch import nn
from torch.optim import SGD

from coterie.training.local_momentum import MomentumLimit


def train(gradient_of, num_steps, max_momentum=0.34, **options):
    """Return the limit, the optimizer, and the weight after each step."""
    weight = nn.Parameter(torch.ones((), dtype=torch.float64))
    optimizer = SGD([weight], lr=0.1, momentum=0.9, **options)
    limit = MomentumLimit()
    weights = []
    for _ in range(num_steps):
        weight.grad = gradient_of(weight.detach())
        with limit.applied(optimizer, max_momentum):
            optimizer.step()
        weights.append(weight.item())
    return limit, optimizer, weights


@pytest.mark.parametrize("options", [{}, {"nesterov": True}, {"dampening": 0.5}, {"foreach": True}])
def test_a_steady_gradient_gives_sgd_the_same_steps_and_buffer(options):
    _, plain, expected = train(torch.ones_like, 150, max_momentum=1.0, **options)
    limit, limited, weights = train(torch.ones_like, 150, **options)
    assert weights[-1] - weights[-2] == pytest.approx(expected[-1] - expected[-2], rel=1e-5)
    assert weights[-1] < expected[-1]  # It has reached that speed sooner.
    assert limited.state_dict()["param_groups"] == plain.state_dict()["param_groups"]
    states = [each.state_dict()["state"] for each in (limited, plain)]
    torch.testing.assert_close(*states, rtol=1e-5, atol=0)
    assert limit.is_possible(limited)


@pytest.mark.parametrize("curvature", [5.0, 15.0, 37.0])
def test_sgd_gets_its_momentum_back_if_it_would_diverge(curvature):
    limit, optimizer, weights = train(lambda weight: curvature * weight, 400)
    assert not limit.is_possible(optimizer)
    assert abs(weights[-1]) < 1e-3


def test_sgd_near_its_limit_of_stability_takes_only_its_own_steps():
    steps = [train(lambda weight: 35 * weight, 50, limit)[2] for limit in (0.34, 1.0)]
    assert steps[0] == steps[1]


@pytest.mark.parametrize("options", [{}, {"momentum": 0.9, "maximize": True}])
def test_other_kinds_of_sgd_are_left_alone(options):
    assert not MomentumLimit().is_possible(SGD([nn.Parameter(torch.ones(1))], 0.1, **options))


def test_sparse_gradients_are_observed_too():
    table = nn.Embedding(4, 2, sparse=True)
    optimizer = SGD(table.parameters(), lr=0.1, momentum=0.9)
    limit = MomentumLimit()
    for _ in range(12):
        optimizer.zero_grad()
        (15 * table(torch.tensor([1])).square().sum()).backward()
        with limit.applied(optimizer, 0.34):
            optimizer.step()
    assert not limit.is_possible(optimizer)
