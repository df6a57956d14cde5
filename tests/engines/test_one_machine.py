"""An agent that trains alone beside idle ones sends little, and loses no best weights by it."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
from torch import nn
from torch.utils.data import TensorDataset

from coterie.cluster.transport.control import messages
from coterie.engines.simulation.faults import Fault
from coterie.engines.simulation.simulation import Simulation
from coterie.rounds.coordinator import state_cost
from coterie.runs.checkpoints.best_weights import BEST_FILE
from coterie.runs.log.audit import audit
from coterie.tasks.supervised import Supervised
from tests.engines.conftest import INPUTS, LIMIT_S, TARGETS, job, setup, world


class Alone(Simulation):
    """A run in which `a` trains alone; keeps what agents send."""

    def __init__(self, *faults: Fault) -> None:
        self.sent: list[Any] = []
        given = job("auto", 12.0, checkpoint_every_s=1e6)
        super().__init__(given, setup(), world(latency_s=0.2), faults)

    def _send_to_coordinator(self, name: str, message: Any) -> None:
        self.sent.append(message)
        super()._send_to_coordinator(name, message)

    @property
    def best_rounds(self) -> list[int]:
        return [m.round for m in self.sent if isinstance(m, messages.Scores) and m.has_best_weights]

    @property
    def sent_best_rounds(self) -> list[int]:
        chunks = (m for m in self.sent if isinstance(m, messages.StateChunk))
        return [chunk.ticket for chunk in chunks if chunk.file == BEST_FILE]


@pytest.fixture
def costly_copies(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(state_cost, "LOCAL_BYTES_PER_S", 10.0)


def test_a_short_run_sends_only_its_last_state_and_best_weights(costly_copies) -> None:
    run = Alone()
    run.run(LIMIT_S)
    assert len(run.best_rounds) > 2
    assert run.sent_best_rounds == run.best_rounds[-1:]
    assert sum(isinstance(message, messages.StateCopied) for message in run.sent) == 1


@pytest.mark.parametrize("exact", [True, False])
def test_an_exact_job_refuses_a_gradient_hook(exact) -> None:
    def hooked():
        model = nn.Linear(4, 3)
        model.weight.register_hook(lambda gradient: gradient.clamp(-0.1, 0.1))
        return model

    samples = TensorDataset(INPUTS, TARGETS)
    learner = replace(setup(), task=Supervised("t", hooked, samples, samples))
    outcome = Simulation(job("auto", 1.0, exact=exact), learner, world()).run(LIMIT_S)
    kinds = [each["kind"] for each in outcome.events if "gradient hook" in each.get("text", "")]
    assert kinds == ["error"] * exact


@pytest.mark.slow
def test_the_summary_names_the_plan_that_left_a_slow_agent_out() -> None:
    slowed = Fault("c", 3.0, None, "slow", 100.0)
    outcome = Simulation(job("auto", 30.0), setup(), world(), [slowed]).run(LIMIT_S)
    first, *_, last = (each["chosen"] for each in outcome.events if each["kind"] == "decision")
    assert ("c" in first["shares"], "c" in last["shares"]) == (True, False)
    assert outcome.summary["shares"] == last["shares"]


def test_best_weights_travel_with_each_copy() -> None:
    run = Alone()
    run.run(LIMIT_S)
    assert 1 < len(run.sent_best_rounds) < len(run.best_rounds)
    assert run.sent_best_rounds[-1] == run.best_rounds[-1]


def first_scores_s() -> float:
    return next(e["time_s"] for e in Alone().run(LIMIT_S).events if e["kind"] == "scores")


def test_best_weights_are_sent_before_the_group_changes(costly_copies) -> None:
    run = Alone(Fault("a", first_scores_s() + 0.1, None, "slow", 20.0))
    groups = [event["members"] for event in run.run(LIMIT_S).events if event["kind"] == "term"]
    assert [*groups[-1]] != ["a"]
    assert run.sent_best_rounds[0] < run.sent_best_rounds[-1] == run.best_rounds[-1]


def test_a_successor_learns_the_lost_best_weights_again(costly_copies) -> None:
    run = Alone(Fault("a", first_scores_s() + 0.1))
    outcome = run.run(LIMIT_S)
    assert [e["resumed_round"] for e in outcome.events if e["kind"] == "takeover"] == [0]
    assert run.best_rounds.count(run.best_rounds[0]) == 2
    assert run.sent_best_rounds[-1] == run.best_rounds[-1]
    assert audit(outcome.events).is_exact
