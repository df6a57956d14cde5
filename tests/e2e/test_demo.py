"""`coterie demo`, in half of its time."""

from __future__ import annotations

import json
from itertools import permutations
from typing import Any

import pytest

from coterie.config.job import dump_job
from coterie.launch.demos import demo
from coterie.rounds.coordinator.state.run_report import decision_from_event

pytestmark = [pytest.mark.processes, pytest.mark.slow]

REHEARSED = {
    "accuracy",
    "agents",
    "shares",
    "ideal_fraction",
    "speed_up",
    "kills_survived",
    "rejoined",
    "samples_lost",
    "samples_repeated",
    "pause_s",
    "strategy",
    "reasons",
    "seconds",
}


@pytest.fixture(scope="module")
def finished(shared_desk: Any) -> Any:
    """The demo's own job, in half of its time."""
    whole = demo.job("small").model_dump(by_alias=True)
    whole["until"] = {"minutes": 0.5}
    whole["drill"] = {"kill": demo.KILLED_AGENT, "at": 0.2, "restart_after_s": 0.1}
    path = shared_desk.folder / "demo.yaml"
    path.write_text(dump_job(type(demo.job("small")).model_validate(whole)))
    return shared_desk.train(path)


def test_three_unequal_agents_learn_digits_while_one_is_killed_and_returns(finished: Any) -> None:
    assert finished.code == 0, finished.err
    summary = finished.answer
    assert summary.keys() >= REHEARSED
    assert summary["accuracy"] > 0.8
    assert (summary["kills_survived"], summary["rejoined"]) == (1, 1)
    assert (summary["samples_lost"], summary["samples_repeated"]) == (0, 0)
    assert summary["epochs"] >= 1  # or nothing was counted


def test_faster_agents_get_larger_shares(finished: Any, shared_desk: Any) -> None:
    shares = finished.answer["shares"]
    if "Timed" not in finished.answer["strategy"]:  # Local steps have batch sizes of their own.
        assert sum(shares.values()) == demo.BATCH

    # A busy machine gives the agents less than their quotas, so only the measured speeds count.
    decisions = [decision_from_event(e) for e in shared_desk.events() if e["kind"] == "decision"]
    decision = [each for each in decisions if len(each.world.devices) == len(demo.SPEEDS)][-1]
    assert shares == decision.chosen.shares
    for agent, other in permutations(decision.world.devices, 2):
        other_share = shares.get(other.name, 0)
        if other_share > 0 and shares.get(agent.name, 0) <= other_share:
            # Steps in lockstep are balanced at the share, and timed rounds at the whole batch.
            ratios = [agent.step_s(size) / other.step_s(size) for size in (other_share, demo.BATCH)]
            assert max(ratios) > 0.9, f"{agent.name} is faster than {other.name}: {shares}"


def test_no_time_is_spent_on_baselines(finished: Any, shared_desk: Any) -> None:
    arms = {event["arm"] for event in shared_desk.events() if event["kind"] == "window"}
    assert not arms


def test_a_killed_member_is_logged_as_lost_and_rejoined(finished: Any, shared_desk: Any) -> None:
    told = [
        e for e in shared_desk.events() if e["kind"] == "agent" and e["member"] == demo.KILLED_AGENT
    ]
    # Agents are also healed whenever the plan ends their local steps.
    states = [event["state"] for event in told if event["state"] != "healed"]
    assert states == ["joined", "ready", "lost", "returned", "ready", "rejoined"]


def test_explain_shows_predictions_and_outcomes(finished: Any, shared_desk: Any) -> None:
    explained = shared_desk.run("explain", "small", "--json", "--runs", shared_desk.runs)
    assert explained.code == 0, explained.err
    decisions = explained.answer["decisions"]
    assert [decision["number"] for decision in decisions] == list(range(1, len(decisions) + 1))
    assert decisions[0]["cause"] == "first plan"
    assert decisions[0]["rejected"]
    outcomes = [decision["outcome"] for decision in decisions if decision["outcome"]]
    # On a slow machine a plan may have too few rounds for an outcome.
    logged = {event["decision"] for event in shared_desk.events() if event["kind"] == "outcome"}
    assert {decision["number"] for decision in decisions if decision["outcome"]} == logged
    for outcome in outcomes:
        assert outcome["predicted_round_s"] > 0
        assert outcome["achieved_round_s"] > 0
    assert json.dumps(finished.answer["reasons"][0])[1:-1] in json.dumps(explained.answer)
