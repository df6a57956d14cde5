"""Fitted devices reproduce their timings, and predictions follow the documented formulas."""

from __future__ import annotations

import math
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.errors import JobError
from coterie.planner.cost.goodput import (
    equal_shares_for,
    fit_device,
    ideal_samples_per_s,
    predict,
    predict_equal_shares,
    shares_for,
    solo_samples_per_s,
)
from coterie.planner.cost.statistical_efficiency import PRIOR_UNCERTAINTY
from coterie.planner.partition.batch_shares import exact_shares
from coterie.sync import recipes
from coterie.sync.parser import parse
from coterie.types import Layout
from coterie.world import Device, Link, World

LAYOUT = Layout(("w", "b"), ((1_000, 100), (1_000,)))
FAST = Device("fast", 0.01, 0.001, 512, failures_per_s=1e-3)
SLOW = Device("slow", 0.02, 0.004, 512, failures_per_s=2e-3)
WORLD = World((FAST, SLOW), (Link("fast", "slow", 0.001, 1e7),), batch=100, num_train=10_000)


@given(st.floats(0.0, 1.0), st.floats(1e-5, 0.1), st.sets(st.integers(1, 512), min_size=2))
def test_the_fit_recovers_an_affine_device(overhead_s, per_sample_s, sizes):
    true = Device("d", overhead_s, per_sample_s, 512)
    found = fit_device("d", [(size, true.step_s(size)) for size in sizes])
    for size in sizes:
        assert found.step_s(size) == pytest.approx(true.step_s(size), rel=1e-6)
    assert found.overhead_s >= 0


timings = st.lists(st.tuples(st.integers(1, 512), st.floats(1e-6, 1e3)), min_size=1, max_size=12)


@given(timings)
def test_the_fit_has_no_negative_overhead_and_a_positive_slope(timed):
    device = fit_device("d", timed)
    assert device.overhead_s >= 0
    assert device.per_sample_s > 0


def test_one_slow_step_in_three_is_ignored():
    steady = [(16, 0.1), (16, 0.1), (16, 0.1), (64, 0.3), (64, 0.3), (64, 0.3)]
    disturbed = [(16, 0.1), (16, 5.0), (16, 0.1), (64, 9.0), (64, 0.3), (64, 0.3)]
    assert fit_device("d", disturbed) == fit_device("d", steady)


@given(st.lists(st.floats(0.1, 1.0), min_size=1, max_size=9))
def test_the_fit_lies_within_the_measured_times(times_s):
    device = fit_device("d", [(32, time_s) for time_s in times_s])
    assert min(times_s) * (1 - 1e-9) <= device.step_s(32) <= max(times_s) * (1 + 1e-9)


def test_a_negative_overhead_becomes_the_best_line_through_zero():
    device = fit_device("d", [(10, 0.5), (20, 2.0)])
    assert device.overhead_s == 0
    assert device.per_sample_s == pytest.approx((10 * 0.5 + 20 * 2.0) / (10**2 + 20**2))


@pytest.mark.parametrize(
    "timed",
    [[(8, 0.5), (32, 0.4)], [(8, 0.4), (32, 0.4)], [(32, 0.4)]],
    ids=["falling", "flat", "one size"],
)
def test_without_a_rising_slope_there_is_no_overhead(timed):
    device = fit_device("d", timed)
    assert (device.overhead_s, device.per_sample_s) == (0.0, 0.4 / 32)


@pytest.mark.parametrize(
    ("timed", "message"),
    [
        ([], "has no timed steps"),
        ([(8, 0.0)], "invalid: 0.0 s for 8"),
        ([(8, math.nan)], "invalid: nan s"),
        ([(8, math.inf)], "invalid: inf s"),
        ([(0, 0.1)], "for 0 samples"),
    ],
)
def test_impossible_timings_are_refused(timed, message):
    with pytest.raises(JobError, match=message):
        fit_device("d", timed)


def test_predictions_follow_the_formulas():
    strategy = recipes.local_sgd(8)
    option = predict(WORLD, LAYOUT, strategy, {"fast": 80, "slow": 20})
    steps_s, exchange_s = 8 * (0.02 + 0.004 * 20), strategy.price(LAYOUT, 2, WORLD.links)
    epoch_s = 12 * (steps_s + exchange_s) + 0.5 * steps_s + exchange_s  # the last round: 4 steps
    assert option.strategy == repr(strategy)
    assert option.exchange_s == exchange_s > 0
    assert option.round_s == pytest.approx(epoch_s / 13, rel=1e-12)
    assert option.samples_per_round == pytest.approx(10_000 / 13, rel=1e-12)
    kept = strategy.efficiency_prior.efficiency(
        1 / (0.8**2 + 0.2**2)
    )  # as by 1.5 members of equal share
    assert option.efficiency == pytest.approx(kept * math.exp(-PRIOR_UNCERTAINTY * (1 - kept)))
    assert strategy.efficiency() < kept < 1
    assert option.survival == pytest.approx(math.exp(-3e-3 * option.round_s), rel=1e-12)
    assert option.goodput_per_s == pytest.approx(
        10_000 / epoch_s * option.efficiency * option.survival, rel=1e-12
    )


