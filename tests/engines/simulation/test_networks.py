"""Outages, sleep, new addresses and broken links neither stall a run nor lose a sample."""

from __future__ import annotations

import random
from dataclasses import replace
from itertools import combinations

import pytest
import torch
from torch.utils.data import TensorDataset

from coterie.cluster.transport.control import messages
from coterie.engines.simulation.faults import Fault
from coterie.engines.simulation.simulation import Simulation
from coterie.rounds.coordinator.decisions.replanning import check_plan
from coterie.rounds.coordinator.state.agents import ABSENCE_LIMIT_S
from coterie.runs.log.audit import audit
from coterie.tasks.supervised import Supervised
from coterie.training.learner import LearnerSetup
from coterie.world import Device, Link, World
from tests.engines.conftest import NUM_TRAIN, adam, job, setup, world

STRATEGIES = [
    *("all-reduce", "parameter-server", "asynchronous(2)", "trimmed-mean(2)", "auto", "diloco(2)"),
    *("streaming-diloco(4, 2)", "decoupled-diloco(2, 2)", "gossip(2)", "parameter-server(2)"),
]
KINDS = ["outage", "sleep", "move", "pair", "offline", "asleep", "kill"]
BEGUN_S = 40.0


class Run(Simulation):
    """A run on slow machines, whose few steps last for minutes. Only `a` is local by default."""

    heartbeat_s = 0.5

    def __init__(self, strategy, faults, minutes=2.0, own=("a",), use_all=True, latency_s=0.02):
        fast = world("abcd", latency_s)
        slow = [replace(d, overhead_s=0.8, per_sample_s=40 * d.per_sample_s) for d in fast.devices]
        given = job(strategy, agents={"use_all": use_all}, until={"minutes": minutes})
        self.sent = []
        with torch.random.fork_rng(devices=[]):
            super().__init__(given, setup(), replace(fast, devices=(*slow,)), faults, None, own)
            self.events = self.run(60 * minutes + 2 * ABSENCE_LIMIT_S).events
        self.state = self.coordinator.run

    def _send_to_agent(self, name, message):
        self.sent.append((name, message))
        super()._send_to_agent(name, message)

    def of(self, kind, **fields):
        return [e for e in self.events if e["kind"] == kind and fields.items() <= e.items()]

    def notices(self, to):
        return [m for name, m in self.sent if name == to and isinstance(m, messages.SetAside)]

    def check(self, members="abcd"):
        assert self.state.is_done, f"it hangs: {self.of('waiting')[-1:]}"
        assert self.state.failure == ""
        found = audit([{"kind": "run", "num_train": NUM_TRAIN}, *self.events])
        assert found.is_exact
        assert found.epochs
        known = {*self.state.membership.group.members, *self.state.planning.left_out}
        assert known == {*members}
        assert not self.of("disagreement")
        return self


def random_faults(seed):
    draw, faults = random.Random(seed), []
    for _ in range(4):
        kind, (name, peer) = draw.choice(KINDS), draw.sample("bcd", 2)
        seconds = draw.choice([0.2, 1.0, 4.0, 15.0, 70.0])
        faults.append(Fault(name, BEGUN_S + 40 * draw.random(), seconds, kind, peer=peer))
    return faults


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3 * len(STRATEGIES)))
def test_every_machine_returns_and_no_sample_is_lost(seed):
    run = Run(STRATEGIES[seed % len(STRATEGIES)], random_faults(seed), minutes=4.0).check()
    assert not [event for event in run.of("warning") if "formed again" in event["text"]]


@pytest.mark.slow
def test_a_group_that_is_replaced_during_an_overlapping_synchronisation_is_not_joined():
    faults = [
        Fault("d", 43.8, 1.0, "move"),
        Fault("d", 66.1, 15.0),
        Fault("b", 77.2, 0.2, "sleep"),
        Fault("b", 79.7, 4.0, "offline"),
    ]
    run = Run("streaming-diloco(4, 2)", faults, minutes=1.8).check()
    assert not [event for event in run.of("warning") if "formed again" in event["text"]]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["move", "outage", "sleep", "pair"])
def test_the_others_pause_for_at_most_five_virtual_seconds(kind):
    run = Run("all-reduce", [Fault("b", BEGUN_S, 10.0, kind, peer="c")], minutes=1.2).check()
    assert 0.0 < max(event["seconds"] for event in run.of("pause")) < 5.0


def test_a_quick_reconnect_loses_no_order():
    faults = [Fault("b", BEGUN_S + 7.3 * n, 0.9, "move") for n in range(2)]
    run = Run("all-reduce", faults, minutes=1.0).check()
    assert run.state.membership.group.contacts[run.state.membership.group.members.index("b")] == (
        "b@3:1"
    )


