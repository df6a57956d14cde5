"""A large gain changes a plan, and noise does not."""

from __future__ import annotations

import math
from dataclasses import replace

import pytest

from coterie.cluster.transport.control import messages
from coterie.planner.cost.goodput import predict
from coterie.planner.decide import decide
from coterie.planner.partition.batch_shares import exact_shares
from coterie.rounds.coordinator.decisions.preferences import (
    MIN_CHANGE_GAIN,
    prefer_current,
    refine_first_decision,
)
from coterie.rounds.coordinator.decisions.replanning import (
    REPLAN_INTERVAL_S,
    is_everyone_working,
    track_efficiency,
    usable_strategies,
)
from coterie.sync import recipes
from coterie.types import Layout
from coterie.world import Device, Link, World
from tests.support.coordinator_harness import SCRIPT_JOB
from tests.support.refusals import refusal

LAYOUT = Layout(("w",), ((1_000, 1_000),))
ENDLESS = {"epochs": 1e4}
THREE_OF_A_SLOW_MACHINE = ((0.01031, 8.519e-4), (0.0138, 2.2291e-3), (0.03043, 4.7207e-3))


def world(bytes_per_s, per_sample_s=(0.001, 0.001, 0.002)):
    devices = tuple(Device(f"d{i}", 0.001, c, 512) for i, c in enumerate(per_sample_s))
    pairs = (("d0", "d1"), ("d0", "d2"), ("d1", "d2"))
    return World(devices, tuple(Link(a, b, 1e-4, bytes_per_s) for a, b in pairs), 128, 100_000)


def all_together(w, strategy):
    return predict(w, LAYOUT, strategy, exact_shares(w.batch, w.devices))


def test_a_small_gain_keeps_the_current_strategy():
    decision = decide(replace(world(1e9), allows_timed=False), LAYOUT, 2, "speeds have changed")
    now = recipes.all_reduce_fp16()
    kept = prefer_current(decision, LAYOUT, now)
    gain = decision.chosen.goodput_per_s / all_together(decision.world, now).goodput_per_s - 1
    assert 0 < gain < MIN_CHANGE_GAIN
    assert kept.chosen.strategy == repr(now)
    assert kept.rejected[0] == decision.chosen
    assert f"is predicted to gain {gain:.1%}" in kept.reasons[0]


def test_a_large_gain_changes_the_current_strategy():
    decision = decide(world(1e6), LAYOUT, 2, "the links became slow")
    assert prefer_current(decision, LAYOUT, recipes.all_reduce()) == decision
    gain = decision.chosen.goodput_per_s
    assert (
        gain
        > (1 + MIN_CHANGE_GAIN) * all_together(decision.world, recipes.all_reduce()).goodput_per_s
    )


def test_no_member_is_left_out_for_a_small_gain():
    near = world(1e9, per_sample_s=(0.001, 0.001, 0.055))
    decision = decide(near, LAYOUT, 1, "first plan", candidates=(recipes.all_reduce(),))
    kept = prefer_current(decision, LAYOUT, None)
    together = all_together(near, recipes.all_reduce())
    assert decision.chosen.shares.keys() == {"d0", "d1"}
    assert decision.chosen.goodput_per_s < (1 + MIN_CHANGE_GAIN) * together.goodput_per_s
    assert kept.chosen.shares.keys() == {"d0", "d1", "d2"}


def test_another_strategy_is_preferred_to_leaving_out_a_member():
    """Local steps hide a device's overhead, for which every step of an all-reduce would wait."""
    devices = tuple(Device(f"d{i}", o, c, 512) for i, (o, c) in enumerate(THREE_OF_A_SLOW_MACHINE))
    near, far = Link("d0", "d1", 6e-4, 5.4e7), Link("d0", "d2", 8e-4, 2.3e7)
    slow = World(devices, (near, far, Link("d1", "d2", 7e-3, 3.7e7)), 256, 1_437)
    layout = Layout(("w",), ((50_000,),))
    decision = decide(slow, layout, 1, "first plan")
    assert decision.chosen.shares.keys() == {"d0", "d1"}
    kept = prefer_current(decision, layout, None)
    assert kept.chosen.shares.keys() == {"d0", "d1", "d2"}
    assert kept.chosen in decision.rejected
    assert kept.chosen.goodput_per_s > decision.chosen.goodput_per_s / (1 + MIN_CHANGE_GAIN)


