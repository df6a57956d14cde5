"""Shares equal a brute-force optimum and do not depend on the order of the devices."""

from __future__ import annotations

import math
import random
from collections.abc import Sequence

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.cluster.transport.data.pipeline import schedule_1f1b
from coterie.errors import JobError
from coterie.planner.partition.batch_shares import (
    batch_s,
    equal_shares,
    exact_shares,
    shares_with_all,
    step_s,
)
from coterie.world import Device

times_s = st.floats(0.0, 10.0, allow_subnormal=False)
clusters = st.lists(
    st.tuples(times_s, st.floats(1e-6, 1.0), st.integers(1, 40)), min_size=1, max_size=8
).map(lambda rows: [Device(f"d{i}", a, c, cap) for i, (a, c, cap) in enumerate(rows)])


def capacity(devices: Sequence[Device]) -> int:
    return sum(device.max_batch for device in devices)


def earliest_finish_s(total: int, devices: Sequence[Device]) -> float:
    """The optimum: the total-th of the finish times of all samples on all devices."""
    return sorted(d.step_s(k) for d in devices for k in range(1, d.max_batch + 1))[total - 1]


@given(clusters, st.data())
def test_the_slowest_device_finishes_as_early_as_possible(devices, data):
    total = data.draw(st.integers(1, capacity(devices)))
    shares = exact_shares(total, devices)
    assert sum(shares.values()) == total
    assert all(0 <= shares[d.name] <= d.max_batch for d in devices)
    assert step_s(shares, devices) == earliest_finish_s(total, devices)


@given(clusters, st.data())
def test_shares_do_not_depend_on_the_order_of_devices(devices, data):
    total = data.draw(st.integers(1, capacity(devices)))
    shuffled = data.draw(st.permutations(devices))
    assert exact_shares(total, devices) == exact_shares(total, shuffled)
    assert equal_shares(total, devices) == equal_shares(total, shuffled)


@given(clusters, st.data())
def test_equal_shares_differ_by_at_most_one_below_the_memory_limits(devices, data):
    total = data.draw(st.integers(1, capacity(devices)))
    shares = equal_shares(total, devices)
    largest = max(shares.values())
    assert sum(shares.values()) == total
    for device in devices:
        assert shares[device.name] >= min(device.max_batch, largest - 1)
        assert shares[device.name] <= device.max_batch


@given(clusters, st.data())
def test_exact_shares_are_never_slower_than_equal_ones(devices, data):
    total = data.draw(st.integers(1, capacity(devices)))
    exact, equal = exact_shares(total, devices), equal_shares(total, devices)
    assert step_s(exact, devices) <= step_s(equal, devices)


def test_equal_devices_get_equal_shares_and_ties_follow_names():
    devices = [Device(name, 0.01, 0.002, 64) for name in ("c", "a", "b")]
    assert exact_shares(10, devices) == {"a": 4, "b": 3, "c": 3}


def test_a_device_with_a_too_large_overhead_gets_nothing():
    devices = [Device("fast", 0.0, 0.001, 512), Device("slow", 5.0, 0.0001, 512)]
    assert exact_shares(256, devices) == {"fast": 256, "slow": 0}


def test_slower_devices_get_what_does_not_fit_into_memory():
    devices = [Device("fast", 0.0, 0.001, 10), Device("slow", 1.0, 0.1, 512)]
    assert exact_shares(15, devices) == {"fast": 10, "slow": 5}


def test_a_batch_that_exactly_fills_every_memory_is_shared():
    devices = [Device("a", 0.0, 0.3, 7), Device("b", 0.1, 0.1, 5)]
    assert exact_shares(12, devices) == {"a": 7, "b": 5}


def test_shares_add_up_when_samples_take_less_than_float_precision():
    devices = [Device("a", 1.0, 1e-20, 10**6), Device("b", 1.0, 1e-20, 10**6)]
    assert sum(exact_shares(1_500_000, devices).values()) == 1_500_000


def test_rounding_costs_no_sample():
    devices = [Device("a", 0.1, 0.1, 100), Device("b", 0.3, 0.7, 100)]
    generator = random.Random(3)
    for _ in range(100):
        total = generator.randint(1, 200)
        shares = exact_shares(total, devices)
        assert step_s(shares, devices) == earliest_finish_s(total, devices)


