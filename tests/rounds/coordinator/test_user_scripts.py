"""Scripts that end before their first batch."""

from __future__ import annotations

import pytest

from coterie.cluster.transport.control import messages
from coterie.cluster.transport.control.data_fingerprint import DataFingerprint
from coterie.cluster.transport.control.messages import ScriptEndedEarly, SharedValue, TrackersWanted
from coterie.rounds.coordinator.group.schedule import issue_block
from coterie.runs.checkpoints.checkpoint_writer import ResumeState
from tests.support.coordinator_harness import SCRIPT_JOB

RAISED = ScriptEndedEarly(reason="the script raised NameError", output="Traceback\nNameError")


def leave(h, name, message=RAISED):
    h.send(name, message)
    h.send(name, messages.Goodbye())


def test_a_script_without_a_batch_leaves_alone(harness):
    h = harness(**SCRIPT_JOB)
    h.num_script_epochs = 2
    h.connect().run_until(lambda: h.run.progress.reported_rounds)
    name = next(
        name
        for name in h.names
        if name not in h.run.progress.reported_rounds or len(h.run.progress.reported_rounds) > 1
    )
    leave(h, name)
    h.run_to_end()
    assert h.run.failure == ""
    assert h.events_of("warning")[0]["text"] == f"{name}: the script raised NameError"
    assert h.times_trained() == {0: {1}, 1: {1}}


def test_an_unused_script_may_raise_after_the_run(harness):
    h = harness(**SCRIPT_JOB)
    h.num_script_epochs = 1
    h.connect().run_until_sent(messages.Stop)
    leave(h, "b")
    h.run_to_end()
    assert h.run.failure == ""


def test_an_interruption_before_the_first_batch_remains_one(harness):
    h = harness(**SCRIPT_JOB).connect()
    h.stop()
    leave(h, "b")
    h.run_to_end()
    assert (h.run.failure, h.run.stop_reason) == ("", "interrupted")


def test_an_error_of_all_scripts_ends_the_run_with_its_traceback(harness):
    h = harness(**SCRIPT_JOB)
    h.num_script_epochs = 1
    h.connect().run_until_sent(messages.OfferEpoch)
    leave(h, "b")
    assert h.run.is_done
    assert h.run.failure == "b: the script raised NameError"
    assert [event["text"] for event in h.events_of("said")] == ["Traceback", "NameError"]
    assert not h.events_of("agent", state="lost")


def test_the_last_one_left_ends_the_run_too(harness):
    h = harness(2, **SCRIPT_JOB)
    h.num_script_epochs = 9
    h.connect().run_until(lambda: h.run.progress.reported_rounds.keys() == {"a", "b"})
    h.kill("a")
    leave(h, "b")
    assert h.run.failure == "b: the script raised NameError"


@pytest.mark.parametrize("num_here", [1, 2])
def test_scripts_that_end_on_purpose_end_the_run_without_failure(harness, num_here):
    h = harness(2, **SCRIPT_JOB)
    for name in "ab"[:num_here]:
        h.send_hello(name)
    for name in "ab"[:num_here]:
        leave(h, name, ScriptEndedEarly(output="usage: train.py"))
    h.run_to_end()
    assert (h.run.failure, h.run.reached_limit()) == ("", "the script of a ended")
    assert [event["text"] for event in h.events_of("said")] == ["usage: train.py"]


def test_a_late_script_that_takes_no_part_changes_nothing(harness):
    h = harness(2, **SCRIPT_JOB)
    h.num_script_epochs = 2
    h.connect().run_until_sent(messages.Block)
    h.send_hello("c")
    leave(h, "c", ScriptEndedEarly(output="usage: train.py"))
    h.run_to_end()
    assert h.times_trained() == {0: {1}, 1: {1}}
    assert not h.events_of("said")


def test_no_script_gets_a_single_sample_of_each_batch(harness):
    h = harness(2, **SCRIPT_JOB)
    h.num_script_epochs, h.num_train = 1, 64_000
    h.connect().run_until_sent(messages.Block)
    first = issue_block(h.run, {"a": 63, "b": 1})
    leases = h.run.progress.ledger.issued[first].leases
    assert {name: lease.num_samples for name, lease in leases.items()} == {"a": 64, "b": 0}


