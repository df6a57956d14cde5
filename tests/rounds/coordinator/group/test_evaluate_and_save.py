"""Comparisons, evaluation and checkpoints between rounds."""

from __future__ import annotations

import json
import math
from dataclasses import replace
from itertools import pairwise
from typing import Any

import pytest

from coterie.cluster.transport.control import messages
from coterie.cluster.transport.control.file_chunks import split_file
from coterie.leases import epoch_progress
from coterie.rounds.coordinator.group.evaluate_and_save import (
    COMPARISON_S,
    COPY_INTERVAL_S,
    EVALUATION_INTERVAL_S,
    is_evaluation_due,
)
from coterie.rounds.coordinator.state_cost import handover_fraction
from coterie.runs.checkpoints.best_weights import BEST_FILE
from coterie.runs.checkpoints.checkpoint_writer import ResumeState
from coterie.runs.checkpoints.failure_rate import MAX_PAUSED_FRACTION, MIN_INTERVAL_S
from coterie.world import Device

ENDLESS = {"epochs": 1e4}


def withhold_evaluation(h):
    """The member that is to score, its order, and the round before it, once that is committed."""
    name, order = h.run_until_sent(messages.Evaluate)
    h.pending.remove((name, order))
    h.run_until(lambda: not h.pending)
    return name, order, h.run.progress.ledger.committed


def test_the_order_to_score_is_sent_behind_the_last_rounds_and_names_their_end(harness):
    h = harness(until=ENDLESS).connect()
    _, order = h.run_until_sent(messages.Evaluate)
    assert not h.run.progress.ledger.is_idle
    h.run_until(lambda: h.events_of("scores"))
    (scores,) = h.events_of("scores")
    assert (order.wanted.num_steps, order.wanted.num_epochs) == (20, 1.0)
    assert (scores["steps"], scores["epochs"]) == (20, 1)


def test_the_plan_is_checked_while_a_member_scores_and_changed_afterwards(harness):
    h = harness(until=ENDLESS)
    h.default_sample_s = 0.01
    h.run_until_training()
    h.run_until(lambda: h.events_of("scores"))
    h.run_until_sent(messages.Evaluate)
    h.sample_s["c"] = 0.04
    num_decisions = len(h.events_of("decision"))
    h.run.planning.last_replan_check_s = -math.inf
    h.run.membership.members["c"].device = Device("c", 0.002, 0.04)
    h.run.membership.members["c"].step_time_model = None
    h.run.measurements.member_timings.clear()
    name, _, committed = withhold_evaluation(h)
    assert h.run.planning.replan_cause == "measured speeds changed"
    assert len(h.events_of("decision")) == num_decisions
    h.send(name, messages.Scores(round=committed, metrics={}, seconds=0.1))
    assert len(h.events_of("decision")) == num_decisions + 1
    assert h.messages_of(messages.Block)[-1].shares["c"] < 6


def test_the_fastest_member_evaluates_between_rounds(harness):
    h = harness(until=ENDLESS)
    h.sample_s["b"] = 0.0005
    h.connect()
    name, _ = h.run_until_sent(messages.Evaluate)
    assert name == "b"
    result = len(h.messages_of(messages.Block))
    h.run_until(lambda: h.events_of("scores"))
    assert h.events_of("scores")[0]["round"] == h.run.progress.ledger.committed
    assert len(h.messages_of(messages.Block)) > result


@pytest.mark.parametrize(("every", "num_scores"), [(1, 6), (4, 2)])
def test_the_model_is_scored_at_the_end_of_each_pass(harness, every, num_scores):
    h = harness(until={"epochs": 6.0}, score_every=every).connect().run_to_end()
    rounds_per_epoch = h.num_train // 32
    scored = [event["round"] for event in h.events_of("scores")]
    assert scored == [
        *range(every * rounds_per_epoch, 6 * rounds_per_epoch, every * rounds_per_epoch),
        120,
    ]
    assert len(scored) == num_scores


