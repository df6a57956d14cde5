"""Members of a new group reach the same state, whatever each has missed."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import nn

from coterie.cluster.transport.control import messages
from coterie.rounds.agents.group import recovery as state_transfer
from coterie.rounds.agents.runtime import effects
from coterie.tasks.supervised import Supervised
from coterie.training.learner import LearnerSetup


def test_rounds_with_a_pending_contribution_stay_valid(env: Any) -> None:
    group = env.pair()
    group.send(env.block(1, 1, 8), "a")
    group.abort("a")
    group.send(env.membership(2, "a", "b", at_once=True))
    for name in "ab":
        assert [(m.round, m.last_valid_round) for m in group.sent_by(name, messages.GroupFormed)][
            -1
        ] == (0, 1)


def test_members_that_gossip_keep_their_own_states(env: Any) -> None:
    group, strategy = env.pair(), "chain(Every(1), Pairs(), Outer(0.7, 0.5))"
    group.send(env.block(1, 1, 24, strategy=strategy))
    before = [vector_N.clone() for vector_N in group.vectors()]
    group.send(env.membership(2, "a", "b"))
    assert not any(
        m.has_restored_state for name in "ab" for m in group.sent_by(name, messages.GroupFormed)
    )
    assert all(map(torch.equal, before, group.vectors()))


def test_an_aborted_group_formation_is_reported_and_the_next_is_joined(env: Any) -> None:
    group = env.group("a", "b")
    group.send(env.membership(1, "a", "b"), "a")
    group.abort("a")
    assert group.sent_by("a", messages.RoundAborted) == [messages.RoundAborted(group_version=1)]
    group.send(env.membership(2, "a", at_once=True), "a")
    assert [m.group_version for m in group.sent_by("a", messages.GroupFormed)] == [2]


def move(group: Any, name: str) -> None:
    """Change one member's parameters."""
    learner = group.workers[name].learner
    learner.load_vector(learner.vector() + 1.0)


def restored(group: Any) -> list[str]:
    return [
        name
        for name in group.run_loops
        if group.sent_by(name, messages.GroupFormed)[-1].has_restored_state
    ]


def test_a_member_that_differs_restores_the_state_of_the_majority(env: Any) -> None:
    for odd in "abc":
        group = env.group("a", "b", "c")
        group.send(env.membership(1, "a", "b", "c"))
        right_N = group.vectors()[0].clone()
        move(group, odd)
        group.send(env.membership(2, "a", "b", "c", at_once=True))
        assert restored(group) == [odd]
        assert all(torch.equal(right_N, vector_N) for vector_N in group.vectors())


def test_a_block_s_digest_is_reported_after_its_last_round(env: Any) -> None:
    group = env.pair()
    group.send(env.block(1, 1, 24, digest=True))
    reports = {name: group.sent_by(name, messages.RoundReport) for name in "ab"}
    for name in "ab":
        assert [m.digest is not None for m in reports[name]] == [
            m.last_round == 3 for m in reports[name]
        ]
    assert reports["a"][-1].digest == reports["b"][-1].digest
    move(group, "b")
    group.send(env.block(1, 4, 32, digest=True))
    assert (
        group.sent_by("a", messages.RoundReport)[-1].digest
        != group.sent_by("b", messages.RoundReport)[-1].digest
    )


def test_an_urgent_membership_aborts_a_background_collective(env: Any) -> None:
    """Its member receives the order while it waits for one, so nothing else aborts it."""
    strategy = "chain(Every(2, overlap=1), Reduce(), Outer(1.0))"
    group = env.pair()
    group.send(env.block(1, 1, 16, every=2, strategy=strategy), "a")
    assert group.workers["a"].pending.collective is not None
    group.abort("b")
    group.send(env.membership(2, "a", at_once=True), "a")
    assert [m.group_version for m in group.sent_by("a", messages.GroupFormed)] == [1, 2]
    assert group.workers["a"].pending is None
    assert group.workers["a"].committed_round == 1


def test_an_excluded_member_forgets_its_reports(env: Any) -> None:
    group = env.group("a", "b", "c")
    group.send(env.membership(1, "a", "b", "c"))
    shares = {"a": 4, "b": 2, "c": 2}
    group.send(env.block(1, 1, 8, shares=shares))
    group.send(env.membership(2, "a", "b", at_once=True))
    assert group.workers["a"].sent_reports
    assert not group.workers["c"].sent_reports


def test_unfinished_local_steps_are_dropped_where_no_loop_goes_on(env: Any) -> None:
    group, local_steps = env.pair(), "chain(Every(2), Reduce(), Outer(1.0))"
    before = group.vectors()
    group.send(env.block(1, 1, 16, every=2, strategy=local_steps), "a")
    group.abort("a")
    assert not torch.equal(group.vectors()[0], before[0])
    group.send(env.membership(2, "a", "b", at_once=True, discards_work=True))
    assert all(map(torch.equal, before, group.vectors()))
    assert group.sent_by("a", messages.GroupFormed)[-1].last_valid_round == 0


