"""Timed rounds begin on rough estimates, correct them, and let agents leave without a pause."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest

from coterie.cluster.transport.control import messages
from coterie.engines.simulation.faults import Fault
from coterie.engines.simulation.simulation import Simulation
from coterie.rounds.coordinator.decisions.outlier_members import record_norms, update_trust
from coterie.rounds.coordinator.group.evaluate_and_save import request_checkpoint
from coterie.rounds.coordinator.group.survey_links import handle_links
from coterie.rounds.coordinator.state.membership import GroupMembership
from coterie.runs.log.audit import audit
from coterie.world import Link
from tests.support.received_samples import paced_world, receiving_run
from tests.support.timed_rounds import (
    assert_weights_match_the_log,
    counting,
    final_workers,
    of_kind,
    timed_job,
    world,
)

pytestmark = pytest.mark.slow


def simulation(faults=(), names="abcd", **given):
    return Simulation(timed_job(**given), counting(), world(names), faults)


def measured(result):
    return [event["a"] + event["b"] for event in of_kind(result, "link") if not event["assumed"]]


def test_a_newcomer_measures_one_link():
    faults = [Fault("d", 0.0, 4.0)]
    made = simulation(faults)
    made.coordinator.run.num_agents = 3
    result = made.run(limit_s=9)
    assert [pair for pair in measured(result) if "d" in pair] == ["bd"]
    assert "d" in made.coordinator.run.progress.queues.by_agent


def test_a_slow_exchange_has_the_assumed_links_measured():
    made = simulation([Fault("a", 0.0, kind="narrow", factor=1e6, peer="b")])
    made.run(limit_s=10)
    assert made.coordinator.run.measurements.links[frozenset("ab")].bytes_per_s == 1e3


def test_a_fast_exchange_corrects_a_link_that_was_measured_as_slow():
    made = simulation(names="ab")
    made._measure = lambda name, peer: ((peer, 0.005, 1e3),)
    result = made.run(limit_s=4)
    assert measured(result) == ["ab"]
    assert 1e4 < made.coordinator.run.measurements.links[frozenset("ab")].bytes_per_s <= 1e9


def test_an_agent_that_is_idle_after_a_bad_link_measurement_trains_later():
    made = simulation(names="ab", strategy="auto", agents={}, until={"epochs": 30})
    made._measure = lambda name, peer: (
        (peer, 0.005, 1e9 if made.coordinator.run.has_begun else 1),
    )
    plans = of_kind(made.run(limit_s=30), "decision")
    assert [len(plans[at]["chosen"]["shares"]) for at in (0, -1)] == [1, 2]


def test_an_agent_that_is_idle_after_a_bad_step_time_trains_within_the_round():
    made = simulation(names="abc", agents={}, strategy="chain(Timed(200), Reduce(), Outer(1.0))")
    run = made.coordinator.run
    pass_on = made._driver.receive

    def receive(name, message, now_s):
        pass_on(name, message, now_s)
        if name == "c" and isinstance(message, messages.StepProfile) and not run.has_begun:
            member = run.membership.members[name]
            member.device = replace(member.device, per_sample_s=1e3, max_batch=0)

    made._driver.receive = receive
    result = made.run(limit_s=7.2)
    assert "c" not in of_kind(result, "decision")[0]["chosen"]["shares"]
    assert "c" in run.progress.queues.by_agent
    assert not of_kind(result, "block")


def test_a_transfer_of_fixed_rounds_is_forgotten():
    made = simulation(names="ab")
    members = made.coordinator.run.membership.members
    made._schedule(0.1, lambda: members["b"].arrival.begin(0.1, 1.0))
    made.run(limit_s=3)
    assert members["b"].arrival.began_s is None


def test_the_others_keep_their_queues_when_an_agent_leaves():
    made = simulation(names="abc")
    deliver = made._deliver
    made._deliver = lambda name, message: (
        made._kill(Fault(name, 0.0))
        if isinstance(message, messages.Dismissal)
        else deliver(name, message)
    )
    made._schedule(3.0, lambda: made._send_to_coordinator("c", messages.LeaveRequest()))
    result = made.run(limit_s=60)
    assert made.coordinator.run.progress.queues.num_opened == 3
    assert "c" in result.checkpoints[0].meta["members"]
    assert "c" not in result.workers
    assert audit(result.events).is_exact
    assert_weights_match_the_log(result.events, final_workers(result))


@pytest.mark.parametrize(("silence_s", "num_suspected"), [(4.0, 0), (9.0, 1)])
def test_a_silent_agent_keeps_its_work_for_a_while_if_the_others_train(silence_s, num_suspected):
    made = simulation([Fault("b", 3.0, silence_s, "stop")], names="ab")
    result = made.run(limit_s=60)
    assert made.coordinator.run.membership.num_suspected == num_suspected
    assert_weights_match_the_log(result.events, final_workers(result))


def test_only_the_first_agents_repeat_timed_reports_when_they_reconnect(monkeypatch):
    monkeypatch.setattr(messages, "NUM_FULL_HISTORIES", 2)
    workers = simulation().run(limit_s=5).workers
    assert [name for name in "abcd" if workers[name].reconnect_message().reports] == ["a", "b"]


def test_a_round_counts_if_all_agents_that_list_its_samples_are_lost():
    made = simulation(names="abcde")
    send = made._send_to_coordinator

    def lose_first_agents(name, message):
        if name in "abc" and isinstance(message, messages.RoundReport):
            made._schedule(0.05, lambda: made._kill(Fault(name, 0.0)))
        else:
            send(name, message)

    made._send_to_coordinator = lose_first_agents
    result = made.run(limit_s=60)
    assert "a" in of_kind(result, "committed")[0]["leases"]
    assert_weights_match_the_log(result.events, final_workers(result))


@pytest.mark.parametrize("seed", range(12))
def test_brief_reports_and_batched_messages_lose_no_sample(monkeypatch, seed):
    monkeypatch.setattr(messages, "NUM_FULL_REPORTS", 1)
    monkeypatch.setattr(messages, "NUM_FULL_HISTORIES", 1)
    monkeypatch.setattr(GroupMembership, "is_large", bool(seed % 2))
    rng = random.Random(seed)
    faults = [Fault("", rng.uniform(3, 10), 0.4, "coordinator")]
    for name in "ab":
        kind = rng.choice(["kill", "outage", "stop"])
        faults.append(Fault(name, rng.uniform(2.5, 10), rng.choice([0.3, 1.0, 6.0]), kind))
    result = simulation(faults).run(limit_s=200)
    assert_weights_match_the_log(result.events, final_workers(result))


def test_the_cost_of_receiving_samples_is_not_taken_for_an_error_of_step_times():
    machines = paced_world("abc", batch=16, num_train=256, bytes_per_s=1e7)
    strategy = "chain(Timed(8, batch=16), Reduce(), Outer(1.0))"
    made = receiving_run(machines, samples_per_s=40, until={"epochs": 50}, strategy=strategy)
    assert dict(made.coordinator.run.world.time_factors)["steps"] == 1


def test_a_small_state_is_saved_from_one_agent_if_the_links_are_slow():
    made = simulation(names="abc")
    made.run(limit_s=4)
    run = made.coordinator.run
    run.job = timed_job(strategy="auto")
    run.own_agents = ("a",)
    for bytes_per_s, savers in ((1e9, ["a", "b", "c"]), (1e3, ["a"])):
        run.set_link(Link("a", "b", 0.005, bytes_per_s), is_assumed=False)
        request_checkpoint(run)
        assert run.results.partial_checkpoint.meta["members"] == savers


def test_a_link_that_shares_its_machine_with_a_download_is_not_rated_as_slow():
    made = simulation(share_data=True)
    made.run(limit_s=3)
    run = made.coordinator.run
    run.own_agents = ("a",)
    run.membership.members["d"].ready = None
    handle_links(run, "a", messages.LinkMeasurements(peer="b", links=(("b", 0.005, 3e8),)))
    assert run.measurements.links[frozenset("ab")].bytes_per_s == 1e9
    assert run.membership.survey.contended == {frozenset("ab"): {"d"}}


def test_an_agent_trains_its_last_kept_samples_before_it_borrows_any():
    machines = paced_world("abcd", batch=16, num_train=160, bytes_per_s=1e7)
    strategy = "chain(Timed(8, batch=16), Reduce(), Outer(1.0))"
    made = receiving_run(machines, 400, until={"epochs": 30}, strategy=strategy)
    assert set(made.counts().values()) == {30}
    assert made.num_copies < 1.6


@pytest.mark.parametrize(("num_steps", "trust"), [(10, 1.0), (1, 1 / 16)])
def test_a_large_update_is_trusted_if_it_has_that_many_more_steps(num_steps, trust):
    made = simulation(names="abc")
    report = made.run(limit_s=4).workers["a"].sent_reports[-1]
    run = made.coordinator.run
    run.measurements.update_stats.clear()
    for name, norm, steps in 3 * [("a", 10.0, num_steps), ("b", 1.0, 1), ("c", 1.0, 1)]:
        fields = {"norms": (norm**2, 1.0, norm, 4 * steps, 0.0), "num_steps": steps}
        record_norms(run, name, report.model_copy(update=fields))
    update_trust(run)
    assert run.planning.trust.get("a", 1.0) == trust
