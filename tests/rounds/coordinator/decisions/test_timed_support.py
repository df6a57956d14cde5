"""Which jobs get timed rounds from `auto`, and when it announces a higher loss."""

import pytest

from coterie.rounds.coordinator.decisions.replanning import decide_plan
from tests.support.coordinator_harness import BATCH, SCRIPT_JOB


def first_plan(harness, needs_closure=False, **settings):
    """Plan for agents whose steps hardly get shorter with a smaller batch."""
    h = harness(**{"strategy": "auto", "until": {"epochs": 1e4}} | settings)
    h.allows_timed, h.default_sample_s, h.num_script_epochs = True, 1e-5, 10_000
    for name in h.names:
        h.send_hello(name)
        h.send(name, h.task_ready(needs_closure=needs_closure))
    h.run_until(lambda: h.run.planning.plan)
    return h


def notices(h):
    return [event["text"] for event in h.events_of("note") if "held-out loss" in event["text"]]


def test_a_long_run_begins_with_twice_its_batch_and_without_a_notice(harness):
    h = first_plan(harness)
    assert h.run.planning.strategy.is_timed
    assert h.run.planning.plan.shares == dict.fromkeys("abc", 2 * BATCH // 3)
    assert not notices(h)


@pytest.mark.parametrize(
    "settings",
    [SCRIPT_JOB | {"until": {"epochs": 1e4}}, {"exact": True}, {"needs_closure": True}],
    ids=["script", "exact", "closure"],
)
def test_some_jobs_never_get_timed_rounds(harness, settings):
    planning = first_plan(harness, **settings).run.planning
    assert not planning.strategy.is_timed
    assert sum(planning.plan.shares.values()) == BATCH


@pytest.mark.parametrize(
    ("settings", "has_effect"),
    [
        ({}, True),
        ({"exact": True}, False),
        ({"strategy": "all-reduce"}, False),
        (SCRIPT_JOB | {"strategy": "auto", "exact": True}, False),
    ],
)
def test_trade_quality_is_suggested_only_if_it_has_an_effect(harness, settings, has_effect):
    h = harness(**{"strategy": "auto"} | settings).connect()
    h.run_until(lambda: h.run.planning.plan)
    assert ("trade_quality" in str(h.events_of("decision")[0]["reasons"])) == has_effect


def test_a_higher_loss_of_fixed_rounds_is_announced_once(harness):
    h = harness(
        trade_quality=True,
        strategy="auto",
        until={"epochs": 150},
        agents={"local": 3, "use_all": True},
    )
    h.num_train = 3_200
    h.bytes_per_s |= {frozenset(pair): 100.0 for pair in ("ab", "ac", "bc")}
    for name in h.names:
        h.send_hello(name)
        h.send(name, h.task_ready())
    h.run_until(lambda: h.run.planning.plan)
    decide_plan(h.run, "measured speeds changed")
    h.wait(0.25)
    assert len(h.events_of("decision")) == 2
    (notice,) = notices(h)
    assert f"about {1 / h.run.planning.plan.efficiency:.1f} times as many epochs" in notice


def test_a_requested_strategy_gets_no_notice(harness):
    strategy = "chain(Timed(64, batch=32), Reduce(), Outer(1.0))"
    h = first_plan(harness, until={"epochs": 150}, strategy=strategy)
    assert h.run.planning.plan.efficiency < 0.7
    assert not notices(h)
