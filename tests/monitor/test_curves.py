"""Events become named numbers by step and by time."""

import math
from pathlib import Path

import pytest

from coterie.monitor.curves import FIELDS, Curves, scalars
from coterie.runs.log.event_log import read

STORED = Path(__file__).parents[1] / "compat" / "version_1"


def event(kind, time_s, **fields):
    return {"kind": kind, "time_s": time_s, **fields}


def test_a_stored_run_ends_at_its_last_loss_and_score():
    events = read(STORED / "digits/runs/digits/events.jsonl")
    last = [each for each in events if each["kind"] == "progress"][-1]
    points = Curves(events).points
    assert points["train/loss"][-1] == (
        30,
        pytest.approx(last["elapsed_s"], abs=0.05),
        last["loss"],
    )
    assert points["eval/accuracy"][-1].value == last["metrics"]["accuracy"]
    assert points["system/agents"][-1].value == 2


def test_a_nan_metric_reaches_trackers():
    (value,) = scalars(event("scores", 0, metrics={"f1": None})).values()
    assert math.isnan(value)


def test_separate_tasks_have_curves_and_steps_of_their_own():
    points = Curves(read(STORED / "scripts/runs/scripts/events.jsonl")).points
    assert points["eval/ann/accuracy"][-1].step == points["train/bob/loss"][-1].step == 60


def test_neither_start_up_nor_a_break_counts_as_training():
    first = [event("run", 0), event("decision", 9), event("progress", 11, steps=5, loss=2)]
    second = [event("run", 500), event("decision", 507), event("progress", 510, steps=8, loss=1)]
    assert Curves(first + second).points["train/loss"] == [(5, 2, 2), (8, 5, 1)]


def test_scores_without_steps_are_placed_by_their_round():
    events = [
        event("progress", 0, steps=80, round=10),
        event("scores", 1, round=12, metrics={"a": 1}),
    ]
    assert Curves(events).points["eval/a"][0].step == 96


@pytest.mark.parametrize("kind", [*FIELDS, "scores", "learned", "pace", "term", "unknown"])
def test_damaged_fields_give_no_numbers(kind):
    assert not scalars(
        event(kind, 0, loss="x", per_s=True, metrics=[1], pupils={"a": 3}, members=2)
    )
