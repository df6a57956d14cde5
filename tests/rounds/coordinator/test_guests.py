"""Agents of other people cost the run nothing: what goes wrong with one costs that one."""

from __future__ import annotations

from typing import Any

import pytest

from coterie.cluster.transport.control import messages
from coterie.cluster.transport.control.messages import ScriptEndedEarly
from coterie.runs.checkpoints.best_weights import BEST_FILE
from tests.support.coordinator_harness import PER_SAMPLE_S, SCRIPT_JOB

GUEST = "c"


@pytest.fixture
def run(harness: Any) -> Any:
    """A run with two agents of its own, for which a guest is awaited."""
    h = harness(3, until={"epochs": 2.0})
    h.run.own_agents = ("a", "b")
    return h


def assert_sent_away(h: Any, reason: str) -> None:
    assert h.run.failure == ""
    assert GUEST not in h.run.membership.members
    stop = h.messages_of(messages.Stop, to=GUEST)[-1]
    assert stop.at_once
    assert reason in stop.reason


def finish_without_guest(h: Any) -> None:
    h.kill(GUEST)
    h.run_to_end()
    assert h.run.failure == ""
    assert h.times_trained() == {0: {1}, 1: {1}}


def test_a_guest_that_cannot_build_the_task_leaves_alone(run: Any) -> None:
    run.connect("a", "b")
    run.send_hello(GUEST)
    run.send(GUEST, messages.JobRefused(reason="expected a module shop, found none"))
    assert_sent_away(run, "found none")
    assert run.events_of("offence")[0]["reason"] == "expected a module shop, found none"
    run.kill(GUEST)
    run.connect(GUEST)  # after its owner has copied the module
    run.run_to_end()
    assert run.run.failure == ""


def test_an_own_agent_that_cannot_build_the_task_ends_the_run(run: Any) -> None:
    run.send_hello("a")
    run.send("a", messages.JobRefused(reason="expected a module shop, found none"))
    assert run.run.failure == "a: expected a module shop, found none"


def test_the_owner_s_task_counts_whoever_is_first(run: Any) -> None:
    run.send_hello(GUEST)
    run.send(GUEST, run.task_ready(shape=(7,)))
    run.connect("a", "b")
    assert_sent_away(run, "The model or data on")
    run.kill(GUEST)
    run.connect(GUEST)
    run.run_to_end()
    assert run.run.failure == ""
    assert run.run.layout.shapes == ((10,),)


def test_a_guest_with_another_task_leaves_alone(run: Any) -> None:
    run.connect("a", "b")
    run.send_hello(GUEST)
    run.send(GUEST, run.task_ready(shape=(7,)))
    assert_sent_away(run, "The model or data on")


def test_a_guest_that_fails_while_it_trains_leaves_alone(run: Any) -> None:
    run.run_until_training()
    run.send(GUEST, messages.RunFailed(reason="expected a finite loss, found nan"))
    assert_sent_away(run, "found nan")
    finish_without_guest(run)


def test_a_guest_that_refuses_the_job_while_it_trains_leaves_alone(run: Any) -> None:
    run.run_until_training()
    run.send(GUEST, messages.JobRefused(reason="no more"))
    assert_sent_away(run, "a second time that it built the task")
    finish_without_guest(run)


def test_a_guest_that_cannot_be_reached_is_set_aside(run: Any) -> None:
    run.unreachable_pairs = {frozenset(("a", GUEST)), frozenset(("b", GUEST))}
    run.connect()
    run.run_until(lambda: run.run.has_begun)
    assert "cannot connect to each other" in run.messages_of(messages.SetAside, to=GUEST)[0].reason
    assert set(run.run.membership.group.members) == {"a", "b"}


def test_the_last_agent_s_failure_ends_the_run(run: Any) -> None:
    run.run.own_agents = ()
    run.run_until_training()
    run.kill("a", "b")
    run.run_until(lambda: run.run.membership.group.members == (GUEST,))
    run.send(GUEST, messages.RunFailed(reason="expected a finite loss, found nan"))
    assert run.run.failure == "expected a finite loss, found nan"


