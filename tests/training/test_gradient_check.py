"""A gradient check finds a wrong sign, and leaves no trace in the training."""

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

from coterie.sync.gradient_slopes import GradientSlopes
from coterie.tasks.supervised import Supervised
from coterie.training.learner import LearnerSetup, ModelLearner


class Stateful(nn.Sequential):
    def __init__(self):
        super().__init__(nn.Linear(4, 16), nn.BatchNorm1d(16), nn.Dropout(), nn.Linear(16, 3))
        self.num_calls = 0
        self.register_buffer("total", torch.zeros(()))

    def forward(self, inputs):
        self.num_calls += 1
        self.total = self.total + inputs.sum()
        return super().forward(inputs)


def trained(is_judged, factor=1.0, num_steps=70):
    inputs = torch.randn(16, 4, generator=torch.Generator().manual_seed(0))
    pairs = TensorDataset(inputs, inputs[:, :3].argmax(1))
    task = Supervised("t", Stateful, pairs, pairs, metrics={})
    with torch.random.fork_rng(devices=[]):
        learner = ModelLearner(LearnerSetup(task, lambda each: torch.optim.SGD(each, lr=0.01)))
    learner.is_judged = is_judged
    for parameter in learner.model.parameters():
        parameter.register_hook(lambda gradient: factor * gradient)
    for _ in range(num_steps):
        learner.step(range(16))
    return learner


@pytest.mark.parametrize("factor", [1.0, -1.0])
def test_the_slope_shows_the_sign_despite_dropout(factor):
    slopes = trained(True, factor, num_steps=3).gradient_check.slopes
    assert slopes == pytest.approx([factor] * 3, abs=0.1)


def test_checks_are_rare_and_change_nothing():
    checked, plain = trained(True), trained(False)
    assert (len(checked.gradient_check.slopes), len(plain.gradient_check.slopes)) == (4, 0)
    torch.testing.assert_close(checked.weights(), plain.weights(), rtol=0, atol=0)
    assert checked.model.num_calls == plain.model.num_calls


@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [
        ([1.0] * 3, [1.0], ["b"]),
        ([1.0] * 3, [], []),  # The task may just have begun to reverse its gradients.
        ([1.0] * 3, [-1.0], []),
        ([1.0, 7.0, -3.0, 1.0], [1.0], []),  # The loss cannot be repeated.
    ],
)
def test_an_agent_is_blamed_only_while_the_others_are_sound(before, after, expected):
    slopes = GradientSlopes()
    for name, values in (("a", before), ("b", [-1.0] * 3), ("a", after)):
        for value in values:
            slopes.add(name, value)
    assert slopes.pop_reversed("ab") == expected
