"""What each message changes in the state of a run, and what it must not change."""

from __future__ import annotations

from dataclasses import replace

import pytest

from coterie.cluster.offers.offer import RunOffer
from coterie.cluster.transport.control import messages
from coterie.cluster.transport.control.file_chunks import FileAssembler
from coterie.cluster.transport.control.messages import OUT_OF_MEMORY, CodeRaised
from coterie.config.user_code import digests
from coterie.machine.limits.resources import MEMORY_FRACTION
from coterie.planner.cost.goodput import fit_device
from coterie.runs.checkpoints.checkpoint_writer import ResumeState
from tests.support.coordinator_harness import SCRIPT_JOB

ENDLESS = {"epochs": 1e4}


def probed(*timings, fixed_bytes=0, bytes_per_sample=1.0):
    return messages.StepProfile(
        timings=timings, fixed_bytes=fixed_bytes, bytes_per_sample=bytes_per_sample
    )


def report(first, last, cohort, group_version=1, **fields):
    known = {"num_samples": 32, "num_steps": 1, "loss": 1.0, "compute_s": 0.1, "exchange_s": 0.01}
    return messages.RoundReport(
        group_version=group_version,
        first_round=first,
        last_round=last,
        cohort=cohort,
        **{**known, **fields},
    )


def test_a_second_agent_of_the_same_name_is_stopped(harness):
    h = harness(2)
    h.connect("a")
    first = h.run.membership.members["a"]
    h.send_hello("a")
    name, result = h.sent[-1]
    assert (name, result.at_once) == ("a", True)
    assert result.reason == "an agent named a is already connected"
    assert h.run.membership.members["a"] is first
    assert len(h.events_of("agent", state="joined")) == 1


def test_an_agent_that_connects_at_the_end_is_stopped(harness):
    h = harness(2)
    h.send_hello("a")
    h.stop()
    h.send_hello("b")
    (result,) = h.messages_of(messages.Stop, to="b")
    assert (result.reason, result.at_once) == ("the run is ending", True)
    assert h.run.membership.members.keys() == {"a"}


def test_each_agent_receives_the_whole_job(harness):
    h = harness(2)
    h.send_hello("a")
    (welcome,) = h.messages_of(messages.Welcome, to="a")
    assert type(h.run.job).model_validate(welcome.job) == h.run.job
    assert welcome.num_files == 0


@pytest.mark.parametrize("ship", [False, True])
def test_code_is_compared_by_digests_and_sent_only_if_shipped(harness, ship):
    h = harness(2, agents={"local": 2, "ship": ship})
    offer = replace(RunOffer.of(h.run.job), code={"nets.py": "X = 1\n"})
    h.run.source_files, h.run.shipped_files = offer.code, offer.shipped_code
    h.send_hello("a")
    (welcome,) = h.messages_of(messages.Welcome, to="a")
    assert welcome.code_digests == digests(h.run.source_files)
    assert welcome.source_files == (h.run.source_files if ship else {})


def test_the_reason_of_a_goodbye_is_logged(harness):
    h = harness(2)
    h.connect("a")
    h.send("a", messages.Goodbye(reason="found other code"))
    assert h.events_of("agent", member="a", state="lost")[0]["reason"] == "found other code"


def test_an_agent_with_another_sample_order_is_rejected(harness):
    h = harness(2)
    h.connect("a")
    h.send_hello("b")
    h.send("b", h.task_ready().model_copy(update={"order_digest": 1}))
    assert h.run.failure == (
        "b shuffles the samples in a different order from the other agents. Install the same "
        "version of NumPy there, and make the dataset list its samples in the same order "
        "everywhere."
    )


META = {"round": 7, "num_steps": 7, "num_epochs": 0, "num_train": 640, "free": {"0": [[224, 640]]}}


def test_a_resumed_run_sends_the_checkpoint_files(harness):
    files = {"model": bytes(3 << 20), "state/a": b"x"}
    h = harness(2, resume=ResumeState(files, META), until={"epochs": 1.0})
    h.send_hello("a")
    assert h.messages_of(messages.Welcome, to="a")[0].num_files == 2
    assembly = FileAssembler()
    for piece in h.messages_of(messages.StateChunk, to="a"):
        assembly.add(piece)
    assert assembly.files == files


