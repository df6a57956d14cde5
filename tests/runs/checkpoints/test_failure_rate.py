"""The checkpoint interval stays within its limits, whatever is measured."""

from __future__ import annotations

import math

from hypothesis import given
from hypothesis import strategies as st

from coterie.runs.checkpoints.failure_rate import (
    MAX_INTERVAL_S,
    MAX_PAUSED_FRACTION,
    MIN_INTERVAL_S,
    checkpoint_interval_s,
    failures_per_s,
)
from coterie.world import DEFAULT_FAILURES_PER_S

costs_s = st.floats(0.0, 1e4)
rates_per_s = st.floats(1e-9, 1.0)
members = st.integers(1, 1000)


def test_the_prior_holds_until_failures_are_counted() -> None:
    assert failures_per_s(0, 0.0) == DEFAULT_FAILURES_PER_S
    assert failures_per_s(0, 1e9) < failures_per_s(1, 1e9) < failures_per_s(2, 1e8)
    assert math.isclose(failures_per_s(10**6, 1e9), 1e-3, rel_tol=1e-3)


@given(costs_s, members, rates_per_s)
def test_checkpoints_take_a_limited_part_of_the_time(
    cost_s: float, num_members: int, rate_per_s: float
) -> None:
    every_s = checkpoint_interval_s(cost_s, num_members, rate_per_s)
    assert cost_s <= MAX_PAUSED_FRACTION * every_s * (1 + 1e-12)
    assert MIN_INTERVAL_S <= every_s <= max(MAX_INTERVAL_S, cost_s / MAX_PAUSED_FRACTION)


@given(costs_s, members, rates_per_s)
def test_the_interval_grows_with_cost_and_shrinks_with_failures(
    cost_s: float, num_members: int, rate_per_s: float
) -> None:
    every_s = checkpoint_interval_s(cost_s, num_members, rate_per_s)
    assert checkpoint_interval_s(2 * cost_s, num_members, rate_per_s) >= every_s
    assert checkpoint_interval_s(cost_s, num_members, 2 * rate_per_s) <= every_s
    assert checkpoint_interval_s(cost_s, 2 * num_members, rate_per_s) <= every_s
