"""Frozen weights do not travel between agents and the coordinator, and stored files are whole."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from typing import Any

import pytest
import torch
from safetensors.torch import load
from torch import nn
from torch.utils.data import TensorDataset

from coterie.cluster.transport.control.messages import StateChunk
from coterie.engines.simulation.faults import Fault
from coterie.engines.simulation.simulation import Simulation, SimulationResult
from coterie.rounds.agents import frozen_weights
from coterie.tasks.supervised import Supervised
from coterie.training.learner import LearnerSetup
from coterie.training.snapshot import MODEL_FILE
from tests.engines.conftest import INPUTS, LIMIT_S, TARGETS, accuracy, adam, job, world
from tests.support.resume_state import resume_state

WIDTH = 150
BASE_BYTES = 4 * WIDTH * WIDTH


@pytest.fixture(autouse=True)
def small_base(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(frozen_weights, "MIN_FROZEN_BYTES", BASE_BYTES)


class Net(nn.Sequential):
    def __init__(self) -> None:
        base = nn.Sequential(nn.Linear(4, WIDTH), nn.Linear(WIDTH, WIDTH)).requires_grad_(False)
        super().__init__(base, nn.Linear(WIDTH, 3))


class Drifting(Net):
    """Changes its frozen weights itself, as a teacher with a moving average does."""

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        if self.training:
            self[0][1].weight.data.mul_(0.99)
        return super().forward(inputs)


def setup(model: type[nn.Module] = Net) -> LearnerSetup:
    pairs = TensorDataset(INPUTS, TARGETS)
    return LearnerSetup(Supervised("t", model, pairs, pairs, metrics={"accuracy": accuracy}), adam)


class Metered(Simulation):
    """Counts, for each agent, the files with frozen weights that it has sent or received."""

    def __init__(self, *given: Any, **named: Any) -> None:
        self.num_bases: Counter[str] = Counter()
        super().__init__(*given, **named)

    def _count(self, name: str, message: Any) -> None:
        is_first = isinstance(message, StateChunk) and message.index == 0
        if is_first and message.total * len(message.blob) >= BASE_BYTES:  # nothing else is so long
            self.num_bases[name] += 1

    def _send_to_coordinator(self, name: str, message: Any) -> None:
        self._count(name, message)
        super()._send_to_coordinator(name, message)

    def _deliver(self, name: str, message: Any) -> None:
        self._count(name, message)
        super()._deliver(name, message)


def assert_whole(outcome: SimulationResult, name: str) -> None:
    stored = load(resume_state(outcome.checkpoints[-1]).files[MODEL_FILE])
    own = outcome.workers[name].learner.weights()
    assert stored.keys() == own.keys()
    assert all(torch.equal(stored[key], own[key]) for key in own)


def test_a_coordinator_without_an_agent_of_its_own_is_sent_them_only_at_first() -> None:
    run = Metered(job("all-reduce", checkpoint_every_s=0.3), setup(), world())
    outcome = run.run(LIMIT_S)
    assert len(outcome.checkpoints) > 3
    assert run.num_bases == {"a": 2}, "a checkpoint and the best weights, asked for at once"
    assert_whole(outcome, "a")


def test_an_idle_agent_beside_the_coordinator_provides_them() -> None:
    run = Metered(job("auto", 8.0), setup(), world(latency_s=0.2))
    run.coordinator.run.own_agents = ("c",)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("coterie.rounds.coordinator.state_cost.LARGE_STATE_BYTES", BASE_BYTES)
        outcome = run.run(LIMIT_S)
    assert (outcome.checkpoints[-1].meta["members"], run.num_bases) == (["a"], {"c": 1})
    assert_whole(outcome, "a")


def test_an_agent_that_takes_over_is_not_sent_them(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        "coterie.rounds.coordinator.group.evaluate_and_save.MAX_COPYING_FRACTION", 1.0
    )
    run = Metered(job("auto", 12.0), setup(), world(latency_s=0.2), [Fault("a", 18.0)])
    outcome = run.run(LIMIT_S)
    assert any(e["kind"] == "takeover" and e["resumed_round"] > 0 for e in outcome.events)
    assert run.num_bases == {"a": 1}
    assert_whole(outcome, "b")


@pytest.mark.parametrize(("seed", "num_bases"), [(0, 0), (1, 3)])
def test_a_resumed_run_sends_them_only_to_agents_with_others(seed: int, num_bases: int) -> None:
    first = Metered(job("all-reduce", 1.0), setup(), world()).run(LIMIT_S)
    resume = resume_state(first.checkpoints[-1])
    # Another seed gives other frozen weights, but its order of samples would be refused.
    resume = replace(resume, meta={**resume.meta, "order_digest": None})
    run = Metered(job("all-reduce", 2.0), replace(setup(), seed=seed), world(), resume=resume)
    outcome = run.run(LIMIT_S)
    assert run.num_bases.total() == num_bases
    assert_whole(outcome, "a")
    for worker in outcome.workers.values():
        assert worker.learner.num_steps == outcome.summary["steps"]
        assert torch.equal(
            worker.learner.model[0][1].weight, first.workers["a"].learner.model[0][1].weight
        )


def test_weights_that_a_model_changes_itself_are_stored_as_they_are() -> None:
    run = Metered(job("all-reduce", checkpoint_every_s=0.3), setup(Drifting), world())
    assert_whole(run.run(LIMIT_S), "a")


def test_a_restarted_coordinator_is_sent_them_again() -> None:
    fault = Fault("", 3.0, 0.2, kind="coordinator")
    run = Metered(job("all-reduce", 8.0, checkpoint_every_s=0.3), setup(), world(), [fault])
    assert_whole(run.run(LIMIT_S), "a")
    assert run.num_bases.total() == 2 + 1
