"""The events of stored logs reach their readers in the current format."""

import json
from pathlib import Path

import pytest

from coterie.migrations.events import migrate_events
from coterie.rounds.coordinator.state.run_report import decision_from_event
from coterie.runs.log.audit import audit
from coterie.runs.log.event_log import follow, read
from coterie.runs.log.plan_text import is_first_plan, strategy_name

STORED = Path(__file__).parents[1] / "compat"
LOGS = sorted(STORED.glob("version_*/**/events.jsonl"))


def migrated(*events):
    return list(migrate_events(events))


@pytest.mark.parametrize("log", LOGS, ids=lambda log: str(log.parent.relative_to(STORED)))
def test_both_readers_migrate_a_stored_log_and_a_second_pass_changes_nothing(log):
    events = read(log)
    assert list(follow(log, until=lambda: True)) == events
    assert migrated(*read(log)) == events
    for event in events:
        if event["kind"] == "progress" and "data_epoch" in event:
            assert event["epochs"] >= 0
        if event["kind"] == "decision" and "devices" in event.get("world", {}):
            assert decision_from_event(event).number == event["number"]


def test_a_current_log_is_unchanged():
    log = STORED / "version_5/queue/runs/signs-sweep-1/events.jsonl"
    assert read(log) == [json.loads(line) for line in log.read_text().splitlines()]


@pytest.mark.parametrize(
    ("run", "progress", "epochs"),
    [
        ({}, {"samples": 1500}, 1.5),
        ({}, {}, 1),
        ({"resumed_from": "step 9"}, {"samples": 50}, 1),
        ({}, {"samples": 1500, "epochs": 1.25}, 1.25),
    ],
)
def test_epochs_come_from_the_samples_unless_their_count_has_restarted(run, progress, epochs):
    run = {"kind": "run", "num_train": 1000, **run}
    assert migrated(run, {"kind": "progress", "data_epoch": 1, **progress})[1]["epochs"] == epochs


def test_plans_get_their_current_words():
    text = "chain(Reduce(road='star'))"
    decision, summary = migrated(
        {"kind": "decision", "cause": "the run begins", "rejected": [{"strategy": text}]},
        {"kind": "summary", "strategy": text},
    )
    assert is_first_plan(decision["cause"])
    assert decision["rejected"][0]["strategy"] == summary["strategy"]
    assert "parameter server" in strategy_name(summary["strategy"])


def test_malformed_fields_are_left_to_the_readers():
    event = {"kind": "decision", "chosen": 3, "rejected": None, "reasons": [1], "world": "none"}
    assert migrated(dict(event)) == [event]


@pytest.mark.parametrize(("run", "counts"), [({}, (0, 10)), ({"format_version": 5}, (10, 0))])
def test_only_an_early_run_on_one_device_may_have_unrecorded_samples(run, counts):
    run = {"kind": "run", "num_train": 10, "strategy": "plain torch loop", **run}
    found = audit([run, {"kind": "epoch", "data_epoch": 0}])
    assert (found.num_lost, found.num_unrecorded) == counts
