"""Blocks move between stages only for a lasting gain that is worth the pause."""

import random
from dataclasses import replace

import pytest

from coterie.split.planning.plan import Search, plan_split
from coterie.split.planning.rebalance import Evidence, Period, calibrated, rebalance
from tests.support.split_plans import LORA, MODEL, SHARING, machines

ROOMY = machines(16, 16, 16)
PLAN = plan_split(MODEL, LORA, ROOMY, 3)


def period(*slowdowns, plan=PLAN, cluster=ROOMY, size=MODEL):
    real = calibrated(cluster, {f"m{n}": each for n, each in enumerate(slowdowns)})
    search = Search(size, LORA)
    token_s = {name: s / plan.micro_tokens for name, s in search.stage_seconds(plan, real).items()}
    return Period(search.step_s(plan, real), 1, token_s)


def decide(periods, plan=PLAN, cluster=ROOMY, size=MODEL, **changes):
    return rebalance(size, LORA, cluster, plan, replace(Evidence(periods, 10.0, 1e6), **changes))


def test_a_slow_agent_gives_up_blocks_once():
    found = decide([period(1, 2, 1)] * 3)
    assert len(found.plan.shards[1].blocks) < len(PLAN.shards[1].blocks)
    assert found.slowdowns == pytest.approx({"m0": 1, "m1": 2, "m2": 1})
    assert "Moving takes about 10 s" in found.plan.reasons[1]
    assert decide([period(1, 2, 1, plan=found.plan)] * 9, found.plan) is None
    assert plan_split(MODEL, LORA, calibrated(ROOMY, found.slowdowns), 3, found.plan) is found.plan


def test_noise_and_brief_load_move_nothing():
    rng, plan = random.Random(0), decide([period(1, 2, 1)] * 3).plan
    noisy = [period(*(n * rng.uniform(0.9, 1.1) for n in (1, 2, 1)), plan=plan) for _ in range(60)]
    assert not any(decide(noisy[:n], plan) for n in range(0, 60, 3))
    assert decide([*noisy, *[period(5, 2, 1, plan=plan)] * 2], plan) is None


@pytest.mark.parametrize("changes", [{"move_s": 5000.0}, {"num_attempts": 1}])
def test_a_costly_or_repeated_move_needs_longer_evidence(changes):
    assert decide([period(1, 2, 1)] * 3, **changes) is None
    assert decide([period(1, 2, 1)] * 30, **changes)


def test_nothing_moves_near_the_end_or_when_steps_wait_for_something_else():
    assert decide([period(1, 2, 1)] * 3, remaining_s=20.0) is None
    assert decide([replace(period(1, 2, 1), seconds=1e5)] * 3) is None


@pytest.mark.parametrize(("size", "gb"), [(MODEL, 2.2), (SHARING, 16)])
@pytest.mark.parametrize("slowdowns", [(9, 1, 1), (1, 9, 1), (1, 1, 9)])
def test_moves_respect_memory_and_valid_cuts(size, gb, slowdowns):
    cluster = machines(gb, gb, gb)
    setting = {"plan": plan_split(size, LORA, cluster, 3), "cluster": cluster, "size": size}
    plan = decide([period(*slowdowns, **setting)] * 3, **setting).plan
    assert [block for shard in plan.shards for block in shard.blocks] == [*range(24)]
    assert all(each.peak_bytes <= gb * 1e9 and each.shard.stop in size.cuts for each in plan.stages)


def test_a_slow_replica_gets_a_smaller_share():
    setting = {"plan": plan_split(MODEL, LORA, ROOMY[:2], 1), "cluster": ROOMY[:2]}
    first, second = decide([period(1, 3, **setting)] * 3, **setting).plan.shares
    assert first > second


def test_only_spare_memory_goes_to_snapshots_and_to_running_ahead():
    full = replace(LORA, trains_all=True)
    roomy, tight = (plan_split(MODEL, full, machines(gb), 1).stages[0] for gb in (64, 40))
    assert (roomy.copies_state, tight.copies_state) == (True, False)
    assert roomy.peak_bytes - tight.peak_bytes == 3 * 4 * MODEL.params
    assert [stage.num_in_flight for stage in PLAN.stages] == [5, 3, 1]
    careful = plan_split(MODEL, replace(LORA, always_recomputes=True), ROOMY, 3).stages[0]
    assert (careful.num_in_flight, careful.copies_state) == (4, False)
