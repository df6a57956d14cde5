"""Runs and servers with breaks and failures."""

import pytest

from coterie.monitor.dashboard.view import failure, run_state, sections
from tests.support.dashboard import digest_of, event, unequal_run


def test_a_resumed_run_goes_on_without_its_break_and_its_former_agents():
    digest = digest_of(*unequal_run(), event("stopped", 15, reason="interrupted"))
    assert run_state(digest, is_in_use=False) == "interrupted"
    digest.add(event("run", 900))
    digest.add(event("decision", 902, number=1, chosen={"shares": {"fast": 64}}))
    digest.add(event("progress", 903, steps=11, loss=0.05))
    shown = sections(digest)
    assert run_state(digest, is_in_use=True) == "running"
    assert [row["state"] for row in shown["agents"]] == ["training", "ended"]
    assert (shown["time"]["run"]["start"], shown["time"]["run"]["training"]) == (7, 11)


def test_a_server_keeps_its_replicas_and_answers_nothing_while_it_reports_nothing():
    start = event("agent", member="replica-0", state="ready"), event("run", url="http://here")
    reports = [event("serving", time_s, per_s=5, answered=10) for time_s in (2, 4, 60)]
    shown = sections(digest_of(*start, *reports))
    assert shown["curve:serving/requests_per_s"]["mean"] == [5, 5, 0, 0, 5]
    assert (shown["summary"]["totals"]["answered"], shown["agents"][0]["state"]) == (30, "ready")


def test_an_agent_that_leaves_for_a_pause_has_not_failed():
    paused = event("agent", 20, member="slow", state="lost", reason="it received SIGTERM")
    shown = sections(digest_of(event("run"), paused))
    assert [(row["state"], row["num_lost"]) for row in shown["agents"]] == [("left", 0)]
    assert not shown["marks"]["failure"]


def test_times_include_the_start_and_end_with_the_run():
    _, *trained = unequal_run()
    ended = [event("stopped", time_s, reason="interrupted") for time_s in (15, 900)]
    shown = sections(digest_of(event("run", prepared_s=4.0), *trained, *ended))
    assert (shown["summary"]["duration_s"], sum(shown["time"]["run"].values())) == (19, 19)
    assert (shown["time"]["run"]["start"], shown["decisions"][0]["duration_s"]) == (9, 9)


@pytest.mark.parametrize(
    ("error", "details"),
    [
        ({"text": "It raised", "traceback": "Traceback\n  line 3"}, "Traceback\n  line 3"),
        (
            {"text": "It raised\nTraceback (most recent call last):"},
            "Traceback (most recent call last):",
        ),
        ({"text": "It raised"}, "first\nsecond"),
    ],
)
def test_a_failure_has_its_traceback_or_else_the_last_output_of_this_start(error, details):
    earlier = event("said", text="earlier"), event("error", text="Old", traceback="old")
    said = [event("said", text=text) for text in ("first", "second")]
    digest = digest_of(event("run"), *earlier, event("run"), *said, event("error", **error))
    assert failure(digest) == {"message": "It raised", "details": details}