def test_a_script_that_ends_early_leaves_no_round_to_finish(harness):
    h = harness(2, **SCRIPT_JOB)
    h.num_script_epochs = 2
    h.connect().run_until_sent(messages.Block)
    h.send("b", messages.UserLoopEnded())
    h.run_until(lambda: h.messages_of(messages.Membership)[-1].at_once)
    assert h.messages_of(messages.Membership)[-1].discards_work
    committed = max(h.committed_rounds.values())
    h.run_to_end()
    assert max(h.committed_rounds.values()) == committed
    assert h.run.failure == ""


def test_a_resumed_script_first_ends_the_epoch_in_progress(harness):
    free = {"0": [[224, 640]]}
    meta = {"round": 7, "num_steps": 7, "num_epochs": 0, "num_train": 640, "free": free}
    h = harness(2, resume=ResumeState({}, meta), **SCRIPT_JOB)
    h.num_script_epochs = 2
    h.connect().run_to_end()
    assert [order.data_epoch for order in h.messages_of(messages.OfferEpoch, to="a")] == [0, 1, 2]
    assert h.run.progress.ledger.num_epochs == 2


def test_all_scripts_receive_the_value_of_the_first(harness):
    h = harness(2, **SCRIPT_JOB)
    h.num_script_epochs = 2
    h.connect().run_until_sent(messages.Block)
    h.send("b", SharedValue(key="1.0", value="0"))
    assert not h.messages_of(SharedValue)
    agreed = SharedValue(key="1.0", value="[1, 2]")
    h.send("a", agreed)
    assert h.messages_of(SharedValue, to="b") == [agreed]
    h.send("b", SharedValue(key="1.0", value="0"))  # sent again before the answer came
    assert h.messages_of(SharedValue, to="b") == [agreed, agreed]
    h.kill("a")
    other = SharedValue(key="2.0", value="3")
    h.send("b", other)
    assert h.messages_of(SharedValue, to="b")[-1] == other


def test_the_main_process_decides_until_its_returning_successor_has_joined_the_group(harness):
    h = harness(2, **SCRIPT_JOB)
    h.num_script_epochs = 2
    h.connect().run_until_sent(messages.Block)
    membership = h.run.membership
    membership.group = membership.group.model_copy(update={"members": ("b", "a")})
    membership.group_acks.clear()
    h.send("a", agreed := SharedValue(key="1.0", value="0"))
    assert h.messages_of(SharedValue, to="a") == [agreed]


def test_only_the_owner_s_scripts_name_trackers(harness):
    h = harness(**SCRIPT_JOB)
    h.run.own_agents = ("b",)
    h.connect()
    h.send("a", TrackersWanted(trackers=["wandb"]))
    h.send("b", TrackersWanted(trackers=["mlflow"]))
    assert [event["trackers"] for event in h.events_of("track")] == [["mlflow"]]


@pytest.mark.parametrize(
    ("stored", "cause"),
    [
        ({"order_digest": 0, "data": {"selection": 7}}, ""),
        ({"order_digest": 1}, "their order differ"),
        ({"order_digest": 1, "digest_version": None}, "their order differ"),
        ({"data": {"selection": 8}}, "the subsets have different indices"),
    ],
)
def test_a_run_resumes_only_on_the_samples_of_its_checkpoint(harness, stored, cause):
    meta = {"round": 20, "num_steps": 20, "num_epochs": 1, "num_train": 640, "free": {}}
    h = harness(2, resume=ResumeState({}, meta | {"digest_version": 1} | stored), **SCRIPT_JOB)
    h.send_hello("a")
    h.send("a", h.task_ready().model_copy(update={"data": DataFingerprint(selection=7)}))
    assert cause in h.run.failure
    assert bool(h.run.failure) == bool(cause)


def test_a_returning_agent_neither_saves_for_the_group_nor_ends_the_run(harness):
    h = harness(**SCRIPT_JOB)
    h.num_script_epochs = 10_000
    h.run_until_training()
    h.kill("a")
    h.run_until(lambda: "a" not in h.run.planning.plan.shares)
    h.connect("a").run_until(lambda: "a" in h.run.planning.plan.shares)
    assert h.run.membership.group.members == ("b", "c", "a")
    h.send("a", messages.UserLoopEnded())
    assert not h.run.progress.script_end_reason
