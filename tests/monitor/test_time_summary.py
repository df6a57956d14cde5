"""The first lines of `coterie explain` name the largest parts of a run's time, and a remedy."""

from pathlib import Path

from coterie.monitor.time_summary import PARTS, summarize_time
from coterie.runs import time_account
from coterie.runs.log.event_log import StoredEvents
from coterie.runs.time_account import TimeAccount


def event(time_s, kind, **fields):
    return {"time_s": time_s, "kind": kind, **fields}


def summary(ready_s, start_s, work, *more):
    """Summarise a run of 100 s, given when each agent was ready and what it has reported."""
    events = [event(0, "run")]
    events += [event(at_s, "agent", member=n, state="ready") for n, at_s in ready_s.items()]
    events.append(event(start_s + 1, "progress", elapsed_s=1))
    for name, fields in work.items():
        fields = {"exchange_s": 0, "last_round": 1, "num_steps": 1} | fields
        events.append(event(100, "work", member=name, **fields))
    events += [*more, event(100, "stopped")]
    return summarize_time(TimeAccount(events), events)


def test_every_part_of_the_account_has_a_remedy():
    assert PARTS.keys() >= {*time_account.PARTS}


def test_the_largest_part_and_its_remedy_come_first():
    lines = summary({"a": 5}, 5, {"a": {"compute_s": 95, "input_s": 70}})
    assert lines[1].split()[:3] == ["70%", "70.0", "s"]
    assert lines[1].endswith(PARTS["input"][0])
    assert lines[4:] == [PARTS["input"][1], PARTS["computing"][1]]


def test_the_wait_for_a_machine_to_join_is_not_blamed_on_the_batch():
    lines = summary({"a": 2, "b": 80}, 80, {key: {"compute_s": 20} for key in "ab"})
    assert PARTS["joining"][1] in lines
    assert PARTS["waiting"][1] not in lines


def test_a_machine_that_joins_late_does_not_lengthen_the_start():
    lines = summary({"a": 2, "b": 80}, 2, {"a": {"compute_s": 98}, "b": {"compute_s": 20}})
    assert PARTS["absent"][1] in lines
    assert PARTS["start"][1] not in lines


def test_a_run_that_had_too_many_machines_is_not_told_to_add_some():
    work = {key: {"compute_s": 30, "exchange_s": 20} for key in "ab"}
    slower = event(100, "summary", speed_up=0.5, fastest="a")
    lines = summary(dict.fromkeys("abc", 20), 20, work, slower)
    assert len(lines) == 10
    assert "c did not train. The plans below say why." in lines
    assert "To finish sooner, train on a alone." in lines
    assert not any("--invite" in line for line in lines)


def test_the_stages_of_a_split_model_are_no_idle_agent():
    scores = event(100, "scores", member="stages", seconds=60)
    lines = summary({"a": 1, "b": 1}, 1, {key: {"compute_s": 39} for key in "ab"}, scores)
    assert lines[1].endswith("evaluating")
    assert not any("stages" in line for line in lines)


def test_every_stored_run_has_a_summary_of_at_most_ten_lines():
    for log in (Path(__file__).parents[1] / "compat").rglob("events.jsonl"):
        lines = summarize_time(TimeAccount(StoredEvents(log)), StoredEvents(log))
        assert lines[0].startswith("The command took"), log
        assert len(lines) <= 10
