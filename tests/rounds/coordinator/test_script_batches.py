"""The coordinator leases the batches of a script's loader as they are."""

import pytest

from coterie.cluster.transport.control import messages
from coterie.migrations.jobs import migrate_meta
from coterie.rounds.coordinator.group.schedule import issue_block
from coterie.rounds.coordinator.group.script_shares import script_shares
from coterie.rounds.coordinator.protocols.choice import make_rounds
from coterie.rounds.coordinator.state.run_state import Run
from coterie.rounds.coordinator.state.sample_ledger import SampleLedger
from coterie.rounds.coordinator.user_scripts import restore_division
from coterie.runs.checkpoints.checkpoint_writer import ResumeState
from tests.support.coordinator_harness import SCRIPT_JOB, make_job

JOB = {**SCRIPT_JOB, "script": {**SCRIPT_JOB["script"], "order": "loader"}}


def test_returned_samples_do_not_shift_later_batches():
    ledger, shares = SampleLedger(num_train=17), {"a": 5, "b": 3}
    ledger.lease_batches(shares, 1, 1, max_epochs=1)
    ledger.commit(1, ("a",))
    ledger.lease_batches({"a": 8}, 4, 1, max_epochs=1)
    lease = SampleLedger.from_event(ledger.to_event()).issued[2].leases["a"]
    assert [lease.samples_in_step(step) for step in range(4)] == [3, 8, 1, 0]


def test_every_position_is_trained_once_despite_a_failure(harness):
    h = harness(**JOB)
    h.num_script_epochs = 2
    h.run_until_training().kill("b")
    h.run_to_end()
    assert {block["grid"] for block in h.events_of("block")} == {h.run.job.batch}
    assert h.times_trained() == {0: {1}, 1: {1}}


@pytest.mark.parametrize(("stored", "order"), [({}, "shuffled"), ({"order": "loader"}, "loader")])
def test_a_resumed_run_keeps_its_order(stored, order):
    resume = ResumeState(meta=migrate_meta({"job": {"script": stored}, "round": 1}), files={})
    run = Run(make_job(**JOB), 2, make_rounds, resume)
    assert run.make_welcome().job["script"]["order"] == order


def test_samplers_that_disagree_end_the_run(harness):
    h = harness(**JOB)
    h.num_script_epochs = 2
    h.run_until_training()
    for name, digest in {"a": 1, "b": 1, "c": 2}.items():
        h.send(name, messages.EpochOrder(data_epoch=0, digest=digest))
    assert "different batches on a and c in epoch 1" in h.run_to_end().run.failure


@pytest.mark.parametrize("is_stable", [False, True])
def test_stable_shares_do_not_follow_the_plan(harness, is_stable):
    h = harness(**JOB)
    h.num_script_epochs = 2
    h.run_until_training()
    member, before = h.run.membership.members["a"], h.run.progress.script_shares
    member.ready = member.ready.model_copy(update={"stable_shares": is_stable})
    planned = {**before, "a": before["a"] - 1, "b": before["b"] + 1}
    issue_block(h.run, planned)
    assert h.run.progress.script_shares == (before if is_stable else planned)


def test_a_finding_against_cuts_overrules_others_and_changes_the_plan(harness):
    h = harness(**JOB, exact=True)
    h.num_script_epochs = 3
    h.run_until_training()
    for name, cuts in {"a": "exact", "b": "never", "c": "exact"}.items():
        h.send(name, messages.BatchDivision(cuts=cuts, num_parts=1))
    h.run_to_end()
    assert max(h.events_of("block")[-1]["shares"].values()) == h.run.job.batch
    assert "the loss needs whole micro-batches" in str(h.events_of("decision"))
    assert h.times_trained() == {0: {1}, 1: {1}, 2: {1}}


@pytest.mark.parametrize(("planned", "expected"), [(49, (50, True)), (40, (40, False))])
def test_micro_batches_stay_whole_if_that_balances_well(harness, planned, expected):
    h = harness(**JOB, exact=True)
    h.num_script_epochs = 2
    h.run_until_training().send("a", messages.BatchDivision(cuts="inexact", num_parts=4))
    shares, keeps_whole = script_shares(h.run, {"a": planned, "b": 100 - planned})
    assert (shares["a"], keeps_whole) == expected


@pytest.mark.parametrize(("num_parts", "restarts_again"), [(2, False), (1, True)])
def test_a_late_finding_restarts_the_scripts_once(harness, num_parts, restarts_again):
    first, second = harness(**JOB, exact=True), harness(**JOB, exact=True)
    first.num_script_epochs = second.num_script_epochs = 2
    finding = messages.BatchDivision(cuts="never", num_parts=2, restart_reason="The loss changed.")
    first.run_until_training().send("a", finding)
    assert first.run.is_model_lost
    restore_division(second.run_until_training().run, first.events_of("agreed"))
    second.send("a", messages.BatchDivision(cuts="exact", num_parts=1))
    assert script_shares(second.run, {"a": 60, "b": 40}) == ({"a": 50, "b": 50}, True)
    second.send("a", finding.model_copy(update={"num_parts": num_parts}))
    assert second.run.is_model_lost == restarts_again