@given(st.integers(1, 200), st.integers(1, 20_000))
def test_an_epoch_takes_its_steps_and_one_synchronisation_a_round(every, num_train):
    world, shares = replace(WORLD, num_train=num_train), {"fast": 80, "slow": 20}
    option = predict(world, LAYOUT, recipes.local_sgd(every), shares)
    num_rounds = math.ceil(num_train / (100 * every))
    epoch_s = num_train / 100 * (0.02 + 0.004 * 20) + num_rounds * option.exchange_s
    assert num_train / option.throughput_per_s == pytest.approx(epoch_s, rel=1e-9)


def test_measured_extra_time_is_added_to_each_synchronisation():
    dear = replace(WORLD, meeting_s=0.25)
    for strategy in (recipes.all_reduce(), recipes.diloco_int8(32)):
        shares = {"fast": 80, "slow": 20}
        plain, learned = (predict(w, LAYOUT, strategy, shares) for w in (WORLD, dear))
        assert learned.exchange_s - plain.exchange_s == pytest.approx(0.25, rel=1e-12)
        assert learned.round_s - plain.round_s == pytest.approx(0.25, rel=1e-12)
    alone = predict(dear, LAYOUT, recipes.all_reduce(), {"fast": 100})
    assert alone.exchange_s == 0.0


def test_a_device_without_a_share_is_not_a_member():
    option = predict(WORLD, LAYOUT, recipes.all_reduce(), {"fast": 100, "slow": 0})
    assert option.shares == {"fast": 100}
    assert option.exchange_s == 0
    assert option.survival == pytest.approx(math.exp(-1e-3 * option.round_s), rel=1e-12)


def test_a_share_of_an_unknown_device_is_refused():
    with pytest.raises(JobError, match="gone"):
        predict(WORLD, LAYOUT, recipes.all_reduce(), {"fast": 50, "gone": 50})


def test_equal_shares_are_predicted_slower_than_exact_ones_on_unequal_devices():
    strategy = recipes.all_reduce()
    equal = predict_equal_shares(WORLD, LAYOUT, strategy)
    exact = predict(WORLD, LAYOUT, strategy, exact_shares(WORLD.batch, WORLD.devices))
    assert equal.shares == {"fast": 50, "slow": 50}
    assert exact.round_s < equal.round_s


@pytest.mark.parametrize(
    ("strategy", "batch"),
    [("all-reduce", 8), ("pipeline(2, ('1',))", 8), ("pipeline(2, ('1',))", 40)],
)
def test_on_equal_devices_the_baseline_has_the_shares_of_the_plan(strategy, batch):
    devices = tuple(Device(name, 0.0, 0.25, num) for name, num in (("a", 1), ("b", 9)))
    world, parsed = World(devices, WORLD.links, batch, 100), parse(strategy)
    assert equal_shares_for(world, parsed) == shares_for(world, LAYOUT, parsed)


def test_the_ideal_is_the_sum_of_the_solo_throughputs():
    assert ideal_samples_per_s(WORLD) == pytest.approx(100 / 0.11 + 100 / 0.42, rel=1e-12)
    assert ideal_samples_per_s(WORLD) == solo_samples_per_s(FAST, 100) + solo_samples_per_s(
        SLOW, 100
    )


@given(st.integers(1, 512), st.floats(0, 1), st.floats(1e-6, 1))
def test_no_synchronous_option_is_predicted_above_the_ideal(batch, overhead_s, per_sample_s):
    world = World((FAST, Device("other", overhead_s, per_sample_s, 512)), WORLD.links, batch, 1)
    shares = exact_shares(batch, world.devices)
    alone = {name: share for name, share in shares.items() if share}
    step_s = max(world.device(name).step_s(share) for name, share in alone.items())
    assert batch / step_s <= ideal_samples_per_s(world) * (1 + 1e-12)


@pytest.mark.parametrize(("num_train", "hidden_fraction"), [(800, 0.0), (3_200, 0.75)])
def test_the_last_synchronisation_of_an_epoch_overlaps_with_nothing(num_train, hidden_fraction):
    strategy, shares = (
        parse("chain(Every(8, overlap=4), Reduce(), Outer(1.0))"),
        {"fast": 80, "slow": 20},
    )
    option, endless = (
        predict(replace(WORLD, num_train=num), LAYOUT, strategy, shares)
        for num in (num_train, 10**12)
    )
    assert option.hidden_s == pytest.approx(hidden_fraction * endless.hidden_s)
    assert endless.hidden_s > 0
