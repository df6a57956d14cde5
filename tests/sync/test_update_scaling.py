"""Even, Discount and Prox.

Legend of shape suffixes: N values of the update.
"""

from __future__ import annotations

import math

import pytest
import torch

from coterie.errors import StrategyError
from coterie.sync.transforms import Discount, Even, LocalTransform, Prox, Transform
from coterie.types import StepContext

DELTA_N = torch.tensor([0.1, -3.0, 0.0])


def updated(transform: Transform, ctx: StepContext) -> torch.Tensor:
    delta_N, memory = transform.update(DELTA_N, None, ctx)
    assert memory is None
    return delta_N


@pytest.mark.parametrize("num_steps", [1, 3, 7, 100])
def test_even_changes_nothing_for_equal_steps(num_steps: int) -> None:
    ctx = StepContext(num_steps=num_steps, mean_steps=float(num_steps))
    assert torch.equal(updated(Even(), ctx), DELTA_N)


def test_even_weights_directions_equally() -> None:
    """More steps in a direction give it no more weight."""
    pace_N, steps, share = DELTA_N.double(), [2, 8], [0.25, 0.75]
    mean_steps = 0.25 * 2 + 0.75 * 8
    agreed_N = torch.zeros(3, dtype=torch.float64)
    for num, part in zip(steps, share, strict=True):
        ctx = StepContext(num_steps=num, mean_steps=mean_steps)
        agreed_N += part * Even().update(pace_N * num, None, ctx)[0]
    torch.testing.assert_close(agreed_N, pace_N * mean_steps)


def test_even_accepts_a_member_without_steps() -> None:
    assert Even().update(torch.zeros(2), None, StepContext(num_steps=0))[0].tolist() == [0.0, 0.0]


def test_even_has_no_bound() -> None:
    assert Even().bound(1.0) is None


def test_discount_leaves_a_fresh_update_unchanged() -> None:
    assert torch.equal(updated(Discount(), StepContext(staleness=0)), DELTA_N)


def test_discount_follows_the_paper() -> None:
    torch.testing.assert_close(updated(Discount(0.5), StepContext(staleness=3)), DELTA_N / 2)
    torch.testing.assert_close(updated(Discount(2.0), StepContext(staleness=1)), DELTA_N / 4)


def test_discount_keeps_a_bound() -> None:
    assert Discount().bound(2.0) == 2.0


def test_prox_leaves_the_update_unchanged() -> None:
    assert isinstance(Prox(0.1), LocalTransform)
    assert updated(Prox(0.1), StepContext(num_steps=9)) is DELTA_N


def test_allowed_sides() -> None:
    assert (Even.allowed_side, Discount.allowed_side) == ("before", "after")


@pytest.mark.parametrize("transform", [Even(), Discount(0.5), Discount(0.25), Prox(0.1)], ids=repr)
def test_inputs_are_not_modified(transform: Transform) -> None:
    before = DELTA_N.clone()
    transform.update(DELTA_N, None, StepContext(num_steps=2, mean_steps=3.0, staleness=5))
    assert torch.equal(DELTA_N, before)


@pytest.mark.parametrize("value", [0.0, -1.0, math.nan, math.inf, "1", True])
def test_invalid_numbers_are_rejected(value: object) -> None:
    with pytest.raises(StrategyError, match=r"exponent in .* must be a positive number"):
        Discount(value)  # type: ignore[arg-type]
    with pytest.raises(StrategyError, match=r"mu in .* must be a positive number"):
        Prox(value)  # type: ignore[arg-type]