def test_a_step_without_samples_takes_no_time():
    assert step_s({}, []) == 0.0
    assert step_s({"a": 0}, [Device("a", 1.0, 1.0, 8)]) == 0.0


def test_a_share_of_an_unknown_device_is_refused():
    with pytest.raises(JobError, match="unknown devices: gone"):
        step_s({"gone": 4}, [Device("here", 0.0, 1.0, 8)])


@pytest.mark.parametrize("share", [exact_shares, equal_shares])
@pytest.mark.parametrize(
    ("total", "devices", "message"),
    [
        (8, [], "no device"),
        (0, [Device("a", 0.0, 1.0, 8)], "but is 0"),
        (64, [Device("a", 0.0, 1.0, 8), Device("b", 0.0, 1.0, 9)], "memory for only 17 of the 64"),
        (4, [Device("a", 0.0, 1.0, 8), Device("a", 0.0, 2.0, 8)], "Several devices are named a"),
        (4, [Device("a", -0.1, 1.0, 8)], "invalid: -0.1 s"),
        (4, [Device("a", math.nan, 1.0, 8)], "invalid: nan s"),
        (4, [Device("a", math.inf, 1.0, 8)], "invalid: inf s"),
        (4, [Device("a", 0.0, 0.0, 8)], "and 0.0 s"),
        (4, [Device("a", 0.0, math.nan, 8)], "and nan s"),
        (4, [Device("a", 0.0, math.inf, 8)], "and inf s"),
    ],
)
def test_impossible_input_is_refused(share, total, devices, message):
    with pytest.raises(JobError, match=message):
        share(total, devices)


FORWARD = 1 / 3  # of a stage's time


def scheduled_s(stages_s: tuple[float, ...], trip_s: float, num_micro: int) -> float:
    """Seconds until the last pass ends, each as soon as its stage and its tensors are there."""
    num_stages = len(stages_s)
    left = [schedule_1f1b(index, num_stages, num_micro) for index in range(num_stages)]
    free_s, done_s = [0.0] * num_stages, dict[tuple[int, bool, int], float]()
    while any(left):
        for index, passes in enumerate(left):
            while passes:
                is_forward, number = passes[0]
                origin = index - 1 if is_forward else index + 1
                is_given = not 0 <= origin < num_stages
                if not is_given and (origin, is_forward, number) not in done_s:
                    break
                arrived_s = 0.0 if is_given else done_s[origin, is_forward, number] + trip_s
                part = FORWARD if is_forward else 1 - FORWARD
                free_s[index] = max(free_s[index], arrived_s) + part * stages_s[index]
                done_s[index, *passes.pop(0)] = free_s[index]
    return max(free_s)


@pytest.mark.parametrize("num_micro", [1, 4, 16])
@pytest.mark.parametrize("trip_s", [0.0, 0.1, 0.5, 3.0])
@pytest.mark.parametrize(
    "stages_s", [(1.0, 1.0), (0.5, 1.0), (1.0, 1.0, 1.0), (1.0, 0.3, 0.3, 1.0)]
)
def test_a_batch_takes_as_long_as_its_schedule(
    stages_s: tuple[float, ...], trip_s: float, num_micro: int
) -> None:
    latency_s = sum(stages_s) + 2 * trip_s * (len(stages_s) - 1)
    predicted_s = batch_s(latency_s, max(*stages_s, trip_s), len(stages_s), num_micro)
    assert predicted_s == pytest.approx(scheduled_s(stages_s, trip_s, num_micro), rel=0.2)


@pytest.mark.parametrize("given", [(4, 4, 0), (3, 3, 0), (4, 0), (8, 0, 0, 0), (5, 1, 0)])
def test_all_devices_take_part_in_a_batch_with_two_samples_for_each(given):
    planned = dict(zip("abcd", given, strict=False))
    shares = shares_with_all(planned, [Device(name, 0.0, 1.0, 64) for name in planned])
    assert (min(shares.values()), sum(shares.values())) == (2, sum(given))
