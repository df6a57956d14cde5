"""Between distant hosts, the first plan waits for only one link of each agent."""

from __future__ import annotations

from itertools import combinations

import pytest

from coterie.cluster.transport.control import messages
from coterie.rounds.coordinator.coordinator import restore_run
from coterie.rounds.coordinator.group import survey_links
from coterie.rounds.coordinator.protocols.choice import make_rounds
from coterie.rounds.coordinator.state.run_state import Run

AC, AB, BD = map(frozenset, ("ac", "ab", "bd"))


def distant(harness, num_agents=4, strategy="auto"):
    h = harness(num_agents, strategy=strategy, until={"epochs": 1e4})
    h.latencies_s = dict.fromkeys(map(frozenset, combinations(h.names, 2)), 0.02)
    return h


def planned(h):
    h.connect()
    h.run_until(lambda: h.events_of("decision"))
    return h


def measured(h):
    return [event["a"] + event["b"] for event in h.events_of("link", assumed=False)]


@pytest.mark.parametrize(("num_agents", "expected"), [(4, ["ac", "bd"]), (3, ["ac", "ab"])])
def test_each_agent_measures_one_link(harness, num_agents, expected):
    h = planned(distant(harness, num_agents))
    assert measured(h) == expected
    assert h.run.measurements.links.keys() == h.latencies_s.keys()


def test_an_assumed_link_has_its_own_latency_and_the_lower_bandwidth(harness):
    h = distant(harness)
    h.latencies_s[AB] = 0.07
    h.bytes_per_s = {AC: 2e6, BD: 1e6}
    link = planned(h).run.measurements.links[AB]
    assert (link.latency_s, link.bytes_per_s) == (0.07, 1e6)


@pytest.mark.parametrize("cause", ["near", "slow", "cut off", "requested"])
def test_all_links_are_measured_if_they_may_differ(harness, cause):
    h = distant(harness, strategy="all-reduce" if cause == "requested" else "auto")
    h.latencies_s[AB] = 1e-4 if cause == "near" else 0.02
    h.bytes_per_s[BD] = 1e6 if cause == "slow" else 1e9
    h.unreachable_pairs = {AB} if cause == "cut off" else set()
    h.connect()
    h.run_until(lambda: len(measured(h)) == 6)
    assert not h.events_of("link", assumed=True)


def test_the_others_go_on_if_an_agent_is_lost_during_its_measurement(harness):
    h = distant(harness).connect()
    h.run_until_sent(messages.ProbeLink, to="b")
    h.kill("b")
    h.run_until(lambda: h.events_of("decision"))
    assert h.run.measurements.links.keys() == set(map(frozenset, ("ac", "ad", "cd")))


def test_assumed_links_are_measured_during_training(harness, monkeypatch):
    monkeypatch.setattr(survey_links, "ASSUMED_FOR_S", 0.2)
    h = distant(harness)
    h.bytes_per_s[AB] = 5e8
    planned(h).run_until(lambda: len(measured(h)) == 6)
    assert h.run.measurements.links[AB].bytes_per_s == 5e8
    assert not h.run.membership.survey.assumed
    assert not h.events_of("doubt")


def test_a_restarted_coordinator_knows_which_links_are_assumed(harness):
    h = planned(distant(harness))
    run = Run(h.run.job, h.run.num_agents, make_rounds)
    restore_run(run, h.events)
    assert run.membership.survey.assumed == h.latencies_s.keys() - {AC, BD}


@pytest.mark.parametrize(("exact", "num_links"), [(False, 2), (True, 6)])
def test_near_hosts_measure_one_link_each_before_timed_rounds(harness, exact, num_links):
    h = harness(4, strategy="auto", until={"epochs": 1e4}, exact=exact)
    h.allows_timed = True
    assert len(measured(planned(h))) == num_links
