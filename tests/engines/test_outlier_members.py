"""Members with wrong but finite contributions get less weight or are excluded."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

from coterie.engines.simulation.faults import Fault
from coterie.engines.simulation.simulation import Simulation
from coterie.rounds.agents.group.member import GroupMember
from coterie.runs.log.audit import audit
from coterie.tasks.supervised import Supervised
from coterie.training.learner import LearnerSetup
from coterie.world import Device, Link, World
from tests.engines.conftest import job

NUM_TRAIN, BATCH = 2_000, 32
GENERATOR = torch.Generator().manual_seed(3)
INPUTS = torch.randn(NUM_TRAIN, 20, generator=GENERATOR)
TARGETS = (INPUTS @ torch.randn(20, 4, generator=GENERATOR)).argmax(1)
PAIRS = TensorDataset(INPUTS, TARGETS)
NET = Supervised("t", lambda: nn.Linear(20, 4), PAIRS, PAIRS, metrics={})


def world(*per_sample_s: float) -> World:
    names = "abcde"[: len(per_sample_s)]
    devices = tuple(Device(n, 0.25, c, 10**6) for n, c in zip(names, per_sample_s, strict=True))
    links = tuple(Link(x, y, 1e-5, 1e9) for i, x in enumerate(names) for y in names[i + 1 :])
    return World(devices, links, BATCH, NUM_TRAIN)


def sgd(parameters: list[nn.Parameter]) -> torch.optim.Optimizer:
    return torch.optim.SGD(parameters, lr=0.02)


def spoil(monkeypatch: pytest.MonkeyPatch, name: str, factor: float, until_step: int) -> None:
    """Multiply a member's gradients by `factor` for some steps."""
    begin = GroupMember.__post_init__

    def begin_spoiled(member: GroupMember) -> None:
        begin(member)
        if member.name == name:
            learner, right = member.learner, member.learner.backward

            def wrong(indices: Any) -> float:
                loss = right(indices)
                if learner.num_steps < until_step:
                    for parameter in learner.trained.parameters:
                        assert parameter.grad is not None
                        parameter.grad.mul_(factor)
                return loss

            monkeypatch.setattr(learner, "backward", wrong)

    monkeypatch.setattr(GroupMember, "__post_init__", begin_spoiled)


def play(
    strategy: str, where: World, until_s: float = 40.0, faults: tuple[Fault, ...] = (), **given: Any
) -> Any:
    with torch.random.fork_rng(devices=[]):
        made = job(strategy, 1e6, batch=BATCH, **given)
        simulation = Simulation(made, LearnerSetup(NET, sgd), where, faults)
        return simulation, simulation.run(until_s)


def of(outcome: Any, kind: str) -> list[dict[str, Any]]:
    return [event for event in outcome.events if event["kind"] == kind]


@pytest.mark.slow
@pytest.mark.parametrize(("strategy", "factor"), [("all-reduce", -1.0), ("all-reduce-int8", 30.0)])
def test_a_member_with_garbage_is_excluded_with_a_reason(
    monkeypatch: pytest.MonkeyPatch, strategy: str, factor: float
) -> None:
    spoil(monkeypatch, "c", factor, until_step=10**9)
    simulation, outcome = play(strategy, world(0.004, 0.006, 0.008, 0.01))
    left_out = [event for event in of(outcome, "trust") if event["trust"] == 0.0]
    assert {event["member"] for event in left_out} == {"c"}
    assert simulation.coordinator.run.membership.group.members == ("a", "b", "d")
    assert "left out for 60 s" in left_out[0]["reason"]
    found = audit([{"kind": "run", "num_train": NUM_TRAIN}, *outcome.events])
    assert found.epochs
    assert found.is_exact


@pytest.mark.slow
def test_a_member_of_the_wrong_scale_has_less_weight_until_it_recovers(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    spoil(monkeypatch, "c", 5.0, until_step=30)
    simulation, outcome = play("all-reduce", world(0.004, 0.006, 0.008, 0.01))
    logged = [(event["member"], event["trust"]) for event in of(outcome, "trust")]
    assert logged[0] == ("c", pytest.approx(0.25, abs=0.2))
    assert logged[-1] == ("c", 1.0)
    assert {member for member, _ in logged} == {"c"}
    assert simulation.coordinator.run.planning.trust == {}


@pytest.mark.slow
def test_an_excluded_member_is_tried_again(monkeypatch: pytest.MonkeyPatch) -> None:
    spoil(monkeypatch, "c", 50.0, until_step=20)
    simulation, outcome = play("all-reduce", world(0.004, 0.006, 0.008, 0.01), until_s=90.0)
    logged = [(event["member"], event["trust"]) for event in of(outcome, "trust")]
    assert logged == [("c", 0.0), ("c", 0.25), ("c", 1.0)]
    assert simulation.coordinator.run.membership.group.members == tuple("abdc")
    causes = [event["cause"] for event in of(outcome, "decision")]
    assert "the updates of c deviated from the others'" in causes
    assert "c got another chance" in causes


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["all-reduce", "dylu(2)"])
def test_healthy_members_of_any_share_keep_their_weight(strategy: str) -> None:
    _, outcome = play(strategy, world(0.002, 0.01, 0.05, 0.08), agents={"use_all": True})
    shares = of(outcome, "decision")[-1]["chosen"]["shares"].values()
    assert max(shares) >= 5 * min(shares)
    assert of(outcome, "trust") == []


def test_neither_of_two_different_members_is_excluded(monkeypatch: pytest.MonkeyPatch) -> None:
    spoil(monkeypatch, "b", -1.0, until_step=10**9)
    simulation, outcome = play("all-reduce", world(0.004, 0.006), until_s=20.0)
    assert of(outcome, "trust") == []
    assert simulation.coordinator.run.membership.group.members == ("a", "b")
