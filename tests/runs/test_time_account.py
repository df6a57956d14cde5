"""The account of a run's time, and the estimate of its gain."""

from pathlib import Path

import pytest

from coterie.runs.log.event_log import read
from coterie.runs.log.events import Summary
from coterie.runs.time_account import TimeAccount
from tests.support.simulate import simulate
from tests.support.simulated_jobs import job, setup, world

STORED = sorted(Path(__file__).parents[1].glob("compat/**/events.jsonl"))


def events_of(names, strategy="all-reduce"):
    given = job(strategy=strategy, batch=20, until={"epochs": 20}, agents={"use_all": True})
    return simulate(given, setup(), world(names)).events


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["all-reduce", "local-sgd(3)"])
def test_the_estimate_for_the_fastest_agent_matches_its_own_run(strategy):
    alone = TimeAccount(events_of("a"))
    assert alone.alone() is None
    parts = alone.by_agent()["a"]
    events = events_of("abc", strategy)
    efficiency = next(e["chosen"]["efficiency"] for e in events if e["kind"] == "decision")
    assert (efficiency == 1) == (strategy == "all-reduce")
    expected_s = pytest.approx(efficiency * parts["computing"] + parts["evaluation"], rel=0.03)
    assert TimeAccount(events).alone() == ("a", expected_s)


def test_one_agent_would_need_fewer_samples_than_an_approximate_plan():
    devices = [{"name": name, "overhead_s": 0.0, "per_sample_s": 0.01} for name in "ab"]
    work = {"kind": "work", "last_round": 1, "num_steps": 100, "num_samples": 1000}
    work |= {"compute_s": 10, "exchange_s": 0}

    def alone_s(*efficiencies):
        events = [{"kind": "run"}]
        for efficiency in efficiencies:
            chosen = {"strategy": "local-sgd(8)", "efficiency": efficiency}
            planned = {"batch": 20, "devices": devices}
            events.append({"kind": "decision", "world": planned, "chosen": chosen})
            events += [work | {"member": name} for name in "ab"]
        return TimeAccount([event | {"time_s": 0} for event in events]).alone()[1]

    assert alone_s(1.0, 1.0) == pytest.approx(40)
    assert alone_s(1.0, 0.5) == pytest.approx(30)


def test_one_agent_would_neither_start_a_coordinator_nor_wait_for_an_exchange():
    devices = [{"name": name, "overhead_s": 0.0, "per_sample_s": 0.01} for name in "ab"]
    plan = {"world": {"batch": 20, "devices": devices}, "chosen": {"strategy": "all-reduce"}}
    work = {"kind": "work", "last_round": 1, "num_steps": 100, "num_samples": 1000}
    work |= {"compute_s": 14, "sync_s": 4, "exchange_s": 0}
    events = [{"kind": "run", "prepared_s": 9, "group_s": 6}, {"kind": "decision", **plan}]
    events += [work | {"member": name} for name in "ab"]
    account = TimeAccount([event | {"time_s": 9} for event in events])
    assert account.alone() == ("a", pytest.approx(3 + 20))
    assert account.total_s == 9


@pytest.mark.parametrize(
    ("used", "total_s", "expected"),
    [("xxy", 15, None), ("xxy", 60, 0.5), ("xyy", 15, 2.0), ("", 15, 2.0)],
)
def test_no_gain_is_claimed_over_an_agent_that_shared_its_device(used, total_s, expected):
    devices = [{"name": name, "overhead_s": 0.0, "per_sample_s": 0.01} for name in "abc"]
    plan = {"world": {"batch": 20, "devices": devices}, "chosen": {"strategy": "all-reduce"}}
    work = {"kind": "work", "time_s": total_s, "last_round": 1, "num_steps": 100}
    work |= {"num_samples": 1000, "compute_s": 10, "exchange_s": 0}
    events = [{"kind": "decision", "time_s": 0, **plan}, *(work | {"member": n} for n in "abc")]
    summary = Summary(metrics={}, seconds=total_s)
    TimeAccount(events).add_gain(summary, dict(zip("abc", used, strict=False)))
    assert summary.fields().get("speed_up") == pytest.approx(expected)
    assert ("notes" in summary.fields()) == (expected is None)


def test_the_parts_of_each_agent_add_up_to_the_whole_command():
    work = {"kind": "work", "time_s": 30, "last_round": 1, "num_steps": 1}
    account = TimeAccount(
        [
            work | {"time_s": 1, "member": "before the resume", "compute_s": 1, "exchange_s": 0},
            {"kind": "run", "time_s": 10, "prepared_s": 4},
            *({"kind": "agent", "time_s": 12, "member": n, "state": "ready"} for n in "ab"),
            {"kind": "measured", "time_s": 14, "member": "a", "seconds": 2},
            work
            | {
                "member": "a",
                "compute_s": 10,
                "padding_s": 1,
                "exchange_s": 6,
                "input_s": 2,
                "transfer_s": 1,
            },
            work | {"member": "b", "compute_s": 14, "exchange_s": 2},
            {"kind": "scores", "time_s": 33, "member": "b", "helpers": ["a"], "seconds": 3},
            {"kind": "agent", "time_s": 33, "member": "b", "state": "lost"},
            {"kind": "checkpoint", "time_s": 34, "pause_s": 0.5},
            {"kind": "summary", "time_s": 34},
            {"kind": "compared", "time_s": 39, "seconds": 5},
        ]
    )
    assert [*account.by_agent()["a"].values()] == [6, 2, 7, 1, 3, 2, 3, 3, 1, 5, 0]
    assert account.by_agent()["b"]["absent"] == 6
    assert [sum(each.values()) for each in account.by_agent().values()] == [33, 33]


def test_the_logs_of_earlier_releases_have_an_account_or_none():
    assert {bool(TimeAccount(read(path)).describe()) for path in STORED} == {True, False}
