"""Deviating members are found whatever the shares and the noise, healthy ones never."""

from __future__ import annotations

import numpy as np
import pytest

from coterie.planner.cost.member_trust import (
    MIN_TRUST,
    UpdateNorms,
    UpdateStats,
    find_outliers,
)

NUM_VALUES = 200


def update_stats(
    shares: dict[str, int], factors: dict[str, float], noise: float, num_reports: int, seed: int
) -> dict[str, UpdateStats]:
    """Reports of members whose gradients are noisy as their shares say, times a factor."""
    rng, whole = np.random.default_rng(seed), sum(shares.values())
    true = np.full(NUM_VALUES, NUM_VALUES**-0.5)
    found = {name: UpdateStats() for name in shares}
    for _ in range(num_reports):
        rows = {
            name: factors.get(name, 1.0)
            * (true + rng.normal(0.0, noise * (NUM_VALUES * b) ** -0.5, NUM_VALUES))
            for name, b in shares.items()
        }
        mean = sum(shares[name] * row for name, row in rows.items()) / whole
        for name, row in rows.items():
            b = shares[name]
            found[name].add(UpdateNorms(row @ row, mean @ mean, row @ mean, b, b / whole))
    return found


SHARES = {"a": 100, "b": 30, "c": 8, "d": 3}


@pytest.mark.parametrize("noise", [0.0, 3.0, 100.0])
def test_healthy_members_with_unequal_shares_are_no_outliers(noise):
    for seed in range(30):
        assert find_outliers(update_stats(SHARES, {}, noise, num_reports=40, seed=seed)) == {}


@pytest.mark.parametrize("bad", ["b", "c", "d"])
@pytest.mark.parametrize("noise", [0.0, 3.0])
def test_a_member_with_reversed_updates_gets_no_weight(bad, noise):
    found = find_outliers(update_stats(SHARES, {bad: -1.0}, noise, num_reports=40, seed=1))
    assert {name: trust for name, (trust, _) in found.items()} == {bad: 0.0}


@pytest.mark.parametrize("factor", [20.0, 1_000.0, -1_000.0])
def test_a_member_with_much_longer_updates_gets_little_weight(factor):
    found = find_outliers(update_stats(SHARES, {"b": factor}, 3.0, num_reports=8, seed=1))
    assert found.keys() == {"b"}
    assert found["b"][0] < MIN_TRUST


def test_a_minority_is_found_one_by_one_but_not_one_half_of_the_members():
    five = dict.fromkeys("abcde", 10)
    assert find_outliers(update_stats(five, {"a": -1, "b": -1}, 1.0, 40, seed=1)).keys() < {
        "a",
        "b",
    }
    assert (
        find_outliers(update_stats(dict.fromkeys("abcd", 10), {"a": -1, "b": -1}, 1.0, 40, seed=1))
        == {}
    )


def test_faster_members_with_dynamic_steps_may_have_longer_updates():
    steps = {name: float(b) for name, b in {"a": 100, "b": 10, "c": 8}.items()}
    found = update_stats({"a": 100, "b": 10, "c": 8}, steps, 0.0, num_reports=8, seed=1)
    assert find_outliers(found, has_dynamic_steps=True) == {}
    assert "a" in find_outliers(found)


def test_a_few_reports_are_not_enough():
    assert find_outliers(update_stats(SHARES, {"b": 1_000.0}, 1.0, num_reports=2, seed=1)) == {}


def test_noise_that_compression_has_biased_slightly_is_not_opposed():
    stats = {name: UpdateStats() for name in "abcd"}
    for _ in range(20):
        for name, each in stats.items():
            each.add(UpdateNorms(4.0, 1.0, 0.99 if name == "a" else 1.0, 8, 1 / 4))
    assert not find_outliers(stats)