def test_the_best_weights_are_asked_for_and_awaited_at_the_end(harness):
    h = harness(until={"epochs": 3.0}).connect()
    name, order, committed = withhold_evaluation(h)
    assert (order.wanted.best.metric, order.wanted.known_value) == ("accuracy", None)
    scores = {"metrics": {"accuracy": 0.9}, "seconds": 0.1, "has_best_weights": True}
    h.send(name, messages.Scores(round=committed, **scores))
    _, order = h.run_until_sent(messages.Evaluate)
    assert order.wanted.known_value == 0.9
    h.run_until(lambda: h.checkpoints)
    h.wait(5.0)
    assert not h.run.is_ending  # the file has not arrived
    for chunk in split_file(committed, BEST_FILE, b"weights"):
        h.send(name, chunk)
    h.run_to_end()
    assert h.run.outbox.best_weights == [(BEST_FILE, b"weights")]


def test_a_run_ends_without_the_best_weights_of_a_lost_member(harness):
    h = harness(until={"epochs": 2.0}).connect()
    name, _, committed = withhold_evaluation(h)
    scores = {"metrics": {"accuracy": 0.9}, "seconds": 0.1, "has_best_weights": True}
    h.send(name, messages.Scores(round=committed, **scores))
    h.run_until(lambda: h.checkpoints)
    h.kill(name)
    assert not h.run_to_end().run.failure


@pytest.mark.slow
def test_a_long_epoch_is_evaluated_at_intervals(harness):
    h = harness(until=ENDLESS)
    h.num_train, h.default_sample_s = 10**6, 0.05
    h.connect()
    h.run_until(lambda: len(h.events_of("scores")) == 2)
    assert h.run.progress.ledger.num_epochs == 0
    assert 120.0 <= h.now_s < 130.0


def test_scores_of_an_earlier_round_are_not_enough(harness):
    h = harness(until=ENDLESS).connect()
    name, _, committed = withhold_evaluation(h)
    result = len(h.sent)
    h.send(name, messages.Scores(round=3, metrics={"accuracy": 0.1}, seconds=0.1))
    assert len(h.sent) == result
    h.send(name, messages.Scores(round=committed, metrics={}, seconds=0.1))
    assert len(h.sent) > result


def test_another_member_evaluates_if_the_first_is_lost(harness):
    h = harness(until=ENDLESS).connect()
    name, _, _ = withhold_evaluation(h)
    h.kill(name)
    other, _ = h.run_until_sent(messages.Evaluate)
    assert other != name
    assert h.run.progress.ledger.num_whole_epochs_learned == 1


def test_saving_does_not_stop_training(harness):
    h = harness(until=ENDLESS, checkpoint_every_s=1.0).connect()
    h.run_until_sent(messages.SendState, to="c")
    blocks, ticket = (
        len(h.messages_of(messages.Block)),
        h.run.results.partial_checkpoint.after_round,
    )
    assert [order.includes_model for order in h.messages_of(messages.SendState)] == [
        True,
        False,
        False,
    ]
    late = next(
        each for each in h.pending if each[0] == "c" and isinstance(each[1], messages.SendState)
    )
    h.pending.remove(late)
    h.run_until(lambda: len(h.messages_of(messages.Block)) > blocks)
    assert not h.checkpoints
    h.pending.append(late)
    h.run_until(lambda: h.checkpoints)
    assert h.checkpoints[0].meta["round"] == h.run.results.last_saved_round == ticket
    assert h.checkpoints[0].files.keys() == {"model", "state/a", "state/b", "state/c"}


def test_checkpoints_follow_at_intervals_if_anything_was_trained(harness):
    h = harness(until=ENDLESS, checkpoint_every_s=2.0)
    h.default_sample_s = 0.01
    h.connect()
    h.run_until(lambda: h.now_s > 30.0)
    assert 10 <= len(h.checkpoints) <= 15
    rounds = [point.meta["round"] for point in h.checkpoints]
    assert rounds == sorted(set(rounds))


