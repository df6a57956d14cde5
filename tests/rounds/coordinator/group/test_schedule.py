"""Blocks have the right length, and never a step or an epoch too many."""

from __future__ import annotations

from dataclasses import replace

import pytest

from coterie.cluster.transport.control import messages
from coterie.planner.cost.speed_update import step_time_regression
from coterie.rounds.coordinator.group.schedule import BLOCK_S, issue_block
from coterie.sync.parser import parse


def before_first_block(harness, **options):
    """A run before its first block, with large epochs."""
    h = harness(2, **options)
    h.num_train = 64_000
    h.connect()
    h.run_until_sent(messages.Block)
    return h


def num_steps(block):
    return sum(max(lease.num_steps for lease in leases.values()) for leases in block.rounds)


def test_a_block_lasts_about_as_long_as_it_should(harness):
    h = before_first_block(harness)
    block = h.messages_of(messages.Block)[0]
    assert len(block.rounds) * h.run.planning.plan.round_s == pytest.approx(BLOCK_S, rel=0.05)


def test_a_round_longer_than_a_block_is_issued_alone(harness):
    h = harness(2)
    h.sample_s = {"a": 0.1, "b": 0.1}
    h.connect()
    h.run_until_sent(messages.Block)
    assert len(h.messages_of(messages.Block)[0].rounds) == 1


@pytest.mark.parametrize("strategy", ["all-reduce", "local-sgd(8)"])
@pytest.mark.parametrize("steps", [1.0, 3.0, 8.0, 13.0, 2.5])
def test_issued_rounds_add_up_to_the_jobs_steps(harness, strategy, steps):
    h = before_first_block(harness, strategy=strategy, until={"steps": steps})
    issue_block(h.run, h.run.planning.plan.shares)
    assert h.run.progress.ledger.num_issued_steps == -(-steps // 1)
    first = h.run.progress.ledger.next_round
    assert (
        issue_block(h.run, h.run.planning.plan.shares) == first == h.run.progress.ledger.next_round
    )


def test_a_block_describes_its_rounds(harness):
    h = before_first_block(harness, strategy="local-sgd(8)")
    block = h.messages_of(messages.Block, to="b")[0]
    assert parse(block.strategy) == h.run.planning.strategy
    assert (block.term, block.first_round, block.every) == (1, 1, 8)
    assert block.shares == h.run.planning.plan.shares
    leased = {number: r.leases for number, r in h.run.progress.ledger.issued.items()}
    assert dict(enumerate(block.rounds, start=1)) == {
        n: leased[n] for n in leased if n <= len(block.rounds)
    }


def test_gradients_are_not_streamed_once_a_loop_edits_them(harness):
    h = harness(until={"steps": 1e9}).run_until_training()
    assert h.messages_of(messages.Block)[-1].hands_out
    fields = {"cohort": ("a",), "num_samples": 0, "num_steps": 0, "loss": 0.0, "compute_s": 0.0}
    first = {
        "group_version": h.run.membership.group.version,
        "first_round": 0,
        "last_round": 0,
        "exchange_s": 0.0,
    }
    h.send("a", messages.RoundReport(**fields, **first, edits_gradients=True))
    num_blocks = len(h.messages_of(messages.Block))
    h.run_until(lambda: len(h.messages_of(messages.Block)) > num_blocks)
    assert not h.messages_of(messages.Block)[-1].hands_out


def test_every_member_receives_the_same_block(harness):
    h = before_first_block(harness)
    assert h.messages_of(messages.Block, to="a") == h.messages_of(messages.Block, to="b")


@pytest.mark.parametrize(("own_agents", "is_longer"), [((), True), (("a", "b"), False)])
def test_blocks_outlast_reports_that_queue_behind_a_file(harness, own_agents, is_longer):
    h = harness(2, until={"epochs": 1.0})
    h.num_train, h.run.own_agents = 10**5, own_agents
    h.bytes_per_s[frozenset("ab")] = 125e3  # three chunks and the bytes in flight take 0.67 s
    h.run_until_training()
    block = h.messages_of(messages.Block)[0]
    ahead_s = (len(block.rounds) - block.tells) * h.run.planning.plan.round_s
    assert (ahead_s > 0.6) is is_longer


@pytest.mark.parametrize(
    ("own_agents", "bytes_per_s", "chunk_bytes"),
    [((), 25e3, 4096), ((), 125e3, 6250), ((), 1e9, 1 << 16), (("a", "b"), 125e3, 1 << 20)],
)
def test_files_are_asked_for_in_chunks_that_suit_the_link(
    harness, own_agents, bytes_per_s, chunk_bytes
):
    h = harness(2, until={"epochs": 1.0})
    h.run.own_agents, h.bytes_per_s[frozenset("ab")] = own_agents, bytes_per_s
    h.connect().run_to_end()
    for kind in (messages.Evaluate, messages.SendState):
        assert {order.chunk_bytes for order in h.messages_of(kind)} == {chunk_bytes}


def test_an_agent_that_is_better_alone_gets_longer_blocks(harness):
    h = harness(2, strategy="auto")
    h.num_train, h.sample_s["b"] = 64_000, 1.0
    h.connect().run_until_sent(messages.Block)
    block = h.messages_of(messages.Block)[0]
    assert block.shares.keys() == {"a"}
    assert len(block.rounds) * h.run.planning.plan.round_s == pytest.approx(1.0, rel=0.05)


@pytest.mark.parametrize(
    ("strategy", "exchange_s", "first_steps"),
    [("auto", 0.01, 5), ("auto", 0.2, 10), ("auto", 0.4, 32), ("local-sgd(32)", 0.01, 32)],
)
def test_long_rounds_are_shorter_until_reports_have_corrected_the_shares(
    harness, strategy, exchange_s, first_steps
):
    h = before_first_block(harness, strategy=strategy)
    planning, local_sgd = h.run.planning, repr(parse("local-sgd(32)"))
    times_s = {"round_s": 32 + exchange_s, "exchange_s": exchange_s}
    planning.plan = replace(planning.plan, strategy=local_sgd, **times_s)

    def next_steps():
        issue_block(h.run, planning.plan.shares)
        return h.run.outbox.messages[-1][1].every

    assert next_steps() == first_steps
    for member in h.run.membership.members.values():
        member.step_time_model = step_time_regression(member.device, 32)
    assert next_steps() == 32
