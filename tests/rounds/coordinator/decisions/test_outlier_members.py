"""Members whose updates deviate get less weight or are left out."""

from __future__ import annotations

import math
from dataclasses import replace

import pytest

from coterie.cluster.transport.control import messages
from coterie.planner.cost.member_trust import UpdateNorms, UpdateStats, find_outliers
from coterie.rounds.coordinator.decisions.outlier_members import (
    FIRST_WAIT_S,
    record_norms,
    update_trust,
)

ENDLESS = {"epochs": 1e4}


def feed(h, num, **lengths):
    """Reports of members whose updates have these lengths and one direction."""
    for _ in range(num):
        for name, length in lengths.items():
            norms = (length**2, 1.0, length, 8.0, 1 / len(lengths))
            record_norms(h.run, name, messages.RoundReport(**REPORT, norms=norms))


REPORT = {
    "group_version": 1, "first_round": 1, "last_round": 1, "cohort": ("a", "b", "c"),
    "num_samples": 8, "num_steps": 1, "loss": 1.0, "compute_s": 0.1, "exchange_s": 0.1,
}  # fmt: skip


@pytest.mark.parametrize("bad", [math.nan, math.inf, -1.0])
def test_impossible_norms_are_ignored(harness, bad):
    h = harness(until=ENDLESS).run_until_training()
    record_norms(h.run, "a", messages.RoundReport(**REPORT, norms=(bad, 1.0, 1.0, 8.0, 0.5)))
    record_norms(h.run, "a", messages.RoundReport(**REPORT))
    assert h.run.measurements.update_stats == {}


def test_a_deviating_member_is_left_out_for_growing_intervals(harness):
    h = harness(until=ENDLESS).run_until_training()
    feed(h, 3, a=1.0, b=1.0, c=40.0)
    assert update_trust(h.run) == "the updates of c deviated from the others'"
    assert h.run.planning.excluded_members(h.run.now_s) == {"c"}
    h.run.now_s += FIRST_WAIT_S + 1
    assert update_trust(h.run) == "c got another chance"
    assert (h.run.planning.excluded_members(h.run.now_s), h.run.planning.trust) == (
        set(),
        {"c": 0.25},
    )
    feed(h, 3, a=1.0, b=1.0, c=40.0)
    update_trust(h.run)
    assert h.run.planning.exclusions["c"].wait_s == 2 * FIRST_WAIT_S


def test_a_deviating_member_that_is_needed_gets_little_weight(harness):
    h = harness(until=ENDLESS).run_until_training()
    for name, member in h.run.membership.members.items():
        assert member.device is not None, name
    h.run.job = h.run.job.model_copy(update={"batch": 1 << 50})
    feed(h, 3, a=1.0, b=1.0, c=40.0)
    assert update_trust(h.run) == ""
    assert h.run.planning.trust == {"c": 1 / 16}
    feed(h, 40, a=1.0, b=1.0, c=1.0)
    assert update_trust(h.run) == ""
    assert h.run.planning.trust == {}


@pytest.mark.slow
def test_a_slow_agent_is_profiled_at_growing_intervals(harness):
    h = harness(strategy="auto", until=ENDLESS)
    h.default_sample_s, h.sample_s["c"] = 0.005, 1.0
    h.connect().run_until_sent(messages.Block)
    assert h.run.planning.left_out == {"c"}
    h.run_until(lambda: h.now_s > FIRST_WAIT_S)
    assert len(h.messages_of(messages.ProbeSteps, to="c")) == 5  # after 0, 3, 9, 21 and 45 s
    assert len(h.messages_of(messages.ProbeSteps, to="a")) == 1
    del h.sample_s["c"]
    h.run_until(lambda: "c" in h.run.planning.plan.shares)
    assert h.now_s < 2 * FIRST_WAIT_S
    assert h.events_of("decision")[-1]["cause"] == "measured speeds changed"


def test_an_agent_with_short_steps_soon_returns_after_a_disturbed_measurement(harness):
    h = harness(strategy="auto", until=ENDLESS)
    h.sample_s["c"] = 1.0
    h.connect().run_until_sent(messages.Block)
    assert h.run.planning.left_out == {"c"}
    del h.sample_s["c"]
    h.run_until(lambda: "c" in h.run.planning.plan.shares)
    assert h.now_s < FIRST_WAIT_S / 4


def test_a_deviating_member_whose_memory_is_needed_stays(harness):
    h = harness(until=ENDLESS).run_until_training()
    for name in "abc":
        device = h.run.membership.members[name].device
        h.run.membership.members[name].device = replace(device, max_batch=16, spare_bytes=16_000)
    feed(h, 3, a=1.0, b=1.0, c=40.0)
    assert update_trust(h.run) == ""  # 32 samples fit on a and b, and 30 beside what meets
    assert h.run.planning.trust == {"c": 1 / 16}


def test_an_excluded_member_returns_before_others_are_awaited(harness):
    h = harness(until=ENDLESS)
    h.memory_bytes = dict.fromkeys("abc", 25_000)  # any two hold the batch
    h.run_until_training()
    feed(h, 3, a=1.0, b=1.0, c=40.0)
    h.run_until(lambda: h.run.membership.group.members == ("a", "b"))
    h.kill("b")
    h.run_until(lambda: set(h.run.membership.group.members) == {"a", "c"})
    assert h.run.planning.trust == {"c": 1 / 4}
    assert not h.events_of("warning")


@pytest.mark.parametrize("length", [4.0, 40.0])
def test_an_exact_run_never_changes_the_weight_of_samples(harness, length):
    h = harness(until=ENDLESS, exact=True).run_until_training()
    feed(h, 3, a=1.0, b=1.0, c=length)
    update_trust(h.run)
    assert bool(h.run.planning.excluded_members(h.run.now_s)) == (length == 40)
    h.run.now_s += FIRST_WAIT_S + 1
    update_trust(h.run)
    assert h.run.planning.trust == {}


def test_the_old_updates_of_an_idle_member_are_forgotten(harness):
    h = harness(until=ENDLESS).run_until_training()
    feed(h, 3, a=1.0, b=1.0, idle=40.0)
    update_trust(h.run)
    assert h.run.measurements.update_stats.keys() == {"a", "b"}


def test_a_newcomer_is_not_compared_with_the_others_earlier_updates(harness):
    h = harness(until=ENDLESS).run_until_training()
    feed(h, 30, a=1.0, b=1.0)
    feed(h, 1, a=8.0, b=8.0)
    feed(h, 3, a=8.0, b=8.0, c=8.0)
    assert not find_outliers(h.run.measurements.update_stats)


def test_updates_that_momentum_links_count_once_for_the_direction():
    slightly_opposed = UpdateNorms(1.0, 0.25, 0.2, 8.0, 1 / 3)
    independent, linked = UpdateStats(), UpdateStats()
    for _ in range(20):
        independent.add(slightly_opposed)
        linked.add(slightly_opposed, num_local_steps=1)
    assert (independent.is_opposed(), linked.is_opposed()) == (True, False)