def test_members_that_need_equal_optimizers_copy_one(env: Any) -> None:
    group, local_steps = env.pair(), "chain(Every(2), Reduce(), Outer(1.0))"
    group.send(env.block(1, 1, 32, every=2, strategy=local_steps))
    group.send(env.membership(2, "a", "b"))
    assert restored(group) == []  # with local steps, each has its own optimizer
    group.send(env.membership(3, "a", "b", needs_equal_optimizers=True))
    assert restored(group) == ["b"]
    group.send(env.block(3, 3, 40))
    assert torch.equal(*group.vectors())
    group.send(env.membership(4, "a", "b", needs_equal_optimizers=True))
    assert group.sent_by("b", messages.GroupFormed)[-1].has_restored_state is False


WIDTH = 600
BASE_BYTES = 4 * WIDTH * WIDTH


def make_group(env: Any, names: str, is_frozen: bool = True) -> Any:
    """Members of a model with one wide layer; `sent_bytes` counts what they send each other."""

    def model() -> nn.Module:
        base = nn.Linear(WIDTH, WIDTH).requires_grad_(not is_frozen)
        return nn.Sequential(nn.Linear(3, WIDTH), base, nn.Linear(WIDTH, 2))

    class Counting(env.group):
        sent_bytes, damages = 0, False

        def join(self, name: str, effect: Any, on_result: Any) -> None:
            if isinstance(effect, effects.SendTensor):
                self.sent_bytes += effect.vector_N.nbytes
                if self.damages and effect.vector_N.nbytes > 10_000:
                    effect.vector_N[-1] ^= 1
            super().join(name, effect, on_result)

    setup = LearnerSetup(Supervised("t", model, env.samples, env.samples), torch.optim.Adam)
    return Counting(*names, setup=lambda name: setup)


def train_pair(env: Any, group: Any, **fields: Any) -> None:
    group.send(env.membership(1, "a", "b"))
    group.send(env.block(1, 1, 16, **fields), "a", "b")


def assert_equal_weights(group: Any) -> None:
    first, *others = (worker.learner.weights() for worker in group.workers.values())
    assert all(torch.equal(first[name], other[name]) for other in others for name in first)


def test_a_newcomer_is_not_sent_the_frozen_weights(env: Any) -> None:
    group = make_group(env, "abc")
    train_pair(env, group)
    group.send(env.membership(2, "a", "b", "c"))
    assert 0 < group.sent_bytes < BASE_BYTES / 10
    assert group.workers["c"].full_digest() == group.workers["a"].full_digest()
    assert_equal_weights(group)


def test_a_state_is_sent_in_blocks(env: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(state_transfer, "BLOCK_BYTES", 1001)
    group = make_group(env, "abc")
    train_pair(env, group)
    group.send(env.membership(2, "a", "b", "c"))
    assert group.workers["c"].full_digest() == group.workers["a"].full_digest()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fields", "num_vectors"),
    [({}, 3), ({"strategy": "diloco-int8(2)", "every": 2}, 4)],  # with an outer momentum
)
def test_parameters_and_each_moment_are_sent_once(env: Any, fields: Any, num_vectors: int) -> None:
    group = make_group(env, "abc", is_frozen=False)
    train_pair(env, group, **fields)
    group.send(env.membership(2, "a", "b", "c"))
    assert group.sent_bytes == pytest.approx(num_vectors * BASE_BYTES, rel=0.05)
    assert group.workers["c"].full_digest() == group.workers["a"].full_digest()


@pytest.mark.parametrize("odd", "abc")
def test_other_frozen_weights_are_replaced_by_those_of_the_majority(env: Any, odd: str) -> None:
    group = make_group(env, "abc")
    right = group.workers[odd].learner.model[1].weight.clone()
    group.workers[odd].learner.model[1].weight.add_(1.0)
    group.send(env.membership(1, "a", "b", "c"))
    assert group.sent_bytes == pytest.approx(BASE_BYTES, rel=0.05)
    assert torch.equal(group.workers[odd].learner.model[1].weight, right)
    assert_equal_weights(group)


def test_nothing_is_sent_at_first(env: Any) -> None:
    group = make_group(env, "abc")
    train_pair(env, group)
    assert (group.sent_bytes, group.rounds()) == (0, [2, 2, 0])


def test_a_damaged_state_is_refused(env: Any) -> None:
    group = make_group(env, "abc")
    train_pair(env, group)
    group.damages = True
    group.send(env.membership(2, "a", "b", "c"))
    (failure,) = group.sent_by("c", messages.RunFailed)
    assert "The state of a was damaged" in failure.reason
