"""Agents that receive SIGTERM leave only after a checkpoint of everything that was trained."""

from __future__ import annotations

from itertools import permutations

import pytest

from coterie.cluster.transport.control import messages
from tests.support.coordinator_harness import SCRIPT_JOB, CoordinatorHarness

JOBS = {
    "all-reduce": {"until": {"epochs": 500.0}},
    "local steps": {"until": {"epochs": 500.0}, "strategy": "diloco(4)"},
    "script": SCRIPT_JOB,
}


def training(num_agents: int, **settings: object) -> CoordinatorHarness:
    h = CoordinatorHarness(num_agents, **settings)
    h.num_script_epochs = 500
    h.connect().run_until(lambda: h.run.progress.ledger.num_steps > 30)
    return h


def dismissed(h: CoordinatorHarness) -> set[str]:
    return {name for name, message in h.sent if isinstance(message, messages.Dismissal)}


@pytest.mark.slow
@pytest.mark.parametrize("job", JOBS)
@pytest.mark.parametrize("num_messages_between", [0, 2, 9, 40])
@pytest.mark.parametrize("order", [*permutations(("a", "b", "coordinator")), "ab", "ba"], ids=str)
def test_nothing_is_lost_in_any_order(job: str, num_messages_between: int, order: str) -> None:
    h = training(2, **JOBS[job])
    for name in order:
        if name == "coordinator":
            h.stop()
        elif name in h.alive:
            h.send(name, messages.LeaveRequest())
        for _ in range(num_messages_between):
            if not h.run.is_done:
                h.step()
    h.run_to_end()
    assert h.checkpoints[-1].step == h.run.progress.ledger.num_steps > 30
    assert h.checkpoints[-1].meta["round"] == max(h.committed_rounds.values())
    assert h.checkpoints[-1].meta["round"] == h.events_of("committed")[-1]["last_round"]


def test_the_others_go_on_after_the_checkpoint_and_train_each_sample_once() -> None:
    h = training(3, until={"epochs": 6.0})
    h.send("b", messages.LeaveRequest())
    h.run_until(lambda: dismissed(h))
    assert [each.meta["members"] for each in h.checkpoints] == [["a", "b", "c"]]
    h.run_to_end()
    assert (dismissed(h), h.memberships[-1], h.run.failure) == ({"b"}, ("a", "c"), "")
    assert h.events_of("agent", state="lost")[0]["reason"] == "it received SIGTERM"
    assert h.times_trained() == {epoch: {1} for epoch in range(6)}


def test_a_member_that_dies_during_the_checkpoint_does_not_prevent_it() -> None:
    h = training(2, until={"epochs": 500.0})
    h.send("a", messages.LeaveRequest())
    h.run_until_sent(messages.SendState, to="b")
    h.kill("b")
    h.run_to_end()
    assert h.checkpoints[-1].step == h.run.progress.ledger.num_steps
    assert dismissed(h) == {"a"}


def test_an_agent_without_work_is_dismissed_at_once() -> None:
    h = training(2, until={"epochs": 500.0})
    h.send_hello("c")
    h.send("c", messages.LeaveRequest())
    assert dismissed(h) == {"c"}
    assert not h.messages_of(messages.SendState)


def test_a_single_trainer_gets_more_work_after_the_idle_agent_has_left() -> None:
    h = CoordinatorHarness(2, until={"epochs": 500.0})
    h.sample_s, h.num_train = {"b": 10.0}, 64_000
    h.connect().run_until(lambda: h.memberships[-1:] == [("a",)] and h.messages_of(messages.Block))
    (block,) = h.messages_of(messages.Block)
    h.send("b", messages.LeaveRequest())
    # A worker reports the round that the block names, and later rounds only on request.
    h.run_until(lambda: h.reported_rounds["a"] == block.tells)
    assert len(h.messages_of(messages.Block)) == 2
