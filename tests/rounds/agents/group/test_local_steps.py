"""Gradients and local steps between two synchronisations."""

from __future__ import annotations

import copy
from typing import Any

import pytest
import torch

from coterie.cluster.transport.control import messages
from coterie.errors import Aborted
from coterie.rounds.agents.runtime import effects


def test_a_gradient_is_computed_alone_if_its_sum_cannot_begin(env: Any) -> None:
    """A new membership before the sum began must not end the worker."""
    group = env.pair()
    group.send(env.block(1, 1, 8), "a")
    assert isinstance(group.waiting["a"], effects.StreamGradient)
    group.transport.withdraw("a")
    group.on_result.pop("a")
    group.disconnected.add("a")
    group.resume("a", Aborted("a new membership was announced"))
    assert group.sent_by("a", messages.RunFailed) == []
    assert group.workers["a"].pending.contribution.work.round == 1
    group.send(env.membership(2, "a", at_once=True), "a")
    assert group.workers["a"].committed_round == 1


def test_buffers_of_an_aborted_sum_are_never_used_again(env: Any) -> None:
    """The sum still waits for a silent peer, and is written when that peer answers."""
    group = env.pair()
    group.send(env.block(1, 1, 8), "a")
    streaming = group.waiting["a"]
    assert isinstance(streaming, effects.StreamGradient)
    begun: list[torch.Tensor] = []
    group.resume("a", (streaming.run(begun.append), False, 0.0))
    learner = group.workers["a"].learner
    abandoned = {part.untyped_storage().data_ptr() for part in begun}
    buffers = [learner.next_send_buffer() for _ in range(3)]
    assert begun
    assert abandoned.isdisjoint(each.untyped_storage().data_ptr() for each in buffers)


def test_a_synchronisation_overlaps_with_local_steps(env: Any) -> None:
    group, strategy = env.pair(), "chain(Every(2, overlap=1), Reduce(), Outer(1.0))"
    group.send(env.block(1, 1, 32, strategy=strategy, every=2))
    assert group.rounds() == [1, 1]
    assert all(worker.held_round == 2 for worker in group.workers.values())
    group.send(messages.FinishSync(group_version=1))
    assert group.rounds() == [2, 2]
    global_params = [worker.global_params() for worker in group.workers.values()]
    assert torch.equal(*global_params)


@pytest.mark.parametrize("strategy", ["chain(Reduce())", "chain(Fp16(), Reduce())", "diloco(1)"])
def test_a_member_that_is_not_finite_is_skipped(env: Any, strategy: str) -> None:
    group = env.pair()
    learner = group.workers["b"].learner
    whole = learner.task
    learner.task = broken = copy.copy(whole)
    object.__setattr__(broken, "loss", lambda *of: whole.loss(*of) * float("nan"))
    group.send(env.block(1, 1, 8, strategy=strategy))
    assert [m.round for m in group.sent_by("b", messages.RoundSkipped)] == [1]
    assert {m.cohort for m in group.sent_by("a", messages.RoundReport)} == {("a",)}
    assert torch.equal(*[worker.global_params() for worker in group.workers.values()])
