"""Outer optimizers against those of torch, and against plain loops.

Legend of shape suffixes: N values of the update, T updates one after the other.
"""

from __future__ import annotations

import math

import pytest
import torch

from coterie.errors import StrategyError
from coterie.sync.outer_optimizers import (
    DelayedNesterov,
    Outer,
    OuterAdam,
    OuterOptimizer,
    OuterYogi,
)
from coterie.sync.transforms import Memory, Transform
from coterie.types import Layout, StepContext

LAYOUT = Layout(("w",), ((6,),))
OUTERS = [Outer(1.0), Outer(0.3, 0.9), Outer(0.7, 0.9, nesterov=True)]
DELAYED = [DelayedNesterov(0.7, 0.9, every=1), DelayedNesterov(0.5, 0.8, every=3)]
OTHERS: list[Transform] = [OuterAdam(0.02), OuterYogi(0.02), *DELAYED]


def updates(num: int) -> list[torch.Tensor]:
    return list(torch.randn(num, 6, generator=torch.Generator().manual_seed(1)).double())


def steps(outer: Transform, delta_TN: list[torch.Tensor]) -> list[torch.Tensor]:
    """The update for each update in turn."""
    memory: Memory = outer.init(LAYOUT, delta_TN[0])
    updates = []
    for delta_N in delta_TN:
        update_N, memory = outer.update(delta_N, memory, StepContext())
        updates.append(update_N)
    return updates


@pytest.mark.parametrize("outer", OUTERS, ids=repr)
def test_outer_equals_torch_sgd(outer: Outer) -> None:
    generator = torch.Generator().manual_seed(0)
    here_N = torch.randn(6, generator=generator, dtype=torch.float64)
    there_N = torch.nn.Parameter(here_N.clone())
    sgd = torch.optim.SGD([there_N], outer.lr, momentum=outer.momentum, nesterov=outer.nesterov)
    memory = outer.init(LAYOUT, here_N)
    for _ in range(20):
        delta_N = torch.randn(6, generator=generator, dtype=torch.float64)
        update_N, memory = outer.update(delta_N, memory, StepContext())
        here_N = here_N - update_N
        there_N.grad = delta_N
        sgd.step()
    torch.testing.assert_close(here_N, there_N.data, rtol=0, atol=1e-12)


@pytest.mark.parametrize("outer", OUTERS, ids=repr)
def test_constant_updates_reach_the_bound(outer: Outer) -> None:
    delta_N = torch.ones(6, dtype=torch.float64) / math.sqrt(6)
    memory = outer.init(LAYOUT, delta_N)
    for _ in range(200):
        update_N, memory = outer.update(delta_N, memory, StepContext())
    bound = outer.bound(1.0)
    assert bound is not None
    assert 0.999 * bound < float(update_N.norm()) <= bound * (1 + 1e-12)


def test_memory_is_the_momentum() -> None:
    like = torch.zeros(1, dtype=torch.float64)
    assert Outer(1.0).init(LAYOUT, like) is None
    momentum_N = Outer(1.0, 0.9).init(LAYOUT, like)
    assert isinstance(momentum_N, torch.Tensor)
    assert momentum_N.dtype == torch.float64
    assert momentum_N.tolist() == [0.0] * 6


def test_only_nesterov_recovers_the_cost_of_many_local_steps() -> None:
    assert Outer(0.7, 0.9, nesterov=True).recovered_fraction(65) == 0.5
    assert Outer(0.7, 0.9, nesterov=True).recovered_fraction(64) == 0.0
    assert Outer(0.7, 0.9).recovered_fraction(100) == 0.0


def test_low_momentum_recovers_the_cost_of_few_local_steps() -> None:
    light, heavy = Outer(0.7, 0.5, nesterov=True), Outer(0.7, 0.9, nesterov=True)
    assert heavy.efficiency() < light.efficiency() == Outer(1.0).efficiency() == 1.0
    assert (
        heavy.recovered_fraction(16)
        == light.recovered_fraction(65)
        == 0.0
        < light.recovered_fraction(64)
        < heavy.recovered_fraction(65)
    )


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ((0.0,), "learning rate"),
        ((math.inf,), "learning rate"),
        (("1",), "learning rate"),
        ((1.0, 1.0), "momentum in .* must be at least 0"),
        ((1.0, -0.1), "momentum in .* must be at least 0"),
        ((1.0, 0.0, True), "True needs a momentum"),
        ((1.0, 0.9, 1), "True or False"),
    ],
)
def test_outer_rejects_invalid_arguments(arguments: tuple[object, ...], message: str) -> None:
    with pytest.raises(StrategyError, match=message):
        Outer(*arguments)  # type: ignore[arg-type]


@pytest.mark.parametrize("outer", [OuterAdam(0.02), OuterYogi(0.02, 0.8, 0.9, 0.1)], ids=repr)
def test_adaptive_optimizers_equal_a_plain_loop(outer: OuterAdam | OuterYogi) -> None:
    delta_TN = [delta_N * 0.3 for delta_N in updates(20)]
    found_T = [float(update_N[0]) for update_N in steps(outer, delta_TN)]
    m, v, expected_T = 0.0, outer.eps**2, []
    for d in (float(delta_N[0]) for delta_N in delta_TN):
        m = outer.b1 * m + (1 - outer.b1) * d
        if isinstance(outer, OuterAdam):
            v = outer.b2 * v + (1 - outer.b2) * d**2
        else:
            v = v - (1 - outer.b2) * d**2 * math.copysign(1, v - d**2)
        expected_T.append(outer.lr * m / (math.sqrt(v) + outer.eps))
    assert found_T == pytest.approx(expected_T, rel=1e-12)


