"""Agents enter timed rounds on a guess of their speed and links, and wrong guesses are cheap."""

from __future__ import annotations

from dataclasses import replace

import pytest

from coterie.cluster.transport.control import messages
from coterie.engines.simulation.faults import Fault
from coterie.engines.simulation.simulation import Simulation
from coterie.planner.explain import describe_decisions, explain
from coterie.rounds.coordinator.decisions.guesses import check_guesses
from coterie.rounds.coordinator.state.run_state import Run
from tests.support.timed_rounds import (
    assert_weights_match_the_log,
    counting,
    final_workers,
    of_kind,
    timed_job,
    world,
)

pytestmark = pytest.mark.slow

AUTO = {"strategy": "auto", "agents": {}, "until": {"epochs": 30}}


@pytest.fixture(autouse=True)
def without_quality_limits(monkeypatch):
    """Only speeds decide the plans, because the loss of the counting model says nothing."""
    monkeypatch.setattr(Run, "with_quality_limits", lambda run, world: world)


def simulation(slow="", factor=1.0, narrow="", joins_s=0.0, faults=(), latency_s=0.03, **given):
    """Return a run of the agents a to f, in which f may join later."""
    usual = world("abcdef", latency_s)
    devices = tuple(
        replace(each, per_sample_s=factor * each.per_sample_s) if each.name in slow else each
        for each in usual.devices
    )
    links = tuple(
        replace(each, bytes_per_s=100.0) if {each.a, each.b} & {*narrow} else each
        for each in usual.links
    )
    faults = [*faults, *([Fault("f", 0.0, joins_s)] if joins_s else [])]
    machines = replace(usual, devices=devices, links=links)
    made = Simulation(timed_job(**given), counting(), machines, faults, own_agents=("a",))
    made.coordinator.run.num_agents = 5 if joins_s else 6
    return made


def timed_agents(result):
    return [each["member"] for each in of_kind(result, "measured") if not each.get("assumed")]


def measured_links(result):
    return [each["a"] + each["b"] for each in of_kind(result, "link") if not each["assumed"]]


def record_queues(made):
    """Return a dict that will hold the ID of every queue that each agent was given."""
    queues = {}
    deliver = made._deliver

    def record(name, message):
        if message.kind == "open-queue":
            queues.setdefault(name, []).append(message.queue)
        deliver(name, message)

    made._deliver = record
    return queues


@pytest.mark.parametrize("joins_s", [0.0, 4.0])
def test_one_agent_is_timed_and_two_links_are_measured(joins_s):
    made = simulation(joins_s=joins_s, **AUTO)
    result = made.run(limit_s=9)
    assert timed_agents(result) == ["a"]
    assert len(measured_links(result)) == 2
    assert made.coordinator.run.progress.queues.by_agent.keys() == {*"abcdef"}


def test_an_agent_that_is_ready_long_before_the_others_measures_one_link():
    made = simulation(faults=[Fault(name, 0.0, 2.0) for name in "bcde"], joins_s=6.0)
    assert len(measured_links(made.run(limit_s=5.5))) == 2


def test_real_steps_replace_the_guess_and_explain_tells_them_apart():
    result = simulation(slow="f", factor=3.0, **AUTO).run(limit_s=10)
    first, *_, last = explain(result.events)
    assert sum("not measured yet" in each for each in describe_decisions([first])) == 1 + 5
    assert not any("another agent's" in each for each in describe_decisions([last]))
    seconds = {each["name"]: each["per_sample_s"] for each in last["inputs"]["devices"]}
    assert seconds["f"] == pytest.approx(3 * seconds["a"], rel=0.1)


@pytest.mark.parametrize("joins_s", [0.0, 4.0])
def test_a_useless_agent_is_measured_while_the_others_keep_their_queues(joins_s):
    made = simulation(slow="f", factor=500.0, joins_s=joins_s, **AUTO)
    queues = record_queues(made)
    run = made.coordinator.run
    made.run(limit_s=joins_s + 8)
    assert "f" in queues
    assert run.planning.plan.shares.keys() == {*"abcde"}
    assert all(len(queues[name]) == 1 for name in "abcde")
    assert not run.membership.num_suspected
    assert not +run.membership.failure_counts


