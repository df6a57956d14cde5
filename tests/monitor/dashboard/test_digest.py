"""Runs and servers with breaks."""

from coterie.monitor.dashboard.view import run_state, sections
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
