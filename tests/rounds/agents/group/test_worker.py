"""A worker carries out orders: what it reports, keeps and restores."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import nn
from torch.utils.data import Dataset

from coterie.cluster.transport.control import messages
from coterie.cluster.transport.control.file_chunks import FileAssembler
from coterie.cluster.transport.control.messages import OUT_OF_MEMORY, CodeRaised
from coterie.rounds.agents.runtime import effects
from coterie.tasks.supervised import Supervised
from coterie.training.learner import LearnerSetup
from coterie.training.sample_order import SampleOrder
from coterie.training.serialization import pack_state
from coterie.training.snapshot import MODEL_FILE


def test_a_block_is_learned_together_and_reported(env: Any) -> None:
    group = env.pair()
    group.send(env.block(1, 1, 24))
    assert [m.round for m in group.sent_by("b", messages.GroupFormed)] == [0]
    (report,) = group.sent_by("b", messages.RoundReport)
    assert (report.first_round, report.last_round, report.cohort) == (1, 3, ("a", "b"))
    assert (report.num_samples, report.num_steps) == (9, 3)
    assert torch.equal(*group.vectors())


def test_orders_of_an_earlier_membership_are_ignored(env: Any) -> None:
    group = env.pair()
    group.send(env.membership(2, "a", "b"))
    group.send(messages.Evaluate(group_version=1))
    group.send(messages.SendState(group_version=1, ticket=0, includes_model=True))
    group.send(env.membership(1, "a", "b"))
    assert group.sent_by("a", messages.Scores) == group.sent_by("a", messages.StateChunk) == []
    group.send(messages.Evaluate(group_version=2), "a")
    assert len(group.sent_by("a", messages.Scores)) == 1


@pytest.mark.parametrize("strategy", ["chain(Reduce())", "chain(Fp16(), Reduce())"])
def test_an_aborted_round_is_retried_with_the_same_contribution(env: Any, strategy: str) -> None:
    """b dies before it has contributed: a keeps the gradient that it has computed."""
    group = env.pair()
    group.send(env.block(1, 1, 16, strategy=strategy), "a")
    group.abort("a")
    assert [m.group_version for m in group.sent_by("a", messages.RoundAborted)] == [1]
    held = group.workers["a"].pending.contribution
    before = held.update_N.clone()
    group.send(env.membership(2, "a", at_once=True), "a")
    (report,) = group.sent_by("a", messages.RoundReport)
    # The second round is void: only the one that a has computed stays valid.
    assert (report.first_round, report.last_round, report.cohort) == (1, 1, ("a",))
    alone, learner = env.group("a"), group.workers["a"].learner
    lease = env.block(1, 1, 16).rounds[0]["a"]
    (batch,) = SampleOrder(40, 0).batches(0, lease)
    _, own_N = alone.workers["a"].learner.gradient(batch)
    assert torch.equal(before, own_N)
    assert learner.num_steps == 1
    if "Fp16" not in strategy:
        alone.workers["a"].learner.apply_gradient(own_N)
        assert torch.equal(group.vectors()[0], alone.vectors()[0])


@pytest.mark.parametrize("strategy", ["chain(Reduce())", "diloco-int8(2)"])
def test_a_member_that_missed_a_result_receives_only_that(env: Any, strategy: str) -> None:
    group = env.pair()
    every = 2 if "diloco" in strategy else 1
    group.without_results = {"b"}
    group.send(env.block(1, 1, 8 * every, strategy=strategy, every=every))
    assert group.rounds() == [1, 0]
    num_steps = group.workers["b"].learner.num_steps
    group.without_results = set()
    group.abort("b")
    group.send(env.membership(2, "a", "b", at_once=True))
    assert [m.has_restored_state for m in group.sent_by("b", messages.GroupFormed)] == [
        False,
        False,
    ]
    assert group.rounds() == [1, 1]
    assert group.workers["b"].learner.num_steps == num_steps + (every == 1)
    assert torch.equal(*group.vectors())
    # Reported with both members, so that no samples are learned again.
    assert {m.cohort for m in group.sent_by("b", messages.RoundReport)} <= {("a", "b")}


def test_all_synchronise_alike_in_a_round_that_one_has_computed(env: Any) -> None:
    """a has contributed to round 1, b has not begun it: both have to use the same collective."""
    group = env.pair()
    group.send(env.block(1, 1, 8), "a")
    group.abort("a")
    group.send(env.membership(2, "a", "b", at_once=True))
    assert [m.last_valid_round for m in group.sent_by("b", messages.GroupFormed)] == [0, 1]
    group.send(env.block(1, 1, 8), "b")
    assert group.rounds() == [1, 1]
    assert torch.equal(*group.vectors())
    undisturbed = env.pair()
    undisturbed.send(env.block(1, 1, 8))
    assert torch.allclose(group.vectors()[0], undisturbed.vectors()[0], atol=1e-6)


@pytest.mark.parametrize("strategy", ["chain(Reduce())", "diloco(1)"])
def test_a_new_member_receives_the_agreed_state(env: Any, strategy: str) -> None:
    group = env.group("a", "b", "c")
    group.send(env.membership(1, "a", "b"), "a", "b")
    group.send(env.block(1, 1, 24, strategy=strategy))
    group.send(env.membership(2, "a", "b", "c"))
    assert [m.has_restored_state for m in group.sent_by("c", messages.GroupFormed)] == [True]
    assert [m.has_restored_state for m in group.sent_by("b", messages.GroupFormed)] == [
        False,
        False,
    ]
    group.send(env.block(2, 4, 40, strategy=strategy, shares={"a": 3, "b": 3, "c": 2}))
    first, second, third = group.vectors()
    assert torch.equal(first, second)
    assert torch.equal(first, third)


def test_a_skipped_round_has_no_result_to_send(env: Any) -> None:
    """Only the dead c had samples in round 2: a has skipped it, b is aborted before."""
    group = env.group("a", "b", "c")
    group.send(env.membership(1, "a", "b", "c"))
    group.send(env.block(1, 1, 8, shares={"a": 4, "b": 4, "c": 1}))
    only_c = env.block(1, 2, 9, spans=((8, 9),), shares={"a": 1, "b": 1, "c": 100})
    assert [m for m, lease in only_c.rounds[0].items() if lease.num_samples] == ["c"]
    group.send(only_c, "a", "b")
    del group.run_loops["c"]
    group.abort("a", "b")
    group.without_results = {"b"}  # a alone receives the last results
    group.send(env.membership(2, "a", "b", at_once=True))
    while group.workers["a"].committed_round < 2 and isinstance(
        group.waiting.get("b"), effects.FormGroup
    ):
        group.resume("b", None)
    assert [group.workers[name].committed_round for name in "ab"] == [2, 1]
    group.without_results = set()
    group.abort("b")
    group.send(env.membership(3, "a", "b", at_once=True))
    assert [group.workers[name].committed_round for name in "ab"] == [2, 2]
    assert torch.equal(*group.vectors())


def test_an_excluded_member_drops_its_contribution(env: Any) -> None:
    group = env.pair()
    group.send(env.block(1, 1, 16), "b")
    group.abort("b")
    group.send(env.membership(2, "a", at_once=True), "b")
    assert group.workers["b"].pending is None
    assert group.sent_by("b", messages.RoundReport) == []
    assert isinstance(group.waiting["b"], effects.ReceiveMessage)


def test_a_member_that_missed_its_exclusion_returns_without_a_contribution(env: Any) -> None:
    """Its exclusion was lost with its connection: others learn its samples meanwhile."""
    group = env.pair()
    group.send(env.block(1, 1, 16), "b")
    group.abort("b")
    group.send(env.membership(2, "a", at_once=True), "a")
    group.send(env.membership(3, "a", "b"), "a")
    group.send(env.membership(3, "a", "b", at_once=True, discards_work=True), "b")
    assert group.workers["b"].pending is None
    assert [
        m.last_valid_round for m in group.sent_by("b", messages.GroupFormed) if m.group_version == 3
    ] == [0]
    assert group.sent_by("b", messages.RoundReport) == []


def test_orders_received_while_waiting_for_a_membership_follow_later(env: Any) -> None:
    group = env.pair()
    group.send(env.block(1, 1, 8), "a")
    group.abort("a")
    group.send(messages.Evaluate(group_version=2), "a")
    assert group.sent_by("a", messages.Scores) == []
    group.send(env.membership(2, "a", at_once=True), "a")
    assert [m.round for m in group.sent_by("a", messages.Scores)] == [1]


def test_a_state_is_sent_in_chunks_of_the_size_asked_for(env: Any) -> None:
    group = env.pair()
    group.send(messages.SendState(group_version=1, ticket=3, includes_model=True, chunk_bytes=50))
    assert max(len(chunk.blob) for chunk in group.sent_by("b", messages.StateChunk)) == 50


def test_a_snapshot_is_restored_bit_for_bit(env: Any) -> None:
    group = env.pair()
    group.send(env.block(1, 1, 24, strategy="all-reduce-int8"))
    group.send(messages.SendState(group_version=1, ticket=3, includes_model=True))
    assembly = FileAssembler()
    for piece in group.sent_by("b", messages.StateChunk):
        assembly.add(piece)
    assert sorted(assembly.files) == ["model.safetensors", "state/b.safetensors"]
    snapshot, other = group.workers["b"].snapshot(), env.group("b").workers["b"]
    other.restore_snapshot(snapshot)
    assert pack_state(vars(other.snapshot())) == pack_state(vars(snapshot))


def test_a_peer_copies_the_agreed_memory_and_not_the_residual(env: Any) -> None:
    group = env.pair()
    group.send(env.block(1, 1, 24, strategy="diloco-int8(1)"))
    snapshot, peer = group.workers["b"].snapshot(), env.group("c").workers["c"]
    peer.copy_peer(snapshot)
    _, residual, _, momentum = peer.snapshot().memory
    lost_N, of_parts = residual
    assert not lost_N.any()
    assert of_parts is None or not of_parts.any()
    assert torch.equal(momentum, snapshot.memory[3])
    assert snapshot.memory[1][0].any()


def test_a_stop_is_answered_with_a_goodbye(env: Any) -> None:
    group = env.pair()
    run_loop = group.run_loops["a"]
    group.send(messages.Stop(reason="done"), "a")
    assert isinstance(group.sent["a"][-1], messages.Goodbye)
    assert "a" not in group.run_loops
    assert next(run_loop, "ended") == "ended"


def test_an_immediate_stop_ends_an_aborted_round(env: Any) -> None:
    group = env.pair()
    group.send(env.block(1, 1, 8), "a")
    group.abort("a")
    group.send(messages.Stop(reason="failed", at_once=True), "a")
    assert isinstance(group.sent["a"][-1], messages.Goodbye)


def broken(env: Any, *names: str) -> Any:
    """a and b, where the parameters of these members are NaN."""
    group = env.pair()
    for name in names:
        learner = group.workers[name].learner
        learner.load_vector(learner.vector() * float("nan"))
    return group


@pytest.mark.parametrize("strategy", ["chain(Reduce())", "chain(Fp16(), Reduce())", "diloco(1)"])
def test_without_a_finite_contribution_the_run_ends_with_the_reason(
    env: Any, strategy: str
) -> None:
    group = broken(env, "a", "b")
    group.send(env.block(1, 1, 8, strategy=strategy))
    for name in "ab":
        (skipped,) = group.sent_by(name, messages.RoundSkipped)
        (failed,) = group.sent_by(name, messages.RunFailed)
        assert (skipped.round, skipped.num_in_a_row) == (1, 1)
        assert failed.reason.startswith(f"{name}: The loss is nan at step 1")


def test_a_save_reports_its_pause_and_packs_in_the_background(env: Any) -> None:
    group = env.pair()
    group.send(env.block(1, 1, 24))
    save = group.workers["a"]._save_state(
        messages.SendState(group_version=1, ticket=3, includes_model=False)
    )
    assert save.send(None) == effects.Now()
    assert isinstance(save.send(1.0), effects.Now)  # for the report of any earlier rounds
    assert save.send(1.0) == effects.Now()
    assert save.send(1.25) == effects.SendMessage(messages.StateCopied(ticket=3, pause_s=0.25))
    packed = save.send(None)
    assert isinstance(packed, effects.SendInBackground)
    assert {piece.file for piece in packed.make_messages()} == {"state/a.safetensors"}


def failing(kind: type[Exception], at: int) -> Any:
    """The setup of a learner whose data set raises at one sample."""
    task = Supervised("t", lambda: nn.Linear(3, 2), Failing(kind, at), Failing(kind, at))
    return lambda name: LearnerSetup(task, torch.optim.SGD)


class Failing(Dataset[Any]):
    def __init__(self, kind: type[Exception], at: int) -> None:
        self.kind, self.at = kind, at

    def __len__(self) -> int:
        return 40

    def __getitem__(self, index: int) -> Any:
        if index == self.at:
            raise self.kind("no label")
        return torch.ones(3), 0


@pytest.mark.parametrize("strategy", ["chain(Reduce())", "chain(Every(2), Reduce(), Outer(1.0))"])
def test_a_member_that_raised_keeps_its_state_for_the_others(env: Any, strategy: str) -> None:
    """The traceback is the user's, and what was learned can be saved."""
    group = env.group("a", setup=failing(KeyError, at=SampleOrder(40, 0).order(0)[30]))
    group.send(env.membership(1, "a"))
    every = 2 if "Every" in strategy else 1
    group.send(env.block(1, 1, 40, shares={"a": 8}, every=every, strategy=strategy))
    (raised,) = group.sent_by("a", CodeRaised)
    assert raised.reason == "KeyError: 'no label'"
    assert raised.place.startswith("KeyError in test_worker.py:")
    assert "coterie" not in raised.traceback
    held_rounds = group.rounds()
    assert held_rounds == [1 if every == 2 else 3]
    group.send(env.membership(2, "a", at_once=True, discards_work=True))
    group.send(messages.SendState(group_version=2, ticket=3, includes_model=True))
    assert {chunk.file for chunk in group.sent_by("a", messages.StateChunk)} >= {MODEL_FILE}
    assert group.rounds() == held_rounds


def test_memory_that_ran_out_is_reported_with_the_part_of_a_batch_that_fits(env: Any) -> None:
    group = env.group("a", setup=failing(MemoryError, at=SampleOrder(40, 0).order(0)[3]))
    group.send(env.membership(1, "a"))
    group.send(env.block(1, 1, 16, shares={"a": 8}))
    (raised,) = group.sent_by("a", CodeRaised)
    assert raised.place == OUT_OF_MEMORY
    assert raised.fitting_fraction == 0, "it is no torch that ran out, so nobody knows"


def test_an_idle_member_goes_on_from_a_copy(env: Any) -> None:
    group = env.group("a", "b")
    group.send(env.membership(1, "a"))
    group.send(env.block(1, 1, 24, shares={"a": 8}), "a")
    group.send(messages.SendState(group_version=1, ticket=3, includes_model=True), "a")
    for chunk in group.sent_by("a", messages.StateChunk):
        group.send(chunk, "b")
    assert torch.equal(*group.vectors())
    group.send(env.membership(2, "b", at_once=True), "b")
    (formed,) = group.sent_by("b", messages.GroupFormed)
    assert formed.round == 3
    group.send(env.block(2, 4, 40, shares={"b": 8}), "b")
    assert group.rounds() == [3, 5]
