"""Figures and messages that follow from several parts of a run."""

from __future__ import annotations

import pytest

from coterie.cluster.transport.control import messages
from coterie.rounds.coordinator.protocols.choice import make_rounds
from coterie.rounds.coordinator.state.run_state import Run


@pytest.fixture
def training_run(harness):
    return harness(until={"epochs": 4.0, "steps": 1000.0, "minutes": 100.0}).run_until_training()


def test_progress_follows_the_first_limit(training_run):
    training_run.run_until(lambda: training_run.run.progress.ledger.num_epochs == 2)
    run = training_run.run
    assert run.fraction() == pytest.approx(run.progress.ledger.num_epochs_learned / 4)
    assert run.fraction() > run.progress.ledger.num_steps / 1000
    assert run.reached_limit() == ""


def test_a_metric_alone_gives_no_progress(job):
    run = Run(job(until={"accuracy": 0.9}), num_agents=3, make_rounds=make_rounds)
    assert run.fraction() == 0.0
    run.results.scores = messages.Scores(round=1, metrics={"accuracy": 0.95}, seconds=1.0)
    assert run.reached_limit() == "accuracy 0.95 reached 0.9"


def test_a_metric_below_its_value_reaches_nothing(job):
    run = Run(job(until={"accuracy": 0.9}), num_agents=3, make_rounds=make_rounds)
    run.results.scores = messages.Scores(
        round=1, metrics={"accuracy": 0.89, "other": 5.0}, seconds=1.0
    )
    assert run.reached_limit() == ""


def test_the_world_contains_connected_agents_by_name(training_run):
    training_run.kill("b")
    world = training_run.run.world
    assert [device.name for device in world.devices] == ["a", "c"]
    assert [(link.a, link.b) for link in world.links] == [("a", "c")]
    assert (world.batch, world.num_train) == (32, 640)


def test_devices_have_the_cores_that_were_granted_last(training_run):
    run = training_run.run
    name = min(run.membership.members)
    assert run.world.device(name).cores == run.membership.members[name].hello.cores
    run.membership.members[name].granted_cores = 0.25
    assert run.world.device(name).cores == 0.25


@pytest.mark.parametrize(("batch", "sizes"), [(32, (4, 32)), (3, (2, 3)), (8, (2, 8))])
def test_steps_are_timed_at_two_sizes_up_to_the_whole_batch(job, batch, sizes):
    run = Run(job(batch=batch), num_agents=3, make_rounds=make_rounds)
    assert run.make_step_probe().batch_sizes == sizes


def test_messages_to_the_group_reach_connected_members_only(training_run):
    training_run.send_hello("d")
    training_run.run.membership.members.pop("b")
    training_run.run.send_to_group(messages.FinishSync(group_version=1))
    assert [name for name, _ in training_run.run.outbox.messages] == ["a", "c"]
    training_run.run.outbox.messages.clear()
    training_run.run.send_to_all(messages.Stop(reason="x"))
    assert [name for name, _ in training_run.run.outbox.messages] == ["a", "c", "d"]


def test_only_the_first_failure_is_logged_and_none_after_the_end(job):
    run = Run(job(), num_agents=3, make_rounds=make_rounds)
    run.fail("one")
    run.fail("two")
    assert (run.failure, run.outbox.events) == ("one", [("error", {"text": "one"})])
    ended = Run(job(), num_agents=3, make_rounds=make_rounds)
    ended.is_done = True
    ended.fail("late")
    assert ended.failure == ""


def test_the_clock_of_a_run_starts_with_its_plan(harness):
    h = harness(2)
    h.connect("a")
    h.wait(30.0)
    assert h.run.elapsed_s == 0.0
    h.connect("b")
    h.run_until_sent(messages.Block)
    h.wait(2.0)
    assert h.run.elapsed_s == pytest.approx(2.0)
