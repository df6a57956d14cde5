"""Tests the analysis of the planner benchmark."""

from __future__ import annotations

import math
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from benchmarks.planner.analysis import (
    error,
    judged,
    met_s,
    plans,
    recovered,
    switched,
)
from benchmarks.planner.ratios import closest, compared, in_order, limit_s, soonest

HERE = {"part": "run", "size": "small", "skew": "equal", "mbit": 10.0, "seed": 0}
CELL = ("small", "equal", 10.0)


def event(kind: str, time_s: float, **fields: Any) -> dict[str, Any]:
    return {"kind": kind, "time_s": time_s, **fields}


def decision(time_s: float, shares: dict[str, int], strategy: str = "s", **fields: Any) -> Any:
    device = {"overhead_s": 0.0, "per_sample_s": 0.01, "max_batch": 64, "failures_per_s": 0.0}
    devices = [{**device, "name": name} for name in ("a", "b", "c")]
    world = {"devices": devices, "links": [], "batch": 42, "num_train": 420, "meeting_s": 0.0}
    world |= {"chain": [], "learned": [], "time_factors": [], "cut_off": []}
    chosen = {"strategy": strategy, "shares": shares, "round_s": 1.0, **fields}
    return event("decision", time_s, chosen=chosen, world=world)


def work(time_s: float, last_round: int, member: str = "a") -> dict[str, Any]:
    return event("work", time_s, member=member, last_round=last_round, num_samples=14)


def run(arm: str, seconds: float | None, **fields: Any) -> dict[str, Any]:
    return {**HERE, "arm": arm, "seconds": seconds, **fields}


@given(st.floats(0.1, 2.0), st.floats(1.0, 50.0), st.floats(0.2, 0.9))
def test_a_loss_that_falls_by_the_logarithm_is_met_where_it_is(
    slope: float, first_s: float, part: float
) -> None:
    scores_s = [first_s * 2**k for k in range(5)]
    points = [(0.0, 9.0), *((s, 5.0 - slope * math.log(s)) for s in scores_s)]
    met_at_s = first_s * 16**part
    assert met_s(points, 5.0 - slope * math.log(met_at_s)) == pytest.approx(met_at_s)


def test_a_promise_that_holds_has_no_error_whatever_is_scored_between() -> None:
    reports = [work(10.0 + k + 0.5 * (k > 5), k) for k in range(11)]
    events = [decision(9.5, {"a": 42}), *reports, event("scores", 15.7, seconds=0.5)]
    [plan] = plans(events)
    assert plan["achieved_s"] == pytest.approx(1.0)
    assert error(plan) == pytest.approx(0.0)


def test_rounds_belong_to_the_plan_under_which_they_ran() -> None:
    slow, fast = [work(1.0 + 2 * k, k) for k in range(5)], [work(11 + k, 9 + k) for k in range(5)]
    events = [decision(0.0, {"a": 42}), *slow, decision(10.0, {"a": 42}), *fast]
    assert [plan["achieved_s"] for plan in plans(events)] == [2.0, 1.0]
    assert judged({"plans": plans(events)}) == {"first": 0.5, "last": 0.0}


def test_too_few_rounds_judge_no_promise() -> None:
    [plan] = plans([decision(0.0, {"a": 42}), work(1.0, 1), work(2.0, 2)])
    assert plan["achieved_s"] is None
    assert judged({"plans": [plan]}) == {"first": None, "last": None}


def test_shares_are_right_again_with_the_first_block_near_the_best_of_the_new_speeds() -> None:
    equal, better = ({"a": 14, "b": b, "c": 28 - b} for b in (14, 9))
    best = {"a": 18, "b": 6, "c": 18}
    events = [decision(0.0, equal), work(9.0, 20)]
    for number, shares in enumerate([equal, equal, better, best]):
        events.append(event("block", 10.5 + number, first_round=22 + number, shares=shares))
    found = recovered(events, 10.0, "b", 3.0)
    assert (found["rounds"], found["seconds"], found["shares"]) == (4, 3.5, best)
    assert found["over_at_last"] == pytest.approx(0.0)
    never = recovered(events[:-1], 10.0, "b", 3.0)
    assert (never["rounds"], never["over_at_last"]) == (None, pytest.approx(0.5))


