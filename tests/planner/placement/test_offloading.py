"""Offloading finds the convex optimum at any load, and refuses impossible input."""

from __future__ import annotations

import math

import numpy as np
import pytest

from coterie.errors import JobError
from coterie.planner.placement.offloading import ServingSite, expected_s, offload
from tests.support.oracles.offloading import cluster, convex_optimum

NUM_CLUSTERS = 300


@pytest.mark.slow
def test_the_result_equals_the_convex_optimum():
    ratios = []
    for seed in range(NUM_CLUSTERS):
        sites, requests_per_s = cluster(seed)
        ours = offload(sites, requests_per_s)
        assert sum(ours.fractions.values()) == pytest.approx(1.0)
        assert ours.expected_s == pytest.approx(expected_s(sites, ours.fractions, requests_per_s))
        ratios.append(ours.expected_s / convex_optimum(sites, requests_per_s))
    assert max(ratios) <= 1 + 1e-6
    assert np.median(ratios) >= 1 - 1e-6


@pytest.mark.parametrize("left", [1e-3, 1e-6, 1e-9, 1e-12])
def test_near_saturation_free_capacity_follows_the_square_roots_of_speeds(left):
    # ν is then so large that c and 1/μ vanish beside it: freeᵢ ∝ √μᵢ.
    sites = [ServingSite("a", 1.0), ServingSite("b", 4.0, 0.5), ServingSite("c", 9.0)]
    ours = offload(sites, 14.0 - left)
    left = 14.0 - (14.0 - left)
    exact = sum(mu / 14 / (left * math.sqrt(mu) / 6) for mu in (1, 4, 9))
    assert ours.expected_s == pytest.approx(exact, rel=max(1e-9, 3 * left))


@pytest.mark.parametrize("requests_per_s", [1e-3, 1e-9, 1e-15, 1e-200])
def test_without_load_one_site_is_best_and_both_formulas_agree(requests_per_s):
    ours = offload([ServingSite("near", 5.0), ServingSite("far", 50.0, 0.3)], requests_per_s)
    assert ours.fractions == {"near": 1.0, "far": 0.0}
    assert ours.expected_s == pytest.approx(ours.no_load_s, rel=1e-3)
    assert ours.no_load_s == 0.2


def test_equal_sites_share_equally():
    parts = offload(
        [ServingSite("a", 3.0), ServingSite("b", 3.0), ServingSite("c", 3.0)], 6.0
    ).fractions
    assert list(parts.values()) == pytest.approx([1 / 3] * 3)


def test_identical_sites_can_be_given_once():
    apart = [ServingSite("a", 3.0, 0.1), *(ServingSite(f"b{i}", 2.0, 0.2) for i in range(5))]
    together = [ServingSite("a", 3.0, 0.1), ServingSite("b", 2.0, 0.2, num_sites=5)]
    ours, theirs = offload(together, 11.0), offload(apart, 11.0)
    assert ours.expected_s == pytest.approx(theirs.expected_s)
    assert ours.fractions["b"] == pytest.approx(5 * theirs.fractions["b0"])
    assert expected_s(together, ours.fractions, 11.0) == pytest.approx(ours.expected_s)
    with pytest.raises(JobError, match="can serve 13 requests"):
        offload(together, 13.0)


def test_an_unreachable_site_gets_no_requests():
    sites = [ServingSite("here", 2.0), ServingSite("cut off", 1e6, math.inf)]
    assert offload(sites, 1.0).fractions == {"here": 1.0, "cut off": 0.0}
    with pytest.raises(JobError, match="can serve 2 requests"):
        offload(sites, 2.0)


@pytest.mark.parametrize(
    ("sites", "requests_per_s", "message"),
    [
        ([], 1.0, "no site that can serve"),
        (
            [ServingSite("a", 1.0), ServingSite("b", 2.0)],
            3.0,
            "can serve 3 requests .* not enough for 3. Add",
        ),
        ([ServingSite("a", 0.0)], 0.1, "rate of 'a' .* positive, but is 0.0"),
        ([ServingSite("a", math.nan)], 0.1, "but is nan"),
        ([ServingSite("a", 1.0, -0.1)], 0.1, "transfer time of 'a' must be at least 0 s"),
        ([ServingSite("a", 1.0, math.inf)], 0.1, "can serve 0 requests"),
        ([ServingSite("a", 1.0)], -1.0, "must be finite and at least 0, but is -1.0"),
        ([ServingSite("a", 1.0), ServingSite("a", 1.0)], 0.1, "Several sites are named a"),
    ],
)
def test_impossible_input_is_refused(sites, requests_per_s, message):
    with pytest.raises(JobError, match=message):
        offload(sites, requests_per_s)