def test_a_resumed_run_that_ends_before_it_trains_reports_the_saved_steps(harness):
    h = harness(2, resume=ResumeState({}, META | {"num_epochs": 2}), until=ENDLESS)
    summary = h.coordinator.summary()
    assert (summary.steps, summary.epochs) == (7, 2)


def test_a_resumed_run_uses_the_remaining_samples(harness):
    h = harness(2, resume=ResumeState({}, META), until={"epochs": 1.0}).connect().run_to_end()
    assert h.messages_of(messages.Block)[0].first_round == 8
    assert h.messages_of(messages.Block)[0].spans[0][0] == 224
    assert (h.run.progress.ledger.num_steps, h.run.progress.ledger.num_epochs) == (20, 1)
    assert [e["data_epoch"] for e in h.events_of("epoch")] == [0]
    assert len({e["first_round"] for e in h.events_of("committed")}) == 13


def test_late_agents_do_not_receive_the_old_checkpoint(harness):
    h = harness(2, resume=ResumeState({"model": b"x"}, META), until=ENDLESS).connect()
    h.run_until_sent(messages.Block)
    h.send_hello("c")
    assert h.messages_of(messages.Welcome, to="c")[0].num_files == 0


@pytest.mark.parametrize(
    "other", [{"shape": (11,)}, {"num_train": 641}], ids=["another model", "another dataset"]
)
def test_a_different_task_before_the_start_ends_the_run(harness, other):
    h = harness(2)
    h.connect("a")
    h.send_hello("b")
    h.num_train = other.get("num_train", 640)
    h.send("b", h.task_ready(shape=other.get("shape", (10,))))
    differs = ": w is (11,), elsewhere (10,)" if "shape" in other else ""
    assert h.run.failure == (
        f"The model or data on b differs from that of the other agents{differs}. Give each "
        "machine the same code and dataset."
    )


def test_a_late_agent_with_a_different_task_is_rejected(harness):
    h = harness(2).run_until_training()
    h.send_hello("c")
    h.send("c", h.task_ready(shape=(11,)))
    assert "c" not in h.run.membership.members
    assert h.messages_of(messages.Stop, to="c")[0].at_once
    h.run_to_end()
    assert h.run.failure == ""


def test_a_refusal_before_the_plan_ends_the_run(harness):
    h = harness(2)
    h.connect("a")
    h.send_hello("b")
    h.send("b", messages.JobRefused(reason="expected sklearn, found none; install scikit-learn"))
    assert h.run.failure == "b: expected sklearn, found none; install scikit-learn"
    assert h.messages_of(messages.Stop, to="a")[0].at_once


def test_a_refusal_after_the_plan_affects_that_agent_only(harness):
    h = harness(2).run_until_training()
    h.send_hello("c")
    h.send("c", messages.JobRefused(reason="no"))
    assert h.run.membership.members.keys() == {"a", "b"}
    assert h.events_of("agent", state="refused")[0]["member"] == "c"
    h.run_to_end()
    assert h.run.failure == ""


def test_only_an_agent_that_has_worked_may_retry_and_only_three_times(harness):
    h = harness(2).run_until_training()
    h.send_hello("c")
    assert not h.messages_of(messages.Welcome, to="c")[-1].may_retry
    h.send("b", messages.Goodbye())
    permissions = []
    for _ in range(4):
        h.send_hello("b")
        permissions.append(h.messages_of(messages.Welcome, to="b")[-1].may_retry)
        h.send("b", messages.JobRefused(reason="no", will_retry=permissions[-1]))
    assert permissions == [True, True, True, False]
    assert len(h.events_of("agent", state="refused")) == 1


def test_a_late_agent_is_measured_as_soon_as_it_is_ready(harness):
    h = harness(2).run_until_training()
    h.send_hello("c")
    assert not h.messages_of(messages.ProbeSteps, to="c")
    h.send("c", h.task_ready())
    assert len(h.messages_of(messages.ProbeSteps, to="c")) == 1


def test_later_profiles_update_the_solo_speed_only(harness):
    h = harness(1).connect()
    h.send("a", probed((4, 0.1), (32, 0.8)))
    believed = h.run.membership.members["a"].device
    h.send("a", probed((32, 0.4)))
    assert h.run.membership.members["a"].device == believed
    assert believed.step_s(32) == pytest.approx(0.8)
    assert h.run.measurements.solo_per_s("a") == pytest.approx(64 / 1.2)


