"""The lookup and the choice of draft lengths, in simulated time."""

import random

import pytest

from coterie.llm.generation.speculation.lookup import Lookup
from coterie.llm.generation.speculation.policy import PassCosts, plan_drafts

TEXT = random.Random(0).choices(range(60_000), k=2000)
NOISE = random.Random(0).choices(range(30), k=2000)  # has many matches, which predict nothing


def speedup(prompt, response, pass_s, costs=None):
    """Generate a known response with noisy times, and compare that with plain passes."""
    tokens, length, total_s = prompt + response, len(prompt), 0.0
    lookup, costs, chance = Lookup(), costs or PassCosts(1), random.Random(0)
    while length < len(tokens):
        lookup.follow(tokens[:length])
        (size,) = plan_drafts([lookup.rates(15)], costs.predict(15)).lengths
        draft = lookup.draft(0 if costs.needs_plain_pass else size)
        costs.add_pass(len(draft), pass_s(len(draft)) * chance.lognormvariate(0, 0.05))
        total_s += pass_s(len(draft))
        are_right = (a == b for a, b in zip(draft, tokens[length:], strict=False))
        length += 1 + [*are_right, False].index(False)
    return len(response) * pass_s(0) / total_s


@pytest.mark.parametrize(
    "pass_s",
    [
        lambda n: 1 + 0.01 * n,
        lambda n: 1 + 0.3 * n,
        lambda n: 1 + 1.2 * n,
        lambda n: 3 if n else 1,
        lambda n: 1 if n < 8 else 6,
    ],
    ids=["latency", "mixed", "compute", "slow kernel for several rows", "slow kernel for many"],
)
def test_drafts_approach_the_best_length_and_cost_little_where_they_fail(pass_s):
    best = max((1 + n) / pass_s(n) for n in range(16))
    assert speedup(TEXT, TEXT, pass_s) > max(0.8 * best, 0.95)
    assert speedup(NOISE[:500], NOISE[500:], pass_s) > 0.97


def test_drafting_resumes_after_a_slow_period():
    costs = PassCosts(1)
    speedup(TEXT, TEXT[:200], lambda n: 1 + 5 * n, costs)
    assert speedup(TEXT, TEXT, lambda n: 1, costs) > 4


def test_a_slow_draft_model_is_not_used():
    assert plan_drafts([[0.7] * 8], [1.0] * 9, step_cost=0.1).lengths == [4]
    assert plan_drafts([[0.7] * 8], [1.0] * 9, step_cost=0.7).lengths == [0]


@pytest.mark.parametrize(
    ("tokens", "draft"),
    [([1], ()), ([1, 2], ()), ([7, 7], (7, 7, 7)), ([1, 2, 1, 3, 1], (3, 1, 3))],
)
def test_the_lookup_continues_the_latest_match(tokens, draft):
    lookup = Lookup()
    lookup.follow(tokens)
    assert (lookup.draft(3), len(lookup.rates(3))) == (draft, len(draft))