def test_constant_updates_move_adam_by_the_learning_rate() -> None:
    for size in (1.0, 1000.0):
        update_N = steps(OuterAdam(0.02), [torch.full((6,), size).double()] * 2000)[-1]
        assert update_N.tolist() == pytest.approx([0.02] * 6, rel=2e-3)


def test_yogi_forgets_a_large_update_more_slowly_than_adam() -> None:
    small_N = torch.full((6,), 0.1, dtype=torch.float64)
    delta_TN = [100 * small_N] + [small_N] * 300
    assert steps(OuterYogi(0.02), delta_TN)[-1][0] < steps(OuterAdam(0.02), delta_TN)[-1][0] / 2


@pytest.mark.parametrize("momentum", [0.0, 0.9])
def test_delayed_nesterov_with_every_1_is_nesterov(momentum: float) -> None:
    plain = Outer(0.7, momentum, nesterov=momentum > 0)
    found, expected = steps(DelayedNesterov(0.7, momentum, every=1), updates(9)), updates(9)
    for update_N, expected_N in zip(found, steps(plain, expected), strict=True):
        torch.testing.assert_close(update_N, expected_N, rtol=1e-14, atol=1e-14)


def test_delayed_nesterov_equals_nesterov_of_the_mean_update() -> None:
    delta_TN = updates(12)
    found = steps(DelayedNesterov(0.7, 0.9, every=4), delta_TN)
    mean_TN = [torch.stack(delta_TN[i : i + 4]).mean(0) for i in (0, 4, 8)]
    for i, update_N in enumerate(steps(Outer(0.7, 0.9, nesterov=True), mean_TN)):
        torch.testing.assert_close(torch.stack(found[4 * i : 4 * i + 4]).sum(0), update_N)


def test_without_a_momentum_step_an_update_moves_by_its_share() -> None:
    delta_TN = updates(7)
    found = steps(DelayedNesterov(0.8, 0.9, every=4), delta_TN)
    for i in (0, 1, 2, 4, 5, 6):
        torch.testing.assert_close(found[i], 0.2 * delta_TN[i])


@pytest.mark.parametrize("outer", OTHERS, ids=repr)
def test_no_step_exceeds_the_bound(outer: Transform) -> None:
    bound = outer.bound(1.0)
    assert bound is not None
    assert outer.bound(None) is None
    steady_TN = [torch.ones(6, dtype=torch.float64) / math.sqrt(6)] * 100
    swinging_TN = [delta_N / delta_N.norm() for delta_N in updates(100)]
    for delta_TN in (steady_TN, swinging_TN):
        assert max(float(u.norm()) for u in steps(outer, delta_TN)) <= bound * (1 + 1e-12)


@pytest.mark.parametrize("outer", DELAYED, ids=repr)
def test_the_bound_of_delayed_nesterov_is_reached(outer: DelayedNesterov) -> None:
    steady_TN = [torch.ones(6, dtype=torch.float64) / math.sqrt(6)] * 300
    longest = max(float(update_N.norm()) for update_N in steps(outer, steady_TN))
    bound = outer.bound(1.0)
    assert bound is not None
    assert longest > 0.999 * bound


@pytest.mark.parametrize("outer", [*OUTERS, *OTHERS], ids=repr)
def test_inputs_are_not_modified(outer: Transform) -> None:
    """So an aborted round can be repeated with the old memory."""
    delta_N = updates(1)[0]
    _, memory = outer.update(delta_N, outer.init(LAYOUT, delta_N), StepContext())
    first_N, _ = outer.update(delta_N, memory, StepContext())
    again_N, _ = outer.update(delta_N, memory, StepContext())
    assert torch.equal(first_N, again_N)
    assert torch.equal(delta_N, updates(1)[0])


@pytest.mark.parametrize("outer", OTHERS, ids=repr)
def test_memory_has_the_requested_dtype(outer: Transform) -> None:
    memory = outer.init(LAYOUT, torch.zeros(1, dtype=torch.float64))
    assert isinstance(memory, tuple)
    assert {part.dtype for part in memory if isinstance(part, torch.Tensor)} == {torch.float64}
    assert isinstance(outer, OuterOptimizer)
    assert outer.allowed_side == "after"


def test_delayed_nesterov_recovers_as_much_as_nesterov() -> None:
    assert DelayedNesterov(0.7).recovered_fraction(65) == 0.5
    assert DelayedNesterov(0.7).recovered_fraction(64) == 0.0
    assert DelayedNesterov(0.7, 0.0).recovered_fraction(65) == 0.0


@pytest.mark.parametrize("outer", [OuterAdam, OuterYogi])
@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ((0.0,), "learning rate"),
        ((1.0, 0.9, 0.99, 0.0), "eps in .* must be positive"),
        ((1.0, 1.0), "b1 and b2"),
        ((1.0, 0.9, -0.1), "b1 and b2"),
        ((math.nan,), "learning rate"),
    ],
)
def test_adaptive_optimizers_reject_invalid_arguments(
    outer: type[OuterAdam] | type[OuterYogi], arguments: tuple[float, ...], message: str
) -> None:
    with pytest.raises(StrategyError, match=message):
        outer(*arguments)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ((0.0,), "learning rate"),
        ((1.0, 1.0), "momentum in .* must be at least 0"),
        ((1.0, 0.9, 0), "`every` must be a positive integer"),
        ((1.0, 0.9, 2.0), "`every` must be a positive integer"),
    ],
)
def test_delayed_nesterov_rejects_invalid_arguments(
    arguments: tuple[object, ...], message: str
) -> None:
    with pytest.raises(StrategyError, match=message):
        DelayedNesterov(*arguments)  # type: ignore[arg-type]
