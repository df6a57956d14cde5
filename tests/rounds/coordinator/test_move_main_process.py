"""A script's main process leaves a machine that stays slow, and returns to it."""

import json
import random
from dataclasses import replace

import pytest

from coterie.cluster.transport.control import messages
from coterie.planner.explain import describe_decisions, explain
from coterie.planner.placement.main_process import Lead, follow_lead
from coterie.rounds.coordinator.coordinator import Coordinator
from coterie.rounds.coordinator.main_process import summary_notes
from tests.support.coordinator_harness import SCRIPT_JOB

FAST_S, SLOW_S = 1.0, 5.0  # for a step of any size


@pytest.mark.parametrize(
    ("speedups", "interval_s", "home", "num_checks"),
    [
        ([5] * 9, 2, "", 5),
        ([5] * 9, 60, "", 3),
        ([1.4] * 99, 2, "", None),
        ([5, 5, 5, 5, 1.2] * 20, 2, "", None),
        ([5, 5, 1] * 9, 60, "", None),
        ([1] * 9, 2, "b", 5),
        ([0.9] * 99, 2, "b", None),
    ],
)
def test_only_a_lasting_lead_counts(speedups, interval_s, home, num_checks):
    lead, lasted = Lead(), []
    for number, speedup in enumerate(speedups, 1):
        lead = follow_lead(lead, {"b": speedup}, home, number * interval_s)
        lasted += [number] * lead.has_lasted
    assert min(lasted, default=None) == num_checks


@pytest.fixture
def h(harness):
    """A run whose batches cannot be divided, and whose first machine has just become slow."""
    h = harness(2, **{**SCRIPT_JOB, "strategy": "auto", "exact": True})
    h.num_script_epochs, h.run.own_agents, h.times_s = 2, ["a"], {"a": FAST_S, "b": FAST_S}
    h.step_s = lambda name, batch: h.times_s[name] * (1 + batch / 1000) * bool(batch)
    h.connect().send("a", messages.BatchDivision(cuts="never", num_parts=1))
    h.run_until(lambda: h.run.progress.ledger.committed > 5)
    h.times_s["a"] = SLOW_S
    return h


def moves(h):
    return "".join(event["member"] for event in h.events_of("main_process"))


def finish(h):
    h.run_to_end()
    assert not h.run.failure
    assert all(times == {1} for times in h.times_trained().values())
    return moves(h)


def test_the_main_process_leaves_a_slow_machine_and_returns_for_the_last_steps(h):
    h.run_until(lambda: moves(h))
    h.run_until(lambda: h.run.membership.group.members == ("b",))
    assert finish(h) == "ba"
    assert summary_notes(h.run) == []
    text = "\n".join(describe_decisions(explain(h.events)))
    assert "from a to b, because the run should be" in text
    assert "from b to a, because training is about to end" in text


@pytest.mark.slow
def test_it_returns_when_its_machine_is_fast_again(h):
    h.num_script_epochs = 6
    h.run_until(lambda: moves(h))
    h.times_s["a"] = FAST_S
    assert finish(h) == "ba"
    assert "times as fast" in h.events_of("main_process")[-1]["reason"]


def test_the_remaining_time_is_judged_by_the_present_speed(h):
    h.run.planning.plan = replace(h.run.planning.plan, round_s=0.01)
    assert finish(h) == "ba"


def test_it_stays_if_the_other_machine_turns_out_to_be_slow_too(h):
    h.run_until_sent(messages.PrepareMove)
    h.times_s["b"] = SLOW_S
    assert finish(h) == ""
    assert any("was tried" in event["cause"] for event in h.events_of("decision"))


@pytest.mark.parametrize("task", ["check", "send", "receive"])
def test_an_obstacle_keeps_it_in_place_and_is_named_once(h, task):
    h.move_obstacles[task] = "the script keeps log.txt open"
    assert finish(h) == ""
    (event,) = h.events_of("main_process_stays")
    assert event["text"] in "\n".join(describe_decisions(explain(h.events)))


def test_the_first_script_does_not_overwrite_the_results_of_one_that_could_not_return(h):
    h.run_until(lambda: moves(h))
    h.move_obstacles["check"] = "the script keeps log.txt open"
    assert finish(h) == "b"
    assert h.messages_of(messages.Stop, to="a")[-1].at_once
    assert not summary_notes(h.run)


@pytest.mark.parametrize("num_orders", [1, 2, 3, 4])
def test_the_first_machine_continues_if_the_other_one_dies(h, num_orders):
    h.run_until(lambda: len(h.messages_of(messages.PrepareMove)) >= num_orders)
    h.kill("b")
    h.run_to_end()
    assert not h.run.failure
    assert h.run.progress.main_agent == "a"


def test_a_move_is_forgotten_if_the_successor_dies_before_it_takes_over(h):
    h.run_until(lambda: h.run.progress.main_role.agent == "b")
    h.kill("b")
    h.run_to_end()
    assert (moves(h), h.run.progress.main_role.home, summary_notes(h.run)) == ("", "", [])


def test_the_run_fails_if_the_final_save_fails_on_the_other_machine(h):
    h.run_until(lambda: moves(h))
    h.move_obstacles["check"] = "the script keeps log.txt open"
    h.run_until(lambda: h.run.is_ending)
    h.send("b", messages.RunFailed(reason="b: the script raised FileNotFoundError"))
    assert "FileNotFoundError" in h.run.failure


@pytest.mark.parametrize("seed", [0, 13])
def test_noise_on_equal_machines_moves_nothing(h, seed):
    def step_s(name, batch):
        noise = random.Random(f"{seed} {name} {h.committed_rounds[name] // 2}")
        return noise.lognormvariate(0, 0.3) * (1 + batch / 1000) * bool(batch)

    h.num_script_epochs, h.step_s = 4, step_s
    assert finish(h) == ""


def test_a_restarted_coordinator_knows_where_and_when_to_return(h):
    h.run_until(lambda: moves(h))
    again = Coordinator(h.run.job, 2, None, json.loads(json.dumps(h.events))).run.progress
    role = again.main_role
    assert (role.agent, role.home) == ("b", "a")
    assert role.return_step == h.run.progress.main_role.return_step