def test_a_returning_agent_on_the_same_machine_is_not_profiled_again(harness):
    h = harness(2, until=ENDLESS).run_until_training()
    known = h.run.membership.members["b"].device
    h.kill("b")
    h.send_hello("b")
    h.send("b", h.task_ready())
    assert h.run.membership.members["b"].device == known
    assert h.run.measurements.solo_per_s("b") > 0.0
    assert not h.messages_of(messages.ProbeSteps, to="b")[1:]
    h.send("b", probed((4, 0.009), (32, 0.051)))  # half as fast today: its reports will say so
    assert h.run.membership.members["b"].device == known


def test_a_returning_agent_on_another_machine_is_profiled_again(harness):
    h = harness(2, until=ENDLESS).run_until_training()
    h.kill("b")
    h.send_hello("b", "9.9.9.9:1")
    h.send("b", h.task_ready())
    assert len(h.messages_of(messages.ProbeSteps, to="b")) == 2
    h.send("b", probed((4, 0.009), (32, 0.051)))
    fitted = fit_device("b", [(4, 0.009), (32, 0.051)])
    room_bytes = int(MEMORY_FRACTION * (1 << 40))
    assert h.run.membership.members["b"].device == fitted.with_memory(room_bytes, 0, 1)


def test_agents_of_one_machine_share_its_memory(harness):
    h = harness(3)
    for name, store in (("a", "1.1.1.1:5"), ("b", "1.1.1.1:6"), ("c", "2.2.2.2:5")):
        h.memory_bytes[name] = 1000
        h.send_hello(name, store)
        h.send(name, h.task_ready())
    for name in "abc":
        h.send(name, probed((4, 0.1), (32, 0.8), fixed_bytes=100, bytes_per_sample=2.0))
    most = {name: member.device.max_batch for name, member in h.run.membership.members.items()}
    assert most["c"] == int((MEMORY_FRACTION * 1000 - 100) / 2)
    assert most["a"] == most["b"] == int((MEMORY_FRACTION * 500 - 100) / 2)


def test_agents_with_a_gpu_each_share_no_memory(harness):
    h = harness(2)
    h.memory_bytes |= {"a": 1000, "b": 1000}
    for name in "ab":
        h.alive.add(name)
        hello = h.hello(name, "1.1.1.1:5")
        h.send(name, hello.model_copy(update={"device": f"cuda {name}"}))
        h.send(name, h.task_ready())
    for name in "ab":
        h.send(name, probed((4, 0.1), (32, 0.8), fixed_bytes=100, bytes_per_sample=2.0))
        assert h.run.membership.members[name].device.max_batch == int(
            (MEMORY_FRACTION * 1000 - 100) / 2
        )


def test_a_batch_larger_than_the_data_ends_the_run(harness):
    h = harness(2)
    h.num_train = 31
    h.connect("a")
    assert h.run.failure.startswith(
        "The batch size 32 is larger than the training set of 31 samples"
    )


def test_a_machine_that_is_too_small_for_the_model_is_left_out(harness):
    h = harness(3, until=ENDLESS)
    h.memory_bytes["c"] = 1
    h.connect().run_until_sent(messages.Block, to="b")
    assert h.run.planning.plan.shares.keys() == {"a", "b"}
    assert h.run.planning.left_out == {"c"}


def test_both_ends_of_a_link_measure_the_same_link(harness):
    h = harness(2).connect()
    h.run_until_sent(messages.ProbeLink)
    h.send("b", messages.LinkMeasurements(peer="a", links=(("a", 0.1, 100.0),)))
    h.send("a", messages.LinkMeasurements(peer="b", links=(("b", 0.2, 200.0),)))
    (link,) = h.run.world.links
    assert (link.a, link.b, link.bytes_per_s) == ("a", "b", 200.0)


def test_a_report_commits_its_rounds_with_its_cohort_once(harness):
    h = harness(2).run_until_training()
    h.send("b", report(1, 3, ("a", "b")))
    assert h.run.progress.ledger.committed == h.run.progress.ledger.num_steps == 3
    h.send("a", report(1, 2, ("a", "b")))
    assert h.run.progress.ledger.num_steps == 3
    assert [e["first_round"] for e in h.events_of("committed")] == [
        1,
        2,
    ]  # the third is provisional