def test_members_that_take_fewer_steps_are_judged_by_the_best_of_such_plans() -> None:
    equal, best = {"a": 14, "b": 14, "c": 14}, {"a": 18, "b": 6, "c": 18}
    before = [decision(0.0, equal), work(9.0, 20), work(9.5, 21)]
    told = {"first_round": 25, "shares": best, "batch": 18}
    late = event("block", 10.5, first_round=23, shares=equal, batch=14)
    found = recovered([*before, late, event("block", 12.0, **told)], 10.1, "b", 3.0)
    assert found["over_at_last"] == pytest.approx(0.0)
    assert (found["rounds"], found["shares"]) == (2, best)  # 22 had ended when it was slowed


def test_a_strategy_is_changed_when_it_or_its_members_are_others() -> None:
    both = [decision(0.0, {"a": 1, "b": 1}), work(9.0, 20), work(12.0, 23)]
    alike = decision(11.0, {"a": 2, "b": 1})
    other = decision(12.5, {"a": 1, "b": 1}, strategy="t")
    fewer = decision(12.5, {"a": 1})
    assert switched([*both, alike], 10.0)["to"] is None
    assert switched([*both, alike, other], 10.0) == {
        "from": "s on a, b", "to": "t on a, b", "seconds": 2.5, "rounds": 3,
    }  # fmt: skip
    assert switched([*both, alike, fewer], 10.0)["to"] == "s on a"


def test_what_did_best_is_tried_first_and_bounds_what_follows() -> None:
    found = [run("a", None), run("b", 4.0), run("c", 3.0)]
    assert in_order(["a", "b", "c", "d"], found, "small") == ["c", "b", "a", "d"]
    assert limit_s(found, 2.0, 60.0) == 6.0


def test_an_arm_that_failed_once_is_not_the_best() -> None:
    assert soonest([run("a", 1.0), run("a", None, limit_s=9.0), run("b", 5.0)]) == ("b", 5.0)


def test_where_no_fixed_strategy_came_in_time_the_ratio_is_an_upper_bound() -> None:
    found = [run("auto", 6.0), run("a", None, limit_s=7.5), run("b", None, failed="torn")]
    assert compared(found, CELL)["over_best"] == pytest.approx(0.8)


def test_the_rival_of_a_final_is_the_soonest_or_else_the_nearest() -> None:
    def late(arm, *times_s):
        return run(arm, None, limit_s=9.0, points=[*zip((0, *times_s), (4, 3, 2.8), strict=False)])

    found = [late("a", 4.0, 8.0), late("b", 2.5, 5.0), late("c", 8.0), run("d", None, failed="x")]
    assert closest(found) == "b"
    assert closest([*found, run("e", 6.0, points=[(0, 4), (3.0, 2.5), (7.0, 2.0)])]) == "e"


def test_ratios_are_those_of_arms_that_ran_at_the_same_time() -> None:
    found = [run("auto", 6.0), run("a", 12.0), run("single", 6.0)]
    found += [run("auto", 9.0, part="final", rival=run(*r)) for r in (("a", 10), ("single", 18))]
    found += [run("auto", 9.0, part="final", rival=run("a", None, failed="torn"))]
    row = compared(found, CELL)
    assert (row["over_best"], row["over_single"]) == (0.9, 0.5)


def test_a_round_of_asynchronous_members_is_one_push_of_each() -> None:
    strategy = "chain(DyLU(1), Push(), Outer(1.0))"
    decided = decision(0.0, dict.fromkeys("abc", 14), strategy, samples_per_round=42)
    pushes = [work(1.0 + k // 3, 1 + k, "abc"[k % 3]) for k in range(15)]
    (plan,) = plans([decided, *pushes])
    assert (plan["achieved_s"], plan["num_rounds"]) == (1.0, 4)