def test_a_member_is_left_out_for_a_large_gain():
    far = world(1e9)
    slow_roads = tuple(Link(a, "d2", 0.2, 1e6) for a in ("d0", "d1"))
    decision = decide(far.with_links(slow_roads), LAYOUT, 1, "", candidates=(recipes.all_reduce(),))
    assert decision.chosen.shares.keys() == {"d0", "d1"}
    assert prefer_current(decision, LAYOUT, None) == decision


def test_a_first_decision_with_all_members_is_kept():
    decision = decide(world(1e9), LAYOUT, 1, "first plan")
    assert prefer_current(decision, LAYOUT, None) == decision


@pytest.mark.parametrize("slow_s", [0.06, 0.022])
def test_a_small_gain_over_one_device_does_not_start_a_group(slow_s):
    near = world(1e9, per_sample_s=(0.001, slow_s, slow_s))
    decision = decide(near, LAYOUT, 1, "first plan", candidates=(recipes.all_reduce(),))
    first = refine_first_decision(decision, LAYOUT)
    assert first.chosen.shares.keys() == {"d0"}
    assert decision.chosen.goodput_per_s < (1 + MIN_CHANGE_GAIN) * first.chosen.goodput_per_s
    assert first.chosen not in first.rejected
    assert decision.chosen in (first.chosen, first.rejected[0])


def test_a_gain_that_rests_on_an_unmeasured_long_synchronisation_does_not_start_a_group():
    devices = Device("d0", 0.12, 0.055), Device("d1", 0.45, 0.097), Device("d2", 0.65, 0.216)
    links = tuple(Link(a, b, 1e-3, 2.4e6) for a, b in (("d0", "d1"), ("d0", "d2"), ("d1", "d2")))
    layout = Layout(("w",), ((22_000_000,),))
    decision = decide(
        World(devices, links, 48, 768, allows_timed=False, trades_quality=True),
        layout,
        1,
        "first plan",
    )
    first = refine_first_decision(decision, layout)
    assert decision.chosen.goodput_per_s > (1 + MIN_CHANGE_GAIN) * first.chosen.goodput_per_s
    assert first.chosen.shares.keys() == {"d0"}
    assert "if synchronising is slower than predicted" in first.reasons[0]


def test_one_device_alone_is_not_chosen_where_others_help_a_lot():
    decision = decide(world(1e10), LAYOUT, 1, "first plan")
    chosen = refine_first_decision(decision, LAYOUT).chosen
    assert chosen.shares.keys() == {"d0", "d1", "d2"}
    assert "Timed" in decision.chosen.strategy
    assert chosen.strategy == "chain(Reduce())"  # It is exact, and hardly slower.


def test_statistical_efficiency_is_logged_when_the_strategy_changes(harness):
    h = harness(until=ENDLESS, strategy="local-sgd(8)")
    h.run_until_training()
    run = h.run
    for training_run, falls in ((run.planning.strategy, 0.1), (recipes.all_reduce(), 0.8)):
        run.planning.plan = replace(run.planning.plan, strategy=repr(training_run))
        track_efficiency(run)
        for _ in range(60):
            run.measurements.efficiency.add_loss(
                5 - falls * math.log(run.measurements.efficiency.effective_samples + 100), 100
            )
    run.planning.plan = replace(run.planning.plan, strategy=repr(recipes.all_reduce_int8()))
    track_efficiency(run)
    result = [fields for kind, fields in run.outbox.events if kind == "kept"]
    assert [each["strategy"] for each in result] == ["chain(Every(8), Reduce(), Outer(1.0))"]
    assert result[0]["measured"] < result[0]["believed"]
    assert "of all-reduce's progress per sample" in result[0]["text"]
    assert run.world.learned == run.measurements.efficiency.estimates != ()


