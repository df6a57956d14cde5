"""An update that is computed slab by slab equals the one that the strategy's transforms give."""

import pytest
import torch

from coterie.machine.dependencies.torch_internals import tree_leaves
from coterie.rounds.agents.group import timed_update
from coterie.training.serialization import pack_state
from tests.support.timed_updates import (
    STRATEGIES,
    finish_all,
    members_on,
    run_round,
    start_all,
    step,
)


@pytest.fixture(autouse=True)
def small_slabs(monkeypatch):
    monkeypatch.setattr(timed_update, "CPU_SLAB", 2048)


@pytest.mark.slow
@pytest.mark.parametrize("num", [4, 2, 1])
@pytest.mark.parametrize("strategy", STRATEGIES)
def test_slabs_give_the_result_of_whole_vectors(strategy, num):
    fast, plain = (members_on(["cpu"] * num, strategy) for _ in range(2))
    for seed in range(3):
        for members, kind in (fast, ()), (plain, (timed_update.TimedUpdate,)):
            step(members, seed)
            updates = start_all(members, *kind)
            step(members, seed + 10)
            finish_all(members, updates)
            members[0].products = updates[0].products
    assert len({member.digest() for member in fast}) == 1
    torch.testing.assert_close(fast[0].products, plain[0].products, rtol=1e-2, atol=0)
    for one, other in zip(fast, plain, strict=True):
        for get in (lambda m: m.global_params()), (lambda m: m.learner.vector()):
            # Rounding can move a few values to the next level.
            assert ((get(one) - get(other)).abs() < 1e-4).float().mean() > 0.99


def test_an_aborted_round_leaves_no_trace():
    members = members_on(["cpu"] * 3, depth=1)
    run_round(members, 0)
    before = pack_state([(each.global_params(), each.memory) for each in members])
    step(members, 1)
    finish_all(members, start_all(members), commits=False)
    assert pack_state([(each.global_params(), each.memory) for each in members]) == before


@pytest.mark.parametrize("strategy", STRATEGIES[:2])
def test_an_invalid_update_reaches_neither_the_result_nor_a_residual(strategy):
    members = members_on(["cpu"] * 3, strategy, depth=2)
    members[0].learner.model[-1].bias.data[-1] = torch.nan
    run_round(members, 0)
    state = tree_leaves([(each.global_params(), each.memory) for each in members])
    assert all(each is None or each.isfinite().all() for each in state)


def test_rounds_alternate_between_the_same_vectors():
    members = members_on(["cpu"] * 3, width=4)  # Two agents get an empty part.
    seen = []
    for seed in range(3):
        run_round(members, seed)
        seen.append(tree_leaves((members[0].global_params(), members[0].memory)))
    assert [*map(id, seen[0])] == [*map(id, seen[2])]