def saved_at_s(h, until_s):
    """When checkpoints were requested, up to a time."""
    times = []
    while h.now_s < until_s:
        num_sent = len(h.sent)
        h.step()
        if any(to == "a" and isinstance(m, messages.SendState) for to, m in h.sent[num_sent:]):
            times.append(h.now_s)
    return times


@pytest.mark.slow
def test_the_interval_follows_what_a_save_costs(harness):
    """Young 1974: sqrt(2 · 0.1 s · a day / 3) is 76 s; the first checkpoint shows its cost."""
    h = harness(until=ENDLESS, checkpoint_every_s="auto")
    h.default_sample_s, h.save_pause_s = 0.03, 0.1
    h.connect()
    first, *later = saved_at_s(h, 300.0)
    assert first == pytest.approx(MIN_INTERVAL_S, abs=2.0)
    gaps_s = [b - a for a, b in pairwise([first, *later])]
    assert gaps_s == [pytest.approx(76.0, abs=2.0)] * 3
    assert [point.pause_s for point in h.checkpoints] == [0.1] * 4


@pytest.mark.slow
def test_expensive_checkpoints_take_a_limited_part_of_the_time(harness):
    h = harness(until=ENDLESS, checkpoint_every_s="auto")
    h.default_sample_s, h.save_pause_s = 0.1, 9.0
    h.connect()
    first, second = saved_at_s(h, 1000.0)
    assert second - first == pytest.approx(9.0 / MAX_PAUSED_FRACTION, abs=5.0)


@pytest.mark.slow
def test_losses_shorten_the_checkpoint_interval(harness):
    h = harness(until=ENDLESS, checkpoint_every_s="auto")
    h.default_sample_s, h.save_pause_s = 0.03, 0.1
    h.connect()
    saved_at_s(h, 20.0)
    for _ in range(3):
        h.kill("c")
        h.wait(1.0)
        h.connect("c")
        h.run_until(lambda: "c" in h.run.membership.group.members)
    times = saved_at_s(h, 150.0)
    assert times[-1] - times[-2] == pytest.approx(38.0, abs=3.0)  # four losses in a day


@pytest.mark.slow
@pytest.mark.parametrize("num_killed", [1, 2])
def test_the_only_copy_of_the_model_is_saved_at_once(harness, num_killed):
    h = harness(until=ENDLESS, checkpoint_every_s="auto")
    h.save_pause_s = 1.0
    h.connect()
    saved_at_s(h, 10.0)
    h.kill(*"cb"[:num_killed])
    killed_s = h.now_s
    asked = len(h.messages_of(messages.SendState, to="a"))
    h.run_until(lambda: len(h.run.membership.group.members) == 3 - num_killed)
    saved_at_s(h, killed_s + 5.0)
    assert len(h.messages_of(messages.SendState, to="a")) - asked == (num_killed == 2)


def test_the_pause_of_an_aborted_checkpoint_is_ignored(harness):
    h = harness(until=ENDLESS, checkpoint_every_s="auto").connect()
    h.send("a", messages.StateCopied(ticket=7, pause_s=9.0))
    assert h.run.results.last_save_pause_s == 0.0


@pytest.mark.parametrize("death", ["of a member", "of none"])
def test_an_aborted_checkpoint_is_repeated(harness, death):
    h = harness(until=ENDLESS, checkpoint_every_s=1.0).connect()
    h.run_until_sent(messages.SendState, to="c")
    if death == "of a member":
        h.kill("c")
    else:
        h.pending = type(h.pending)(
            each for each in h.pending if not isinstance(each[1], messages.SendState)
        )
        h.send("a", messages.RoundAborted(group_version=1))
        h.wait(1.5)
    h.run_until(lambda: len(h.checkpoints) == 2)
    members = ["a", "b"] if death == "of a member" else ["a", "b", "c"]
    assert all(point.meta["members"] == members for point in h.checkpoints)