def test_slow_steps_are_not_blamed_on_the_links():
    result = simulation(slow="def", factor=200.0, joins_s=2.0, agents={}).run(limit_s=11)
    assert not of_kind(result, "doubt")


def test_a_slow_copy_of_the_state_does_not_count_against_the_first_exchange():
    made = simulation(joins_s=2.0)
    run = made.coordinator.run
    made.run(limit_s=2.01)
    run.membership.survey.guessed = {"e"}
    run.membership.survey.waiting_group = run.membership.group.version, True
    run.membership.survey.waiting_since_s = -100.0
    run.membership.group_acks |= dict.fromkeys(run.membership.group.members)
    run.progress.ledger.issue_timed(0, run.job.batch)
    check_guesses(run)
    assert not run.membership.is_aborted


def test_a_guessed_agent_holds_two_batches_until_it_has_finished_one():
    made = simulation(slow="f", factor=50.0)
    queues = made.coordinator.run.progress.queues
    made.run(limit_s=3)
    assert queues.by_agent["f"].num_held == 2 * queues.shares["f"]


def test_an_agent_with_one_slow_first_step_trains_again():
    faults = [
        Fault("f", 0.0, kind="slow", factor=32.0),
        Fault("f", 3.0, kind="slow", factor=1 / 32),
    ]
    made = simulation(faults=faults, **AUTO)
    result = made.run(limit_s=14)
    assert "f" in {each["member"] for each in of_kind(result, "work")[-6:] if each["num_samples"]}
    assert "f" in made.coordinator.run.progress.queues.by_agent


@pytest.mark.parametrize(("narrow", "joins_s"), [("f", 0.0), ("f", 4.0), ("b", 0.0)])
def test_an_agent_with_a_very_slow_link_is_left_out(narrow, joins_s):
    made = simulation(narrow=narrow, joins_s=joins_s, **AUTO)
    queues = record_queues(made)
    made.run(limit_s=joins_s + 24)
    others = {*"abcdef"} - {narrow}
    assert made.coordinator.run.planning.plan.shares.keys() == others
    assert all(len(queues[name]) == 1 for name in others)


def test_a_slow_link_of_the_first_agents_is_not_assumed_for_later_ones():
    faults = [Fault(name, 0.0, 2.0 * at) for at, name in enumerate("cdef", start=1)]
    made = simulation(narrow="a", faults=faults, **AUTO)
    made.run(limit_s=14)
    assert made.coordinator.run.measurements.links[frozenset("ef")].bytes_per_s == 1e9


def test_all_agents_are_measured_if_the_first_plan_has_no_timed_rounds(monkeypatch):
    monkeypatch.setattr("coterie.planner.decide.keeps_quality", lambda *_: False)
    result = simulation(latency_s=1e-5, **AUTO).run(limit_s=6)
    first = of_kind(result, "decision")[0]
    assert "Timed" not in first["chosen"]["strategy"]
    assert not any(each["is_assumed"] for each in first["world"]["devices"])
    assert {*"".join(measured_links(result))} == {*"abcdef"}


def test_an_agent_with_another_kind_of_device_is_timed():
    made = simulation()
    send = made._send_to_coordinator

    def with_gpus(name, message):
        if isinstance(message, messages.Hello) and name in "ef":
            message = message.model_copy(update={"device": "cuda:0"})
        send(name, message)

    made._send_to_coordinator = with_gpus
    assert sorted(timed_agents(made.run(limit_s=3))) == ["a", "e"]


@pytest.mark.parametrize("joins_s", [0.0, 2.0])
@pytest.mark.parametrize(
    "wrong",
    [{"slow": "f", "factor": 200.0}, {"slow": "def", "factor": 200.0}, {"narrow": "f"}],
)
@pytest.mark.parametrize("faults", [(), [Fault("", 5.0, 0.4, "coordinator")]])
def test_a_wrong_guess_loses_no_sample(joins_s, wrong, faults):
    result = simulation(joins_s=joins_s, faults=faults, agents={}, **wrong).run(limit_s=200)
    assert_weights_match_the_log(result.events, final_workers(result))