def test_a_guest_s_false_score_changes_nothing(harness: Any) -> None:
    h = harness(3, until={"accuracy": 0.9, "epochs": 2.0})
    h.run.own_agents = ("b", "c")
    h.sample_s = {"a": PER_SAMPLE_S / 4}
    h.run_until_training()
    assert h.run.membership.group.members[0] == "b", "who scores and saves for all"
    weights = messages.StateChunk(ticket=1, file=BEST_FILE, index=0, total=1, blob=b"x")
    fields = {"metrics": {"accuracy": 1.0}, "seconds": 0.0, "has_best_weights": True}
    h.send("a", messages.Scores(round=1, **fields))
    h.send("a", weights)
    assert not h.run.outbox.best_weights
    h.run_to_end()
    assert h.times_trained() == {0: {1}, 1: {1}}
    assert {event["member"] for event in h.events_of("scores")} == {"b"}


def test_a_guest_s_score_counts_where_only_guests_train(harness: Any) -> None:
    h = harness(2, until={"accuracy": 0.5, "epochs": 9.0})
    h.run.own_agents = ()
    h.connect().run_to_end()
    assert h.run.reached_limit() == "accuracy 0.5 reached 0.5"


@pytest.mark.parametrize("is_in_epoch", [True, False])
def test_a_guest_whose_script_ends_too_early_leaves_alone(harness: Any, is_in_epoch: bool) -> None:
    h = harness(3, **SCRIPT_JOB)
    h.run.own_agents = ("a", "b")
    h.num_script_epochs = 3
    h.connect().run_until_sent(messages.Block if is_in_epoch else messages.OfferEpoch, to="b")
    h.send(GUEST, messages.UserLoopEnded())
    h.run_until(lambda: h.messages_of(messages.Stop, to=GUEST))
    h.run_to_end()
    assert h.run.failure == ""
    assert h.times_trained() == {0: {1}, 1: {1}, 2: {1}}
    assert h.run.reached_limit() == "the script of a ended"
    assert (h.run.membership.num_lost, len(h.events_of("agent", state="left"))) == (0, 1)


def test_a_guest_that_ends_with_the_others_is_not_sent_away(harness: Any) -> None:
    h = harness(3, **SCRIPT_JOB)
    h.run.own_agents = ("b", "c")
    h.num_script_epochs = 1
    h.connect().run_to_end()
    assert not [stop for stop in h.messages_of(messages.Stop) if stop.at_once]
    assert not h.events_of("agent", state="lost")


def test_a_guest_s_script_that_ends_before_training_leaves_alone(harness: Any) -> None:
    h = harness(3, **SCRIPT_JOB)
    h.run.own_agents = ("a", "b")
    h.num_script_epochs = 1
    h.send_hello(GUEST)
    h.send(GUEST, ScriptEndedEarly(output="usage: train.py"))
    h.send(GUEST, messages.Goodbye())
    assert not h.run.progress.script_end_reason


def test_a_report_before_the_first_plan_costs_its_sender(run: Any) -> None:
    run.connect()
    times = {"loss": 1.0, "compute_s": 0.0, "exchange_s": 0.0}
    counts = dict.fromkeys(("group_version", "first_round", "last_round", "num_samples"), 0)
    run.send("a", messages.RoundReport(cohort=(), num_steps=0, **counts, **times))
    assert run.run.failure == ""
    assert "a" not in run.run.membership.members
    assert (
        "sent a report before the first round" in run.messages_of(messages.Stop, to="a")[-1].reason
    )


def test_a_state_under_another_name_costs_its_sender(run: Any) -> None:
    run.run_until_training()
    run.stop()
    _, request = run.run_until_sent(messages.SendState, to="b")
    chunk = messages.StateChunk(ticket=request.ticket, file="state/a", index=0, total=1, blob=b"x")
    run.send("b", chunk)
    assert run.run.failure == ""
    assert (
        "b sent a checkpoint file that is not its own"
        in run.messages_of(messages.Stop, to="b")[-1].reason
    )