def test_losing_a_member_that_is_not_saved_keeps_the_final_state(harness):
    h = harness(strategy="auto")
    h.sample_s["c"] = 1.0  # left out
    h.connect().run_until_sent(messages.SendState)
    h.connect("d")
    h.kill("d", "c")
    h.run_to_end()
    assert [point.meta["members"] for point in h.checkpoints] == [["a", "b"]]


def resumed(h, harness, **options):
    """Another run, resumed from the newest checkpoint."""
    point = h.checkpoints[-1]
    meta = json.loads(json.dumps(point.meta))  # as a file holds it
    return meta, harness(2, resume=ResumeState({}, meta), **options).connect()


def test_losing_a_member_that_is_not_saved_keeps_a_partial_checkpoint(harness):
    h = harness(strategy="auto", until=ENDLESS, checkpoint_every_s=1.0)
    h.sample_s["c"] = 1.0  # left out
    h.connect().run_until_sent(messages.SendState)
    ticket = h.run.results.partial_checkpoint.after_round
    h.kill("c")
    h.run_until(lambda: h.checkpoints)
    assert h.checkpoints[0].meta["round"] == ticket


def learned(h):
    """By data epoch: the positions of committed samples."""
    found = {}
    for event in h.events_of("committed"):
        spans = [span for lease in event["leases"].values() for span in lease]
        positions = [q for start, stop in spans for q in range(start, stop)]
        found.setdefault(event["data_epoch"], []).extend(positions)
    return found


def test_a_finished_run_resumes_with_the_next_epoch(harness):
    h = harness(until={"epochs": 2.0}).connect().run_to_end()
    meta, other = resumed(h, harness, until={"epochs": 3.0})
    assert epoch_progress(meta, 640) == (2, {})
    other.run_to_end()
    assert {epoch: sorted(found) for epoch, found in learned(other).items()} == {
        2: list(range(640))
    }
    assert (other.run.progress.ledger.num_epochs, other.run.progress.ledger.num_steps) == (3, 60)


@pytest.mark.parametrize("at", range(1, 8))
def test_a_resumed_run_completes_the_epochs_of_its_checkpoint(harness, at):
    h = harness(until=ENDLESS, checkpoint_every_s=0.25)
    h.default_sample_s = 0.005
    h.connect()
    h.run_until(lambda: len(h.messages_of(messages.SendState, to="a")) >= at)
    h.run_until(lambda: h.run.results.partial_checkpoint is None)
    point = h.checkpoints[-1]
    h.run_until(lambda: h.run.progress.ledger.committed > point.meta["round"] + 1)
    before = [e for e in h.events_of("committed") if e["first_round"] <= point.meta["round"]]
    h.events, h.checkpoints = before, [point]
    last = point.meta["num_epochs"] + 2
    _, other = resumed(h, harness, until={"epochs": float(last)})
    other.run_to_end()
    mine, theirs = learned(h), learned(other)
    for epoch in range(last):
        assert sorted([*mine.get(epoch, []), *theirs.get(epoch, [])]) == list(range(640))


@pytest.mark.slow
def test_comparisons_use_rounds_that_count(harness):
    h = harness(2, baselines=["solo", "equal"], until={"epochs": 100.0})
    h.sample_s["b"] = 0.003
    h.connect().run_to_end()
    windows = h.events_of("window")
    assert [w["arm"] for w in windows[:2]] == ["solo", "equal"]
    assert len(windows) == 8
    step_s = {"ours": 0.002 + 24 * 0.001, "equal": 0.002 + 16 * 0.003}
    assert windows[0]["per_s"] == pytest.approx(32 / 0.034 + 32 / 0.098, rel=1e-6)
    assert windows[1]["per_s"] == pytest.approx(32 / step_s["equal"], rel=0.1)
    assert h.run.measurements.throughput.by_arm["ours"].samples_per_s == pytest.approx(
        32 / step_s["ours"], rel=0.1
    )
    assert h.times_trained() == {epoch: {1} for epoch in range(100)}