def test_throughput_is_timed_by_the_first_member(harness):
    h = harness(2).run_until_training()
    h.send("a", report(1, 1, ("a", "b")))
    h.now_s += 1.0
    h.send("b", report(1, 5, ("a", "b")))
    assert h.run.measurements.throughput.recent_samples_per_s() is None
    h.now_s += 1.0
    h.send("a", report(2, 5, ("a", "b")))
    assert h.run.measurements.throughput.recent_samples_per_s() == 4 * 32 / 2.0


def test_the_next_block_contains_the_mean_loss_of_the_epoch(harness):
    h = harness(1, until=ENDLESS).run_until_training()
    first = h.messages_of(messages.Block)[0].tells
    h.loss = 4.0
    h.step()
    h.loss = 1.0
    h.run_until(lambda: h.run.progress.ledger.num_epochs == 1)
    mean = (4.0 * first + 1.0 * (20 - first)) / 20
    assert 0 < first < 20
    assert h.events_of("epoch")[0]["loss"] == pytest.approx(mean)
    h.run_until(lambda: h.messages_of(messages.Block)[-1].epoch_loss)
    assert h.messages_of(messages.Block)[-1].epoch_loss == pytest.approx(mean)


def test_a_report_without_steps_changes_no_step_time(harness):
    h = harness(2).run_until_training()
    h.send("a", report(1, 1, ("a", "b"), num_samples=0, num_steps=0, compute_s=0.0))
    assert h.run.measurements.member_timings == {}
    assert h.run.progress.recent_loss.report() is None


def test_a_recovery_pause_is_the_gap_less_a_typical_round(harness):
    h = harness(3, until=ENDLESS, score_every=100).run_until_training()
    h.run_until(lambda: h.run.progress.ledger.committed > 60)
    typical_s = h.run.measurements.throughput.median_round_s()
    h.kill("c")
    h.run_until(lambda: h.run.membership.group_acks.keys() == {"a", "b"})
    number = h.run.progress.ledger.committed + 1
    times_s = {"compute_s": 0.001, "exchange_s": 0.001, "regroup_gap_s": 1.5}
    h.send("a", report(number, number, ("a", "b"), group_version=2, **times_s))
    assert h.run.progress.recovery_pauses == [{"a": pytest.approx(1.5 - typical_s)}]


def test_files_of_an_abandoned_checkpoint_are_dropped(harness):
    h = harness(2, until=ENDLESS, checkpoint_every_s=0.5).connect()
    h.run_until_sent(messages.SendState, to="b")
    ticket = h.run.results.partial_checkpoint.after_round
    for name in "ab":
        h.send(
            name,
            messages.StateChunk(
                ticket=ticket - 1, file=f"state/{name}", index=0, total=1, blob=b"-"
            ),
        )
    h.send("a", messages.StateChunk(ticket=ticket - 1, file="model", index=0, total=1, blob=b"-"))
    assert not h.checkpoints
    h.run_until(lambda: h.checkpoints)
    assert h.checkpoints[0].files == {"model": b"x", "state/a": b"x", "state/b": b"x"}


def test_an_aborted_round_is_noted_once(harness):
    h = harness(until=ENDLESS).run_until_training()
    h.send("a", messages.RoundAborted(group_version=1))
    first_s = h.run.membership.abort_reported_at_s
    h.now_s += 0.5
    h.send("b", messages.RoundAborted(group_version=1))
    assert h.run.membership.abort_reported_at_s == first_s == 0.0


RAISED = CodeRaised(
    reason="ValueError: no label",
    traceback="Traceback (most recent call last):\nValueError: no label",
    place="ValueError in shop.py:7",
)


def test_an_exception_of_one_agent_costs_that_agent(harness):
    h = harness(3, until={"epochs": 2.0}).run_until_training()
    h.send("b", RAISED)
    stop = h.messages_of(messages.Stop, to="b")[-1]
    assert (stop.at_once, stop.reason) == (True, RAISED.reason)
    h.kill("b")
    h.run_to_end()
    assert h.run.failure == ""
    assert h.times_trained() == {0: {1}, 1: {1}}


def test_an_exception_that_another_agent_raises_too_ends_the_run(harness):
    h = harness(3, until={"epochs": 1e4}).run_until_training()
    began_s = h.now_s
    h.send("b", RAISED)
    h.kill("b")
    h.run_until_sent(messages.Block, to="c")
    h.send("c", RAISED)
    h.run_to_end()
    assert h.run.failure == "b and c: ValueError: no label. Fix the error, then resume the run."
    assert h.run.failure_traceback == RAISED.traceback
    assert len(h.checkpoints) == 1, "what was learned is saved"
    assert h.now_s < began_s + 5


