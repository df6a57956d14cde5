"""Shares equal the optimum of a mixed-integer program, solved by HiGHS."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest

from coterie.planner.partition.batch_shares import exact_shares, step_s
from tests.support.oracles.shares import instance, optimum

NUM_INSTANCES = 200


@pytest.mark.slow
@pytest.mark.parametrize("first", range(0, NUM_INSTANCES, 100))
def test_shares_equal_the_mixed_integer_optimum(first):
    for seed in range(first, first + 100):
        total, devices = instance(seed)
        found = step_s(exact_shares(total, devices), devices)
        assert found == pytest.approx(optimum(total, devices), rel=1e-9), f"instance {seed}"


def test_the_instances_include_devices_without_a_share_and_full_memories():
    num_dropped = num_full = 0
    for total, devices in map(instance, range(100)):
        shares = exact_shares(total, devices)
        num_dropped += 0 in shares.values()
        num_full += any(shares[device.name] == device.max_batch for device in devices)
    assert num_dropped > 10
    assert num_full > 10


def test_optimal_shares_stay_optimal_with_less_memory_if_they_fit():
    num_fitting = 0
    for total, devices in map(instance, range(300)):
        shares = exact_shares(total, devices)
        generator = random.Random(total)
        less = [
            replace(d, max_batch=generator.randint(d.max_batch // 2, d.max_batch)) for d in devices
        ]
        if all(shares[device.name] <= device.max_batch for device in less):
            num_fitting += 1
            assert exact_shares(total, less) == shares
    assert num_fitting > 10
