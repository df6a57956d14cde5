"""A member that is alone takes the steps of a plain loop."""

from __future__ import annotations

import pytest
import torch

from coterie.training.parameter_vector import ParameterVector
from coterie.training.sample_order import SampleOrder
from coterie.transport.control import messages


@pytest.fixture
def alone(env):
    group = env.group("a")
    group.send(env.membership(1, "a"))
    return group


def test_it_builds_no_flat_gradient_and_ends_on_the_weights_of_plain_steps(env, alone, monkeypatch):
    monkeypatch.delattr(ParameterVector, "gradient")
    block = env.block(1, 1, 24, shares={"a": 8})
    alone.send(block)
    plain = env.group("a").workers["a"].learner
    for leases in block.rounds:
        plain.step(*SampleOrder(40, 0).batches(0, leases["a"]))
    assert torch.equal(alone.vectors()[0], plain.vector())
    (report,) = alone.sent_by("a", messages.RoundReport)
    assert (report.last_round, report.num_samples, report.cohort) == (3, 24, ("a",))


def test_it_does_not_step_on_a_gradient_that_is_not_finite(env, alone):
    before = alone.vectors()[0]
    alone.workers["a"].learner.model.bias.register_hook(lambda gradient: gradient * torch.inf)
    alone.send(env.block(1, 1, 8, shares={"a": 8}))
    (skipped,) = alone.sent_by("a", messages.RoundSkipped)
    assert "contains NaN or infinity" in skipped.reason
    assert torch.equal(alone.workers["a"].learner.vector(), before)


@pytest.mark.parametrize(
    ("gradient", "total"),
    [
        (torch.full((2, 2), 6e4, dtype=torch.float16), 24e4),
        (torch.eye(2).to_sparse(), 2.0),
        (torch.full((2, 2), 1 + 2j), 12.0),
        (None, 0.0),
    ],
)
def test_gradients_of_any_kind_are_summed(gradient, total):
    parameter = torch.nn.Parameter(torch.zeros(2, 2, dtype=getattr(gradient, "dtype", None)))
    parameter.grad = gradient
    assert ParameterVector([("w", parameter)]).gradient_sum() == total
