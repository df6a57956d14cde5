"""A member that is alone takes the steps of a plain loop."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from coterie.cluster.transport.control import messages
from coterie.tasks.supervised import Supervised
from coterie.training.learner import LearnerSetup, ModelLearner
from coterie.training.parameter_vector import ParameterVector
from coterie.training.sample_order import SampleOrder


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


def test_a_first_value_that_float16_rounds_to_zero_does_not_hide_a_gradient(env: Any) -> None:
    group = env.pair()
    for worker in group.workers.values():
        worker.learner.model.bias.register_hook(lambda _: torch.tensor([-1e-9, 1.0]))
    before = group.vectors()[0]
    group.send(env.block(1, 1, 8, strategy="chain(Fp16(), Reduce())"))
    assert group.vectors()[0][-1] < before[-1]


MEAN, STRATEGIES = "chain(Reduce())", ["chain(Reduce())", "chain(Every(1), Reduce(), Outer(1.0))"]


class Codebook(nn.Module):
    """A moving average of its inputs beside a linear layer and a constant."""

    def __init__(self) -> None:
        super().__init__()
        self.linear = nn.Linear(3, 2)
        self.register_buffer("average", torch.zeros(3))
        self.register_buffer("constant", torch.full((2,), 0.1))

    def forward(self, x: Tensor) -> Tensor:
        if self.training:
            self.average = 0.9 * self.average + 0.1 * x.mean(0)  # replaced, as many models do
        return self.linear(x + self.average) * self.constant


def buffers(learner: ModelLearner) -> dict[str, Tensor]:
    return {name: b.clone() for name, b in learner.model.named_buffers() if b.is_floating_point()}


def setup(env: Any, model: Any) -> LearnerSetup:
    task = Supervised("t", model, env.samples, env.samples)
    return LearnerSetup(task, lambda parameters: torch.optim.SGD(parameters, lr=0.1))


@pytest.mark.parametrize("hands_out", [True, False])
@pytest.mark.parametrize("strategy", STRATEGIES)
def test_a_codebook_is_that_of_one_machine(env: Any, strategy: str, hands_out: bool) -> None:
    made = setup(env, Codebook)
    group = env.group("a", "b", setup=lambda _: made)
    group.send(env.membership(1, "a", "b"))
    group.send(env.block(1, 1, 40, strategy=strategy, hands_out=hands_out))
    alone = ModelLearner(made)
    order = group.workers["a"].sample_order
    for start in range(0, 40, 8):
        alone.step(order.indices(0, [(start, start + 8)]))
    for worker in group.workers.values():
        assert worker.committed_round == 5
        found, expected = buffers(worker.learner), buffers(alone)
        torch.testing.assert_close(found["average"], expected["average"])
        assert torch.equal(found["constant"], expected["constant"])


class MovingMask(nn.Linear):
    """Changes its buffer without changing that buffer's norm."""

    def __init__(self) -> None:
        super().__init__(3, 2)
        self.register_buffer("mask", torch.eye(50)[0].clone())

    def forward(self, x: Tensor) -> Tensor:
        self.mask = self.mask.roll(int(1000 * x.sum()))
        return super().forward(x)


def test_a_buffer_with_a_constant_norm_is_equal_on_all_members(env: Any) -> None:
    made = setup(env, MovingMask)
    group = env.group("a", "b", setup=lambda _: made)
    group.send(env.membership(1, "a", "b"))
    group.send(env.block(1, 1, 32))
    assert torch.equal(*(buffers(worker.learner)["mask"] for worker in group.workers.values()))


def test_statistics_of_batches_are_equal_on_all_members(env: Any) -> None:
    made = setup(env, lambda: nn.Sequential(nn.Linear(3, 2), nn.BatchNorm1d(2)))
    group = env.group("a", "b", setup=lambda _: made)
    group.send(env.membership(1, "a", "b"))
    group.send(env.block(1, 1, 40))
    one, other = (buffers(worker.learner) for worker in group.workers.values())
    assert all(torch.equal(one[name], other[name]) for name in one)
    assert not torch.equal(one["1.running_mean"], torch.zeros(2))