def test_steady_speeds_never_change_a_plan(harness):
    h = harness(until=ENDLESS, strategy="auto")
    h.default_sample_s = 0.01
    h.run_until_training()
    h.run_until(lambda: h.now_s > 10 * REPLAN_INTERVAL_S)
    assert len(h.events_of("decision")) == len(h.memberships) == 1
    assert h.events_of("pace")


def test_a_changed_speed_changes_the_shares_and_says_why(harness):
    h = harness(until=ENDLESS)
    h.default_sample_s = 0.01
    h.run_until_training()
    before = dict(h.run.planning.plan.shares)
    h.sample_s["b"] = 0.03
    h.run_until(lambda: len(h.events_of("decision")) > 1)
    h.run_until(
        lambda: h.now_s > h.run.planning.last_replan_check_s + 6 * REPLAN_INTERVAL_S or h.now_s > 60
    )
    after = h.run.planning.plan.shares
    assert h.events_of("decision")[1]["cause"] == "measured speeds changed"
    assert after["b"] < 0.6 * before["b"]
    assert sum(after.values()) == 32
    assert len(h.memberships) == 1


def test_expensive_synchronisations_increase_local_steps(harness):
    h = harness(until=ENDLESS, strategy="auto", trade_quality=True)
    h.num_train = 64_000
    h.run_until_training()
    short = h.run.planning.strategy.steps_per_sync
    h.sync_s = 0.5
    h.run_until(lambda: len(h.events_of("decision")) > 1 and h.now_s > 30)
    assert h.run.planning.strategy.steps_per_sync > 4 * short
    assert h.run.planning.plan.shares.keys() == {"a", "b", "c"}


def with_closure(harness, collects_samples=False, **settings):
    h = harness(2, strategy="auto", until=ENDLESS, **settings)
    for name in "ab":
        h.send_hello(name)
        ready = h.task_ready(needs_closure=True)
        h.send(name, ready.model_copy(update={"collects_samples": collects_samples}))
    h.run_until_sent(messages.Block)
    return h


def test_an_optimizer_with_a_closure_trains_on_one_agent_at_a_time(harness):
    h = with_closure(harness)
    h.run_until(lambda: h.now_s > 10)
    (first,) = h.run.planning.plan.shares
    assert "trade_quality" in " ".join(h.run.planning.decisions[0].reasons)
    h.kill(first)
    h.run_until(lambda: first not in h.run.planning.plan.shares)
    assert {len(each.chosen.shares) for each in h.run.planning.decisions} == {1}


def test_an_optimizer_with_a_closure_refuses_to_use_all_agents_unasked(harness):
    with pytest.raises(AssertionError, match="set trade_quality=true"):
        with_closure(harness, agents={"use_all": True})


@pytest.mark.parametrize("given", [{"trade_quality": True}, {"collects_samples": True}])
def test_an_optimizer_with_a_closure_may_use_local_steps(harness, given):
    h = with_closure(harness, **given)
    assert len(h.run.planning.plan.shares) == 2
    assert h.run.planning.strategy.has_local_steps
    assert all(s.has_local_steps for s in usable_strategies(h.run))


def test_an_optimizer_with_a_closure_refuses_shared_gradients(harness):
    h = harness(1)
    h.send_hello("a")
    h.send("a", h.task_ready(needs_closure=True))
    with pytest.raises(AssertionError, match=refusal("closure/strategy")):
        h.run_until_sent(messages.Block)


KERAS = {"counts_steps": True, "needs_common_steps": True}


def test_a_keras_script_gets_no_local_steps(harness):
    h = harness(2, **SCRIPT_JOB | {"strategy": "auto"})
    h.num_script_epochs = 1
    for name in "ab":
        h.send_hello(name)
        h.send(name, h.task_ready().model_copy(update=KERAS))
    h.run_until_sent(messages.Block)
    assert {each.has_common_steps for each in usable_strategies(h.run)} == {True}


def test_a_keras_script_refuses_local_steps(harness):
    h = harness(1, strategy="local-sgd(8)")
    h.send_hello("a")
    h.send("a", h.task_ready().model_copy(update=KERAS))
    with pytest.raises(AssertionError, match=refusal("keras/strategy")):
        h.run_until_sent(messages.Block)


