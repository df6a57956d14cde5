"""What a log says of an agent's learning."""

from __future__ import annotations

from coterie.monitor.agent_report import describe_learning, report_learning

EVENTS = [
    {"kind": "run", "time_s": 10.0, "until": {"return": 100, "minutes": 1}},
    {"kind": "committed", "leases": {"a": [[0, 300]], "b": [[300, 400]]}},
    {"kind": "scores", "time_s": 11.0, "metrics": {"return": 80.0}, "epochs": 1},
    {"kind": "scores", "time_s": 12.0, "metrics": {"return": 101.0}, "epochs": 2},
    {"kind": "committed", "leases": {"a": [[0, 400]]}},
    {"kind": "summary", "steps_per_cpu_s": 2000.0, "memory_bytes": 3e8},
]


def test_all_steps_until_the_last_scores_count() -> None:
    report = report_learning(EVENTS)
    assert (report["environment_steps"], report["seconds"]) == (800, 2.0)
    assert describe_learning(report) == [
        "The return was 101 (target 100 reached) after 800 environment steps and 2.0 s.",
        "The run took 2,000 steps per CPU second including evaluations, and used 300 MB of memory.",
    ]


def test_steps_and_seconds_cover_a_resumed_run_without_its_break() -> None:
    events = [
        {"kind": "run", "time_s": 10.0},
        {"kind": "committed", "time_s": 14.0, "last_round": 1, "leases": {"a": [[0, 100]]}},
        {"kind": "committed", "time_s": 15.0, "last_round": 2, "leases": {"a": [[100, 200]]}},
        {"kind": "run", "time_s": 900.0, "resumed_round": 1},
        {"kind": "committed", "time_s": 901.0, "last_round": 2, "leases": {"a": [[100, 200]]}},
        {"kind": "scores", "time_s": 902.0, "metrics": {"return": 1.0}},
    ]
    assert report_learning(events) == {"return": 1.0, "environment_steps": 200, "seconds": 7.0}


def test_a_goal_that_was_missed_is_told_as_such() -> None:
    [line] = describe_learning(report_learning(EVENTS[:3]))
    assert line.startswith("The return was 80 (target 100 not reached) after 400 environment steps")


def test_other_runs_have_no_such_report() -> None:
    events = [EVENTS[0], {"kind": "scores", "time_s": 9.0, "metrics": {"accuracy": 0.5}}]
    assert describe_learning(report_learning(events)) == []