def test_a_comparison_with_equal_shares_ends(harness):
    h = harness(2, baselines=["equal"], until=ENDLESS).connect()
    h.run_until(lambda: h.events_of("window"))
    h.run_until(lambda: h.run.measurements.throughput.arm == "ours")
    assert COMPARISON_S <= h.now_s < COMPARISON_S + 2.0


def test_a_comparison_with_long_rounds_takes_only_two(harness):
    h = harness(2, baselines=["equal"], strategy="local-sgd(20)", until=ENDLESS)
    h.default_sample_s = 0.005
    h.connect().run_until(lambda: h.events_of("window"))
    assert h.run.progress.ledger.committed == 2
    assert h.events_of("window")[0]["per_s"] > 0


def test_comparisons_correct_the_estimates(harness):
    h = harness(2, baselines=["equal"], until=ENDLESS)
    h.sample_s["b"] = 0.01
    h.run_until_training()
    h.sample_s["b"] = 0.007
    h.run_until(lambda: h.run.measurements.throughput.arm == "ours")
    assert h.run.membership.members["b"].device.step_s(16) == pytest.approx(0.114, rel=0.1)
    assert h.run.measurements.member_timings == {}


@pytest.mark.parametrize("before_s", [0.0, 0.4])
def test_a_solo_comparison_is_part_of_no_recovery_pause(harness, before_s):
    h = harness(baselines=["solo"], until=ENDLESS).connect()
    h.run_until(lambda: h.run.measurements.throughput.arm == "solo")
    began_s = h.now_s
    h.kill("b")
    h.wait(1.25)  # the others do not hear of it
    assert h.run.measurements.throughput.arm == "solo"
    h.run_until(lambda: h.run.progress.recovery_pauses)
    ended_s = h.now_s
    h.wait(0.5)
    gap_s = before_s + h.now_s - began_s
    fields = {"first_round": 1, "last_round": 1, "num_samples": 0, "num_steps": 0, "loss": 0.0}
    fields |= {"cohort": ("a", "c"), "compute_s": 0.0, "exchange_s": 0.0, "regroup_gap_s": gap_s}
    h.send("a", messages.RoundReport(group_version=h.run.membership.group.version, **fields))
    assert h.run.progress.recovery_pauses == [{"a": pytest.approx(before_s + h.now_s - ended_s)}]


def test_a_member_that_returns_during_a_solo_comparison_is_not_awaited(harness):
    h = harness(baselines=["solo"], until=ENDLESS).connect()
    h.run_until(lambda: h.run.measurements.throughput.arm == "solo")
    h.kill("b")
    h.connect("b")
    h.run_until_sent(messages.Block, to="b")


def test_a_plan_with_one_member_is_saved_at_once(harness):
    h = harness(2, strategy="auto", checkpoint_every_s="auto", until=ENDLESS)
    h.sample_s["b"] = 1.0
    h.connect()
    h.run_until_sent(messages.SendState, to="a")
    assert h.run.membership.group.members == ("a",)
    assert h.run.elapsed_s < MIN_INTERVAL_S
    h.run_until(lambda: h.checkpoints)
    result = len(h.messages_of(messages.SendState))
    h.run_until(lambda: h.run.progress.ledger.next_round > h.checkpoints[0].meta["round"] + 3)
    assert len(h.messages_of(messages.SendState)) == result  # and from there on once in a while


def test_a_request_brings_one_checkpoint(harness):
    h = harness(until=ENDLESS, checkpoint_every_s=999.0)
    h.default_sample_s = 0.01
    h.connect()
    h.run_until(lambda: h.now_s > 5.0)
    assert h.checkpoints == []
    h.run.is_save_requested = True
    h.run_until(lambda: h.now_s > 15.0)
    assert len(h.checkpoints) == 1