def test_nobody_computes_after_the_run_s_last_exception(harness):
    h = harness(2, until={"epochs": 1e4}).run_until_training()
    h.run_until(lambda: h.run.progress.ledger.committed > 5)
    for name in "ab":
        h.send(name, RAISED)
    h.run_until(lambda: h.messages_of(messages.Membership)[-1].at_once)
    assert h.messages_of(messages.Membership)[-1].discards_work
    num_blocks = len(h.messages_of(messages.Block))
    h.run_to_end()
    assert len(h.messages_of(messages.Block)) == num_blocks
    assert {stop.at_once for stop in h.messages_of(messages.Stop)} == {True}


def test_different_exceptions_are_no_sign_of_a_faulty_task(harness):
    h = harness(3, until={"epochs": 2.0}).run_until_training()
    h.send("a", RAISED)
    h.kill("a")
    h.send("b", RAISED.model_copy(update={"place": "OSError in shop.py:9"}))
    h.kill("b")
    h.run_to_end()
    assert h.run.failure == ""


def test_an_exception_while_the_last_state_is_saved_ends_the_run(harness):
    h = harness(1, until={"epochs": 1e4}).run_until_training()
    h.run_until(lambda: h.run.progress.ledger.committed > 5)
    h.send("a", RAISED)
    h.run_until_sent(messages.SendState, to="a")
    h.send("a", RAISED)
    assert h.run.is_done
    assert h.run.failure.startswith("a: ValueError: no label.")
    assert "a could not save its state" in h.run.failure


def test_the_last_agent_s_exception_ends_the_run(harness):
    h = harness(1, until={"epochs": 1e4}).run_until_training()
    h.send("a", RAISED)
    h.run_to_end()
    assert h.run.failure == "a: ValueError: no label. Fix the error, then resume the run."


def test_before_the_first_round_nothing_is_saved(harness):
    h = harness(2)
    for name in "ab":
        h.send_hello(name)
    h.send("a", RAISED)
    assert not h.run.is_done, "it may be the machine's"
    h.send("b", RAISED)
    assert h.run.is_done
    assert h.run.failure.startswith("a and b: ValueError")
    assert not h.checkpoints


def test_an_agent_that_cannot_start_twice_ends_the_run(harness):
    h = harness(2)
    h.connect("a")
    for _ in range(2):
        assert not h.run.is_done
        h.send_hello("b")
        h.send("b", RAISED)
        h.kill("b")
    assert h.run.failure.startswith("b: ValueError")
    assert h.run.failure_traceback == RAISED.traceback


@pytest.mark.parametrize(
    ("fraction", "advice"),
    [
        (0.5, "Lower batch from 32 to 16, which fits according to the measurements"),
        (
            0.001,
            (
                "Lower batch from 32 to 1. If that is not enough, free some memory, or use a "
                "smaller model"
            ),
        ),
        (0.0, "Lower batch from 32 to 16 or less"),
        (None, "Free some memory, or use a smaller model"),
    ],
)
def test_out_of_memory_names_a_batch_that_fits(harness, fraction, advice):
    h = harness(1).run_until_training()
    fields = {"place": OUT_OF_MEMORY, "fitting_fraction": fraction}
    h.send("a", RAISED.model_copy(update=fields))
    h.run_to_end()
    assert h.run.failure == f"Memory ran out on a. {advice}."


def test_a_script_s_exception_that_others_will_meet_ends_the_run_at_once(harness):
    h = harness(2, **SCRIPT_JOB)
    h.num_script_epochs = 9
    h.connect().run_until(lambda: h.run.progress.reported_rounds)
    h.send("a", RAISED.model_copy(update={"is_certain_elsewhere": True}))
    h.run_to_end()
    assert h.run.failure.startswith("a: ValueError: no label")


def test_exceptions_of_guests_cost_the_guests_only(harness):
    h = harness(4, until={"epochs": 2.0})
    h.run.own_agents = ("a", "b")
    h.run_until_training()
    for guest in "cd":
        h.send(guest, RAISED.model_copy(update={"is_certain_elsewhere": True}))
        assert h.messages_of(messages.Stop, to=guest)[-1].at_once
        h.kill(guest)
    h.run_to_end()
    assert h.run.failure == ""