LOCAL_STEPS = "chain(Every(2), Reduce(), Outer(1.0))"


def reported(env: Any, strategy: str, **given: Any) -> tuple[Any, list[tuple[float, ...]]]:
    """The group, and what a and b report of the last round of a block with a digest."""
    group = env.pair()
    every = 2 if "Every" in strategy else 1
    group.send(env.block(1, 1, 16, strategy=strategy, every=every, digest=True, **given))
    reports = [group.sent_by(name, messages.RoundReport)[-1].norms for name in "ab"]
    return group, [norms for norms in reports if norms is not None]


@pytest.mark.parametrize("strategy", ["chain(Reduce())", LOCAL_STEPS])
def test_products_with_the_agreed_vector_add_up_to_its_square(env: Any, strategy: str) -> None:
    _, (a, b) = reported(env, strategy)
    assert a[1] == b[1]
    assert a[4] * a[2] + b[4] * b[2] == pytest.approx(a[1], rel=1e-5)
    assert a[4] + b[4] == pytest.approx(1.0)
    assert a[2] ** 2 <= a[0] * a[1] * (1 + 1e-6)
    assert (a[3], b[3]) == ((10.0, 6.0) if "Every" in strategy else (5.0, 3.0))


def test_without_consensus_no_norms_are_reported(env: Any) -> None:
    _, norms = reported(env, "chain(Every(2), Gossip('ring'), Outer(1.0))")
    assert norms == []


@pytest.mark.parametrize("strategy", ["chain(Reduce())", "chain(Fp16(), Reduce())", LOCAL_STEPS])
def test_samples_without_trust_change_nothing(env: Any, strategy: str) -> None:
    with_b, (a, b) = reported(env, strategy, trust={"b": 1e-9})
    other, _ = reported(env, strategy, trust={"a": 1e-9})
    usual, _ = reported(env, strategy)
    assert b[4] < 1e-8
    assert a[0] == pytest.approx(a[1], rel=1e-3)
    assert torch.equal(*with_b.vectors())
    assert not torch.equal(with_b.vectors()[0], usual.vectors()[0])
    assert not torch.allclose(with_b.vectors()[0], other.vectors()[0], atol=1e-6)


# Only the first sample of an epoch's order uses the second parameter, with a gradient of zero.
SAMPLES = TensorDataset(torch.arange(40.0), torch.zeros(40))


class Pair(nn.Module):
    def __init__(self, is_used: bool) -> None:
        super().__init__()
        self.one, self.other = (nn.Parameter(torch.ones(3)) for _ in range(2))
        self.is_used = is_used

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        used = 0 * self.other.sum() if self.is_used and 0 in x else 0
        return x * self.one.sum() / 100 + used


@pytest.mark.parametrize("strategy", ["chain(Reduce())", "chain(Fp16(), Reduce())"])
@pytest.mark.parametrize("is_used", [True, False])
def test_zero_on_one_member_is_zero_for_all(env: Any, strategy: str, is_used: bool) -> None:
    task = Supervised("t", lambda: Pair(is_used), SAMPLES, SAMPLES, loss=nn.functional.mse_loss)

    def optimizer(parameters: Any) -> torch.optim.Optimizer:
        return torch.optim.SGD(parameters, lr=0.1, weight_decay=0.5)

    group = env.group("a", "b", setup=lambda name: LearnerSetup(task, optimizer))
    group.send(env.membership(1, "a", "b"))
    group.send(env.block(1, 1, 40, strategy=strategy))
    for worker in group.workers.values():  # weight decay has moved it in the step that used it
        wanted = 0.95 if is_used else 1.0
        assert worker.learner.model.other.tolist() == pytest.approx([wanted] * 3)