def test_a_falling_learning_rate_excludes_outer_momentum(harness):
    h = harness(2, strategy="auto", trade_quality=True)
    for name in "ab":
        h.send_hello(name)
        h.send(name, h.task_ready().model_copy(update={"rates_fall": True}))
    h.run_until_sent(messages.Block)
    assert h.run.planning.strategy.momentum == 0
    assert any(s.has_local_steps for s in usable_strategies(h.run))
    assert not any(s.momentum for s in usable_strategies(h.run))


@pytest.mark.parametrize("strategy", ["diloco(8)", "fed-adam(8)"])
def test_a_falling_learning_rate_refuses_outer_momentum(harness, strategy):
    h = harness(1, strategy=strategy)
    h.send_hello("a")
    h.send("a", h.task_ready().model_copy(update={"rates_fall": True}))
    with pytest.raises(AssertionError, match=refusal("falling-rate/strategy")):
        h.run_until_sent(messages.Block)


def test_everyone_works_unless_an_agent_is_missing_or_new(harness):
    h = harness(until=ENDLESS, strategy="auto")
    h.sample_s["c"] = 1.0
    h.connect().run_until_sent(messages.Block)
    assert h.run.planning.left_out == {"c"}
    assert is_everyone_working(h.run)
    h.kill("c")
    assert not is_everyone_working(h.run)
    h.send_hello("d")
    assert not is_everyone_working(h.run)


def test_the_outcome_of_a_decision_is_logged_with_the_next(harness):
    h = harness(until=ENDLESS).run_until_training()
    h.run_until(lambda: h.run.progress.ledger.committed > 200)
    h.kill("c")
    h.run_until(lambda: len(h.events_of("decision")) == 2)
    (outcome,) = h.events_of("outcome")
    assert outcome["decision"] == 1
    assert outcome["predicted_per_s"] == h.events_of("decision")[0]["chosen"]["throughput_per_s"]
    assert outcome["error"] == pytest.approx(0.0, abs=0.1)


def test_no_decision_follows_a_stop(harness):
    h = harness(until=ENDLESS).run_until_training()
    h.stop()
    h.kill("c")
    h.run_to_end()
    assert len(h.events_of("decision")) == 1


def test_worker_groups_without_a_newcomer_are_replaced():
    decision = decide(world(1e6), LAYOUT, 2, "d2 came")
    assert prefer_current(decision, LAYOUT, recipes.hierarchical(8, (("d0",), ("d1",)))) == decision


@pytest.mark.parametrize("strategy", ["auto", "diloco(8)", "dylu(8)", "power-sgd(2)"])
def test_a_slow_agent_takes_part_if_the_job_uses_all(harness, strategy):
    def first_members(**agents):
        h = harness(until=ENDLESS, strategy=strategy, agents={"local": 3, **agents})
        h.sample_s["c"] = 1.0
        h.connect().run_until_sent(messages.Block)
        return h.run.planning.plan.shares.keys()

    assert "c" not in first_members()
    assert first_members(use_all=True) == {"a", "b", "c"}


@pytest.mark.parametrize(
    ("strategy", "effect"),
    [("all-reduce", "has no effect"), ("power-sgd(2)", "alters the updates but saves no time")],
)
def test_a_requested_strategy_that_exchanges_nothing_is_reported(harness, strategy, effect):
    h = harness(until=ENDLESS, strategy=strategy)
    h.sample_s |= {"b": 1.0, "c": 1.0}
    h.connect().run_until_sent(messages.Block)
    assert len(h.run.planning.plan.shares) == 1
    (warning,) = h.events_of("warning")
    assert f"{strategy} {effect}, because a is faster alone" in warning["text"]


def test_an_optimizer_with_a_closure_refuses_groups_that_share_gradients(harness):
    h = harness(2, strategy="chain(Every(4), Islands((('a', 'b'),)), Reduce(), Outer(1.0))")
    for name in "ab":
        h.send_hello(name)
        h.send(name, h.task_ready(needs_closure=True))
    with pytest.raises(AssertionError, match="cannot step on a shared gradient"):
        h.run_until_sent(messages.Block)
