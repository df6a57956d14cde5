"""A large state is sent only to those who need it."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from coterie.cluster.transport.control import messages
from coterie.engines.simulation.faults import Fault
from coterie.engines.simulation.simulation import Simulation
from coterie.rounds.coordinator import state_cost
from coterie.runs.log.audit import audit
from tests.engines.conftest import LIMIT_S, job, setup, world


@pytest.fixture(autouse=True)
def large(monkeypatch: pytest.MonkeyPatch) -> None:
    """The small model's state counts as large, and takes 24 s to reach the coordinator."""
    monkeypatch.setattr(state_cost, "LARGE_STATE_BYTES", 0)
    monkeypatch.setattr(state_cost, "LOCAL_BYTES_PER_S", 10.0)


class Watched(Simulation):
    """Keeps the coordinator's orders; it is told to stop with the first for which `stops` holds."""

    def __init__(self, *given: Any, **named: Any) -> None:
        self.orders: list[tuple[str, Any]] = []
        self.stops = lambda order: False
        super().__init__(*given, **named)

    def _deliver(self, name: str, message: Any) -> None:
        self.orders.append((name, message))
        if self.stops(message):
            self.coordinator.run.stop_reason = "interrupted"
        super()._deliver(name, message)

    def of(self, kind: type) -> list[Any]:
        return [order for _, order in self.orders if isinstance(order, kind)]


def on_slow_links(*faults: Fault) -> Watched:
    """A run in which `a` trains alone."""
    return Watched(job("auto", 12.0), setup(), world(latency_s=0.2), faults)


def test_nothing_is_copied_or_saved_for_having_left_agents_out_at_first() -> None:
    run = on_slow_links()
    outcome = run.run(LIMIT_S)
    assert run.coordinator.run.membership.group.members == ("a",)
    assert (len(run.of(messages.SendState)), outcome.summary["epochs"]) == (1, 12)


def test_an_idle_agent_begins_anew_where_there_is_no_copy_yet() -> None:
    outcome = on_slow_links(Fault("a", 17.0)).run(LIMIT_S)
    (takeover,) = [event for event in outcome.events if event["kind"] == "takeover"]
    assert takeover["text"].startswith("b resumes from step 0, and ")
    assert outcome.summary["epochs"] == 12
    assert audit(outcome.events).is_exact


def test_a_newcomer_that_gets_no_work_gets_no_state() -> None:
    run = on_slow_links(Fault("c", 15.2, 0.5))
    outcome = run.run(LIMIT_S)
    assert all(
        "c" not in group.members for group in run.of(messages.Membership) if group.version > 1
    )
    assert outcome.workers["c"].committed_round == 0
    assert audit(outcome.events).is_exact


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "name"), [("all-reduce", "a"), ("local-sgd(2)", "b"), ("parameter-server", "a")]
)
def test_a_newcomer_that_gets_work_gets_the_state(strategy: str, name: str) -> None:
    given = job(strategy, 10.0, agents={"use_all": True})
    run = Watched(given, setup(), world(), [Fault(name, 3.0, 0.5)])
    outcome = run.run(LIMIT_S)
    assert len({worker.digest() for worker in outcome.workers.values()}) == 1
    assert (len(outcome.workers), audit(outcome.events).is_exact) == (3, True)


def test_a_newcomer_that_replaces_all_members_gets_their_state_first() -> None:
    slow = world("ab", latency_s=0.2)
    slow = slow.with_device(replace(slow.device("b"), per_sample_s=0.03))
    outcome = Watched(job("auto", 12.0), setup(), slow, [Fault("a", 9.0, 2.0)]).run(LIMIT_S)
    groups = [event["members"] for event in outcome.events if event["kind"] == "term"]
    assert groups[-2:] == [["b", "a"], ["a"]]
    assert outcome.workers["a"].learner.num_steps == outcome.summary["steps"]
