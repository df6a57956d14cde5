"""The knowledge section of a job, as learners apply it."""

from __future__ import annotations

import functools
from typing import Any

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

from coterie.config.knowledge import KnowledgeSettings
from coterie.knowledge import KnowledgeExchange
from coterie.knowledge.exchange import UpdateAccepted, UpdateRejected
from coterie.separate.agents.task_learner import StudentSettings, TaskStudent
from coterie.separate.agents.transfer_settings import make_exchange_rules, make_transfer_methods
from coterie.tasks.base import IndexedTask
from coterie.tasks.prototypes import Prototypes
from coterie.tasks.supervised import Supervised
from coterie.training.learner import LearnerSetup


def net() -> nn.Module:
    return nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, 2))


def student(name: str, num: int, kind: type = Supervised) -> TaskStudent:
    inputs = torch.randn(num, 4, generator=torch.Generator().manual_seed(num))
    pairs = TensorDataset(inputs, (inputs.sum(1) > 0).long())
    task: IndexedTask = kind("signs", net, pairs, pairs)
    setup = LearnerSetup(task, functools.partial(torch.optim.Adam, lr=0.05))
    return TaskStudent(setup, StudentSettings(name, "signs", 8, held_out_fraction=0.5))


def exchange(sharing: KnowledgeSettings, **about: Any) -> tuple[TaskStudent, TaskStudent, Any]:
    """A trained student, another one with its update, and the outcome of that update."""
    ann, bob = student("ann", 64, **about), student("bob", 8, **about)
    for _ in range(20):
        ann.step()
    studies = [
        KnowledgeExchange(each, make_transfer_methods(sharing, "."), make_exchange_rules(sharing))
        for each in (ann, bob)
    ]
    updates, _ = studies[0].teach()
    [event] = studies[1].learn(updates)
    return ann, bob, event


@pytest.mark.parametrize("kind", [Supervised, Prototypes])
def test_samples_of_others_are_learned_beside_own_ones(kind: type) -> None:
    _, bob, event = exchange(KnowledgeSettings(method="samples", acceptance="open"), kind=kind)
    assert isinstance(event, UpdateAccepted), event
    _, alone, _ = exchange(
        KnowledgeSettings(method="samples", acceptance="open", strength=1e-9), kind=kind
    )
    before = bob.vector()
    bob.step()
    alone.step()
    assert not torch.equal(bob.vector(), before)
    assert not torch.allclose(bob.vector(), alone.vector())


def test_each_layer_moves_by_its_own_strength() -> None:
    ann, bob, _ = exchange(
        KnowledgeSettings(strength={"trunk.0.weight": 1, "trunk.0.*": 0.0}, acceptance="open")
    )
    mine, hers = (each.layout.views(each.vector()) for each in (bob, ann))
    start = student("bob", 8).layout.views(student("bob", 8).vector())
    assert torch.equal(mine["trunk.0.bias"], start["trunk.0.bias"])
    difference = hers["trunk.0.weight"] - start["trunk.0.weight"]
    fraction = 32 / (32 + 4)  # of the samples that both have learned
    moved = mine["trunk.0.weight"] - start["trunk.0.weight"]
    assert torch.allclose(moved, fraction * difference, atol=1e-5)


def test_a_learned_strength_is_what_held_out_samples_say() -> None:
    _, bob, event = exchange(KnowledgeSettings(strength="learned"))
    assert isinstance(event, UpdateAccepted), event
    assert event.gain > 0
    assert bob.held_out().mean() > student("bob", 8).held_out().mean()


def test_patterns_that_match_no_name_are_refused() -> None:
    _, _, event = exchange(KnowledgeSettings(strength={"conv1.*": 1}))
    assert isinstance(event, UpdateRejected)
    assert "matches conv1.*. Use a pattern for names such as trunk.0.weight" in event.reason