@pytest.mark.parametrize(("left_s", "is_due"), [(10.0, False), (20.0, True)])
def test_a_long_epoch_is_not_scored_just_before_its_end(harness, left_s, is_due):
    h = harness(2)
    h.num_train = 64_000
    run = h.run_until_training().run
    num_left = (1 - run.progress.ledger.num_epochs_issued) * h.num_train
    run.planning.plan = replace(run.planning.plan, round_s=left_s, samples_per_round=num_left)
    run.now_s += EVALUATION_INTERVAL_S + 1
    assert is_evaluation_due(run) == is_due


def run_alone(harness: Any, **settings: Any) -> Any:
    """A run in which `a` is so much faster than `b` that it trains alone."""
    h = harness(2, until={"epochs": 40.0}, **settings)
    h.sample_s = {"b": 10.0}
    h.connect().run_until(lambda: h.run.membership.group.members == ("a",))
    return h


def test_an_idle_agent_goes_on_from_the_copy(harness):
    h = run_alone(harness)
    h.run_until(lambda: h.run.results.standby_copy and h.run.results.standby_copy.meta["round"] > 9)
    copied_round = h.run.results.standby_copy.meta["round"]
    h.sample_s = {}
    h.kill("a")
    h.run_until(lambda: h.run.membership.group.members == ("b",))
    assert {chunk.ticket for chunk in h.messages_of(messages.StateChunk, to="b")} == {copied_round}
    (event,) = h.events_of("takeover")
    assert event["text"].startswith(f"b resumes from step {copied_round:,}, and ")
    h.run_to_end()
    assert (h.run.failure, h.run.is_model_lost) == ("", False)
    assert h.run.progress.ledger.num_epochs == 40


def test_copies_are_not_written_and_follow_at_an_interval(harness):
    h = run_alone(harness)
    h.run_until(lambda: h.now_s > 5 * COPY_INTERVAL_S)
    num_requests = len(h.messages_of(messages.SendState, to="a"))
    assert 2 <= num_requests <= 1 + h.now_s / COPY_INTERVAL_S
    assert not h.checkpoints


def test_a_checkpoint_serves_as_the_copy(harness):
    h = run_alone(harness)
    h.run_until(lambda: h.run.results.standby_copy)
    h.run_until(lambda: h.now_s > h.run.results.last_copied_s + 0.7 * COPY_INTERVAL_S)
    h.run.is_save_requested = True
    h.run_until(lambda: h.checkpoints)
    num_requests, saved_s = len(h.messages_of(messages.SendState)), h.run.results.last_saved_s
    h.run_until(lambda: h.now_s > saved_s + 0.7 * COPY_INTERVAL_S)
    assert len(h.messages_of(messages.SendState)) == num_requests


def test_a_member_that_is_alone_is_asked_for_no_digest(harness):
    h = run_alone(harness).run_to_end()
    assert not any(block.digest for block in h.messages_of(messages.Block))


def test_without_an_idle_agent_nothing_is_copied(harness):
    h = harness(1, until={"epochs": 20.0}).run_until_training()
    h.run_to_end()
    assert len(h.messages_of(messages.SendState)) == 1, "the final state"


def test_a_group_of_several_needs_no_copy(harness):
    h = run_alone(harness)
    h.run_until(lambda: h.run.results.standby_copy)
    h.connect("c")
    h.run_until(lambda: len(h.run.membership.group.members) > 1)
    assert h.run.results.standby_copy is None


def test_without_a_copy_the_model_is_lost(harness):
    h = run_alone(harness)
    h.run.results.standby_copy = None
    h.kill("a")
    h.run_until(lambda: h.run.is_done)
    assert h.run.is_model_lost


@pytest.mark.parametrize(("goal", "is_costly"), [({}, False), ({"accuracy": 0.99}, True)])
def test_handing_over_a_state_weighs_more_where_the_run_may_end_soon(harness, goal, is_costly):
    h = harness(2, until={"minutes": 600.0, **goal})
    h.sample_s, h.bytes_per_s[frozenset("ab")] = {"b": 10.0}, 80.0  # the state takes 2 s
    h.connect().run_until(lambda: h.run.elapsed_s > 4.0)
    assert (handover_fraction(h.run, "ab") > 0.3) is is_costly
