"""The coordinator's work for each host does not grow with the number of hosts."""

import random
from collections import Counter

import pytest

from benchmarks.pace.scale import MeteredRun
from coterie.cluster.transport.control import group_changes, messages
from coterie.engines.simulation.faults import Fault
from coterie.engines.simulation.simulation import Simulation
from coterie.rounds.coordinator.state.membership import GroupMembership
from tests.support.timed_rounds import (
    assert_weights_match_the_log,
    counting,
    final_workers,
    of_kind,
    timed_job,
    world,
)

RESTART_BYTES = ("restart", "message_bytes")


@pytest.mark.slow
def test_no_phase_grows_with_the_square_of_the_hosts():
    few = MeteredRun(28).play()
    many = MeteredRun(84).play()
    assert many["training"]["training_hosts"] == 84
    growth = {
        (phase, count): many[phase][count] / few[phase][count]
        for phase in few
        for count in ("calls", "messages", "message_bytes", "log_bytes")
    }
    # The planner may give the larger group longer rounds, so training is compared per second. So
    # are the reports of the last round, which a restarted coordinator gets.
    for key in [key for key in growth if key[0] == "training" or key == RESTART_BYTES]:
        growth[key] *= few["training"]["virtual_s"] / many["training"]["virtual_s"]
    for phase in ("links", "recovery", "return"):
        growth[phase, "group_bytes"] = many[phase]["group_bytes"] / few[phase]["group_bytes"]
    growth["planning", "relayed_bytes"] = (
        many["planning"]["relayed_bytes"] / few["planning"]["relayed_bytes"]
    )
    assert not {key: factor for key, factor in growth.items() if factor > 3 * 1.2}


@pytest.fixture
def chained(monkeypatch):
    """Treat any group as a large one, whose members pass on its lists one to the next."""
    monkeypatch.setattr(GroupMembership, "is_large", True)
    monkeypatch.setattr(group_changes, "FAN_OUT", 1)


def simulation(faults=()):
    return Simulation(timed_job(), counting(), world("abcde"), faults)


def test_a_restarted_coordinator_sends_the_lists_to_few_members(chained):
    made = simulation([Fault("", 3.0, 0.4, "coordinator")])
    send = made._driver._send_to_agent
    with_lists = Counter()

    def count(name, message):
        if isinstance(message, messages.Membership) and message.contacts:
            with_lists[message.version] += 1
        send(name, message)

    made._driver._send_to_agent = count
    made.run(limit_s=5)
    assert with_lists == {1: 1, 2: 1}


@pytest.mark.slow
@pytest.mark.parametrize("victim", "abd")
def test_a_group_is_formed_if_a_member_dies_before_it_passes_on_the_lists(chained, victim):
    made = simulation()
    post = made._post_lists

    def die_instead(sender, contact, lists):
        if sender == victim:
            made._schedule(0.0, lambda: made._kill(Fault(victim, 0.0)))
        else:
            post(sender, contact, lists)

    made._post_lists = die_instead
    result = made.run(limit_s=60)
    assert set(of_kind(result, "term")[-1]["members"]) == set("abcde") - {victim}
    assert_weights_match_the_log(result.events, final_workers(result))


@pytest.mark.slow
def test_a_group_is_formed_if_no_lists_arrive(chained):
    made = simulation()
    made._post_lists = lambda sender, contact, lists: None
    result = made.run(limit_s=60)
    assert len(final_workers(result)) == 5
    assert_weights_match_the_log(result.events, final_workers(result))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_faults_while_the_lists_are_passed_on_lose_no_sample(chained, seed):
    rng = random.Random(seed)
    made = simulation([Fault("", rng.uniform(3, 8), 0.4, "coordinator")])
    post = made._post_lists
    kinds = [rng.choice(["kill", "outage", "stop"]) for _ in range(3)]

    def post_with_faults(sender, contact, lists):
        if kinds and rng.random() < 0.3:
            fault = Fault(rng.choice("bcd"), 0.0, rng.choice([0.3, 1.0, 6.0]), kinds.pop())
            made._schedule(0.0, lambda: made._inject_fault(fault))
        post(sender, contact, lists)

    made._post_lists = post_with_faults
    result = made.run(limit_s=200)
    assert_weights_match_the_log(result.events, final_workers(result))


def test_agents_outside_a_large_group_do_not_get_its_lists(chained):
    made = simulation()
    made.run(limit_s=2)
    membership = made.coordinator.run.membership
    membership.group = messages.Membership(version=9, members=tuple("abcd"))
    assert [len(membership.group_message_for(name).members) for name in "de"] == [4, 2]
