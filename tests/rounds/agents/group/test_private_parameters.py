"""Owners' private parameters reach all members, even if a collective is aborted."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.data import TensorDataset

from coterie.cluster.transport.control import messages
from coterie.leases import EpochPart, Lease
from coterie.rounds.agents.group import private_parameters
from coterie.tasks import MultiTask, Supervised
from coterie.training.learner import LearnerSetup

PRIVATE = "chain(Only('trunk.*'), Reduce())"
LOCAL_STEPS = "chain(Every(2), Only('trunk.*'), Reduce(), Outer(1.0))"
OWNED = (EpochPart(24, {"a": 1}), EpochPart(40, {"b": 1}))


def setup(_: str) -> LearnerSetup:
    generator = torch.Generator().manual_seed(0)
    tasks = []
    for name, num in (("one", 24), ("two", 16)):
        inputs = torch.randn(num, 3, generator=generator)
        data = TensorDataset(inputs, inputs.sum(1, keepdim=True))
        tasks.append(Supervised(name, lambda: nn.Linear(2, 1), data, data, loss=F.mse_loss))
    place = {"one": ["a"], "two": ["b"]}
    task = MultiTask("both", lambda: nn.Linear(3, 2), tasks, place=place)
    return LearnerSetup(task, lambda parameters: torch.optim.Adam(parameters, lr=0.1))


def owners(env: Any) -> Any:
    group = env.group("a", "b", setup=setup)
    group.send(env.membership(1, "a", "b"))
    return group


def block(env: Any, term: int = 1, first: int = 1, strategy: str = PRIVATE) -> messages.Block:
    """A round of 3 samples of a's task and 2 of b's for each step."""
    every = 2 if "Every" in strategy else 1
    spans = ((0, 3 * every), (24, 24 + 2 * every))
    shares = {"a": 3, "b": 2}
    given = {"spans": spans, "shares": shares, "parts": OWNED, "every": every}
    return env.block(term, first, 0, strategy=strategy, **given)  # type: ignore[no-any-return]


def reach_one(group: Any, num: int) -> None:
    """From the `num`-th submission on, b receives no results."""
    submit, count = group.transport.submit, [0]

    def counted(*given: Any) -> Any:
        count[0] += 1
        group.without_results = {"b"} if count[0] >= num else set()
        return submit(*given)

    group.transport.submit = counted


def reach_all(group: Any) -> None:
    del group.transport.submit
    group.without_results = set()


@pytest.mark.parametrize("strategy", [PRIVATE, LOCAL_STEPS])
def test_all_members_hold_the_heads_that_owners_learned(env: Any, strategy: str) -> None:
    group = owners(env)
    before = group.vectors()[0].clone()
    group.send(block(env, strategy=strategy))
    assert torch.equal(*group.vectors())
    for name, where in group.workers["a"].layout.slices():
        assert not torch.equal(before[where], group.vectors()[0][where]), name


@pytest.mark.parametrize("strategy", [PRIVATE, LOCAL_STEPS])
def test_a_member_that_missed_private_values_receives_them(env: Any, strategy: str) -> None:
    undisturbed, group = owners(env), owners(env)
    undisturbed.send(block(env, strategy=strategy))
    reach_one(group, 4)  # the second of two sums
    group.send(block(env, strategy=strategy))
    assert group.rounds() == [1, 0]
    reach_all(group)
    group.abort("b")
    group.send(env.membership(2, "a", "b", at_once=True))
    assert group.rounds() == [1, 1]
    assert not any(m.has_restored_state for m in group.sent_by("b", messages.GroupFormed))
    assert all(torch.equal(undisturbed.vectors()[0], vector) for vector in group.vectors())


@pytest.mark.parametrize("strategy", [PRIVATE, LOCAL_STEPS])
def test_a_round_aborted_between_its_two_sums_is_repeated(env: Any, strategy: str) -> None:
    undisturbed, group = owners(env), owners(env)
    undisturbed.send(block(env, strategy=strategy))
    reach_one(group, 2)  # b misses the first sum, and a waits for it
    group.send(block(env, strategy=strategy))
    assert group.rounds() == [0, 0]
    reach_all(group)
    group.abort("a", "b")
    group.send(env.membership(2, "a", "b", at_once=True))
    group.send(block(env, strategy=strategy))
    assert group.rounds() == [1, 1]
    assert all(torch.equal(undisturbed.vectors()[0], vector) for vector in group.vectors())


def test_a_head_without_a_counted_owner_stays(env: Any) -> None:
    group = owners(env)
    group.send(block(env), "a")  # b dies before it has begun
    group.abort("a")
    before = dict(group.workers["a"].learner.weights())
    group.send(env.membership(2, "a", at_once=True), "a")
    after = group.workers["a"].learner.weights()
    assert group.workers["a"].committed_round == 1
    assert torch.equal(before["heads.two.weight"], after["heads.two.weight"])
    assert not torch.equal(before["heads.one.weight"], after["heads.one.weight"])


def test_gradients_of_heads_are_scaled_in_local_steps(env: Any) -> None:
    member = owners(env).workers["a"]
    member.adopt_strategy(LOCAL_STEPS)
    part_stops = (24, 40)
    leases = {"a": Lease(((0, 6),), 3, part_stops), "b": Lease(((24, 28),), 2, part_stops)}
    assert private_parameters.gradient_scales(member, 1, leases) == {
        "heads.one.weight": pytest.approx(0.6),
        "heads.one.bias": pytest.approx(0.6),
    }
    whole = {"a": Lease(((0, 6),), 3), "b": Lease(((6, 10),), 2)}
    assert set(private_parameters.gradient_scales(member, 1, whole).values()) == {1.0}
    member.adopt_strategy("local-sgd(2)")  # which shares them
    assert private_parameters.gradient_scales(member, 1, leases) == {}
    assert not member.path.has_private_values
