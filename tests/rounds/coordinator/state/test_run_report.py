"""The figures of a run agree with its events, and can be stored."""

from __future__ import annotations

import json

import pytest

from coterie.cluster.transport.control import messages
from coterie.planner.explain import describe_decisions, explain
from coterie.rounds.coordinator.state.run_report import decision_to_event, progress_report, summary


@pytest.fixture
def finished(harness):
    h = harness(baselines=["solo", "equal"], until={"epochs": 60.0}, strategy="auto")
    h.sample_s = {"b": 0.002, "c": 0.004}
    h.run_until_training()
    h.run_until(lambda: h.run.fraction() > 0.3)
    h.kill("b")
    h.run_until(lambda: h.run.fraction() > 0.5)
    h.connect("b")
    return h.run_to_end()


def test_a_summary_agrees_with_the_events(finished):
    figures = summary(finished.run).fields()
    assert (figures["kills_survived"], figures["rejoined"]) == (1, 1)
    assert (figures["epochs"], figures["steps"]) == (60, finished.run.progress.ledger.num_steps)
    assert figures["accuracy"] == finished.events_of("scores")[-1]["metrics"]["accuracy"]
    assert figures["seconds"] == finished.now_s
    assert figures["shares"].keys() == {"a", "b", "c"}
    decided = [
        e for e in finished.events_of("decision") if e["chosen"]["shares"] == figures["shares"]
    ]
    assert figures["strategy"] in {e["chosen"]["strategy"] for e in decided}
    assert figures["reasons"] in [e["reasons"] for e in decided]


@pytest.mark.slow
def test_the_summary_contains_the_comparisons(finished):
    figures, arms = summary(finished.run).fields(), finished.run.measurements.throughput.by_arm
    assert figures["vs_equal"] == pytest.approx(
        arms["ours"].training_samples_per_s / arms["equal"].samples_per_s
    )
    assert figures["vs_equal"] > 1.2
    assert 0.5 < figures["ideal_fraction"] < 1.0


def test_a_run_that_never_began_has_a_summary_too(harness):
    h = harness(2)
    h.connect("a")
    h.stop()
    figures = summary(h.run_to_end().run).fields()
    assert figures["shares"] == figures["metrics"] == {}
    assert figures["strategy"] is figures["vs_equal"] is figures["ideal_fraction"] is None


@pytest.mark.slow
def test_every_event_is_valid_json(finished):
    for event in finished.events:
        json.dumps(event, allow_nan=False)
    json.dumps(summary(finished.run).fields(), allow_nan=False)


def test_progress_reaches_one(finished):
    fractions = [e["fraction"] for e in finished.events_of("progress")]
    assert fractions == sorted(fractions)
    assert fractions[-1] == 1.0
    assert finished.events_of("progress")[-1]["eta_s"] == 0.0


def test_the_remaining_time_is_reported_once_it_can_be_estimated(harness):
    h = harness(until={"steps": 1000.0}).run_until_training()
    assert progress_report(h.run).fields()["eta_s"] is None
    h.run_until(lambda: h.run.fraction() >= 0.25)
    figures = progress_report(h.run).fields()
    began_s = h.now_s
    h.run_until(lambda: h.run.fraction() >= 1.0)
    assert figures["eta_s"] == pytest.approx(h.now_s - began_s, rel=0.1)


def test_the_ideal_speed_is_that_of_connected_members(harness):
    h = harness(until={"epochs": 1e4}).run_until_training()
    before = progress_report(h.run).fields()["ideal_per_s"]
    h.kill("c")
    h.run_until_sent(messages.Block)
    assert progress_report(h.run).fields()["ideal_per_s"] == pytest.approx(before * 2 / 3)


def test_equal_shares_are_predicted_where_they_were_not_measured(harness):
    h = harness(2, until={"epochs": 1e4})
    h.sample_s["b"] = 0.003
    h.run_until_training()
    assert progress_report(h.run).fields()["equal_per_s"] == pytest.approx(
        32 / (0.002 + 16 * 0.003), rel=0.05
    )


@pytest.mark.slow
def test_a_decisions_event_explains_it(finished):
    decision = finished.run.planning.decisions[0]
    event = json.loads(json.dumps(decision_to_event(decision)))
    assert event["chosen"]["goodput_per_s"] == decision.chosen.goodput_per_s
    assert [o["strategy"] for o in event["rejected"]] == [o.strategy for o in decision.rejected]
    assert event["world"]["batch"] == 32
    text = "\n".join(describe_decisions(explain([{"kind": "decision", **event}])))
    assert all(reason in text for reason in decision.reasons)
