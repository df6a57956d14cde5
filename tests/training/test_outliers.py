"""Which sequences of sizes make an agent an outlier."""

from __future__ import annotations

import random

import pytest
import torch

from coterie.training.outliers import SizeHistory, Sizes


def find_outliers(rounds, weights=(1, 1, 1), num_verdicts=1):
    """Return the round and rank of each outlier, given the gradient norms of all rounds."""
    histories = [SizeHistory() for _ in weights]
    found = set()
    for number, norms in enumerate(rounds, 1):
        for _ in range(num_verdicts):
            agents = zip(histories, norms, weights, strict=True)
            rows = torch.stack([each.describe(number, Sizes(n), w, 1) for each, n, w in agents])
            found |= {(number, k) for k, each in enumerate(histories) if each.judge(rows, k).reason}
        for each in histories:
            each.num_steps += 1
    return sorted(found)


HEALTHY = [(1, 1, 1)] * 100


@pytest.mark.slow
@pytest.mark.parametrize("num_verdicts", [1, 2])
@pytest.mark.parametrize(
    ("later", "expected"),
    [
        ([(1, 10, 1), (1, 1, 1)], [(101, 1)]),
        ([(1, 4, 1), (1, 1, 1)], []),
        ([(1, 4, 1)] * 3, [(102, 1), (103, 1)]),
        ([(1, 100, 100)] * 3, []),
        ([(1, 100, 1), (100, 1, 1)], [(101, 1)]),
        ([(1, 30, 1), (1, 1, 1)] * 2, [(101, 1), (103, 1)]),
        ([(1, float("inf"), 1)], [(101, 1)]),
    ],
)
def test_large_or_repeated_excesses_of_one_agent_are_outliers(later, expected, num_verdicts):
    assert find_outliers(HEALTHY + later, num_verdicts=num_verdicts) == expected


def test_a_fault_that_grows_slowly_is_found():
    assert find_outliers(HEALTHY + [(1, 1.2**k, 1) for k in range(22)])


def test_a_fault_from_the_first_step_is_found_among_two_agents():
    assert {rank for _, rank in find_outliers([(1, 100)] * 20, (1, 1))} == {1}


def test_a_healthy_agent_is_no_outlier_if_the_only_other_one_sends_tiny_values():
    assert not find_outliers([(1, 1)] * 30 + [(1, 1e-6)] * 600, (1, 1))


@pytest.mark.slow
@pytest.mark.parametrize("weights", [(1, 1), (16, 4, 1)])
def test_heavy_tails_never_make_an_agent_an_outlier_twice_in_a_row(weights):
    rng = random.Random(0)
    rounds = [[rng.paretovariate(2) / each**0.5 for each in weights] for _ in range(3_000)]
    found = find_outliers(rounds, weights)
    assert len(found) <= 2
    assert not {(number + 1, rank) for number, rank in found} & set(found)