def test_one_end_of_a_broken_link_is_told_why_and_tried_ever_more_rarely():
    run = Run("all-reduce", [Fault("a", BEGUN_S, 30.0, "pair", peer="b")]).check()
    assert run.notices("b")[0].reason == "Its connection to a has failed."
    assert [round(notice.retry_s) for notice in run.notices("b")] == [5, 10, 20]
    assert len(run.of("term")) == 3, "the tries do not disturb the group"


def test_an_agent_that_keeps_failing_is_set_aside():
    faults = [Fault("b", BEGUN_S + 6 * n, 2.5, "outage") for n in range(10)]
    run = Run("all-reduce", faults, minutes=2.5).check()
    assert "several times in a row" in run.notices("b")[0].reason
    assert len(run.of("agent", member="b", state="suspected")) < len(faults)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["offline", "asleep"])
@pytest.mark.parametrize("own", [(), ("a",)])
def test_the_first_machine_may_be_away_for_long(kind, own):
    minutes = 2.5 if own and kind == "offline" else 6.0
    run = Run("all-reduce", [Fault("", BEGUN_S, 50 * minutes - 40, kind)], minutes, own).check()
    if not own and kind == "offline":
        assert "no response from" in run.of("waiting", over=False)[-1]["text"]


def test_a_run_gives_up_on_its_only_machines_after_an_hour():
    run = Run("all-reduce", [Fault("", BEGUN_S, None, "offline")], own=())
    assert run.state.is_model_lost
    assert run.events[-1]["time_s"] > ABSENCE_LIMIT_S


def test_a_newcomer_on_a_long_link_is_measured_while_the_others_train():
    run = Run("all-reduce", [Fault("d", BEGUN_S + 20, 0.5, "move")], latency_s=0.2)
    links = [e["time_s"] for e in run.check().of("link") if e["time_s"] > BEGUN_S + 20]
    assert len(links) == 3
    assert len([e for e in run.of("block") if links[0] < e["time_s"] < links[-1]]) >= 3


def test_a_group_that_only_waits_is_formed_again():
    class Lossy(Run):
        def _submit_call(self, name, call):
            if name != "b" or self._now_s < BEGUN_S or self._memberships[name].version > 1:
                super()._submit_call(name, call)

    run = Lossy("all-reduce", []).check()
    assert "no agent has computed or sent anything" in run.of("warning")[0]["text"]


@pytest.mark.parametrize("num_agents", [8, pytest.param(64, marks=pytest.mark.slow)])
def test_a_group_is_formed_again_within_four_round_trips(num_agents):
    latency_s, names = 0.075, [f"pc-{number}" for number in range(num_agents + 1)]

    class Far(Simulation):
        def _control_latency_s(self, name):
            return latency_s

        def _send_to_agent(self, name, message):
            if isinstance(message, messages.Block) and message.term == 1:
                self._inject_fault(Fault(names[-1], self._now_s))
            elif isinstance(message, messages.Block):
                self.coordinator.run.is_done = True
            super()._send_to_agent(name, message)

    devices = tuple(Device(name, 0.001, 0.001, 10**6) for name in sorted(names))
    links = tuple(Link(a.name, b.name, latency_s, 1.25e7) for a, b in combinations(devices, 2))
    given = job("all-reduce", batch=2 * len(names), agents={"use_all": True})
    inputs = torch.zeros(1000, 4)
    task = Supervised(
        "t",
        lambda: torch.nn.Linear(4, 3),
        *[TensorDataset(inputs, inputs[:, :3])] * 2,
        loss=torch.nn.MSELoss(),
    )
    with torch.random.fork_rng(devices=[]):
        events = (
            Far(given, LearnerSetup(task, adam), World(devices, links, given.batch, 1000))
            .run()
            .events
        )
    last = {event["kind"]: event for event in events}
    assert len(last["term"]["members"]) == num_agents
    # The agents get their next block half a round trip after it is logged.
    num_round_trips = (last["block"]["time_s"] - last["term"]["time_s"]) / (2 * latency_s) + 0.5
    assert num_round_trips <= 4


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["move", "offline"])
def test_new_addresses_and_an_offline_first_machine_are_not_held_against_an_agent(kind):
    faults = [Fault("b", BEGUN_S + 15 * n, 4.0, kind) for n in range(4)]
    assert not Run("all-reduce", faults).check().of("agent", state="set aside")


def test_the_plan_is_not_checked_while_one_of_its_agents_is_missing():
    """An agent can be lost while an evaluation waits for the epoch's last reports."""
    given = job("all-reduce", 1000.0, agents={"use_all": True})
    with torch.random.fork_rng(devices=[]):
        simulation = Simulation(given, setup(), world())
        simulation.run(limit_s=5.0)
    run = simulation.coordinator.run
    assert run.remove_member("a")
    run.now_s += 1000.0
    check_plan(run)
    assert run.planning.replan_cause == ""
