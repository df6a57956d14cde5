"""The phases of a run, its end, and losses at every point of it."""

from __future__ import annotations

from itertools import pairwise

import pytest

from coterie.cluster.transport.control import messages
from coterie.rounds.coordinator import lifecycle
from coterie.rounds.coordinator.coordinator import REMINDER_INTERVAL_S
from coterie.rounds.coordinator.group.schedule import max_epochs
from coterie.rounds.coordinator.state.agents import STUCK_S
from tests.support.coordinator_harness import SCRIPT_JOB

PHASES = [
    *(
        messages.ProbeSteps,
        messages.ProbeHosts,
        messages.ProbeLink,
        messages.Membership,
        messages.Block,
        messages.FinishSync,
        messages.Evaluate,
        messages.SendState,
        messages.Stop,
    )
]


def is_each_sample_used_once(h, num_epochs=3):
    return h.times_trained() == {epoch: {1} for epoch in range(num_epochs)}


def test_a_run_goes_through_all_phases_in_order(harness):
    h = harness().connect().run_to_end()
    kinds = [type(message) for name, message in h.sent if name == "a"]
    firsts = list(dict.fromkeys(kinds))
    assert firsts == [messages.Welcome, *PHASES]
    assert (h.run.failure, h.run.stop_reason) == ("", "")
    assert h.messages_of(messages.Stop)[0].reason.startswith("epochs ")
    assert len(h.checkpoints) == 1
    assert is_each_sample_used_once(h)


def test_too_few_agents_end_the_run_after_the_join_timeout(harness):
    h = harness(agents={"local": 3, "join_timeout_s": 20.0})
    h.connect("a", "c")
    h.wait(19.9)
    assert not h.run.is_done
    h.wait(0.5)
    assert h.run.failure == (
        "Only 2 of 3 agents were ready within 20 s (a, c). Start the others with `coterie join`, "
        "or raise `agents.join_timeout_s`."
    )
    assert {name for name, m in h.sent if isinstance(m, messages.Stop)} == {"a", "c"}


def test_the_only_member_is_not_given_up_because_the_run_is_to_stop(harness):
    """On a busy machine its heartbeats may be late, and nobody else holds the model."""
    h = harness(1, until={"epochs": 1e4}).run_until_training()
    h.stop("interrupted")
    h.silent.add("a")
    h.wait(20.0)
    assert not h.run.is_done
    h.silent.clear()
    h.run_to_end()
    assert (h.run.failure, len(h.checkpoints)) == ("", 1)


def test_an_agent_that_still_builds_the_task_is_awaited(harness):
    h = harness(2)
    h.connect("a")
    h.send_hello("b")
    h.wait(30.0)
    assert not h.messages_of(messages.ProbeSteps)
    h.send("b", h.task_ready())
    assert is_each_sample_used_once(h.run_to_end())


def test_an_agent_that_is_lost_before_the_start_may_return(harness):
    h = harness(2)
    h.connect("a", "b")
    assert h.messages_of(messages.ProbeSteps)
    h = harness(3)
    h.connect("a", "b")
    h.kill("b")
    h.connect("c")
    assert not h.messages_of(messages.ProbeSteps)
    h.connect("b")
    assert is_each_sample_used_once(h.run_to_end())


@pytest.mark.slow
@pytest.mark.parametrize("victim", ["a", "b", "c"])
@pytest.mark.parametrize("phase", PHASES, ids=lambda phase: phase.__name__)
def test_a_loss_at_any_point_costs_no_sample_and_no_step(harness, phase, victim):
    h = harness(strategy="auto").connect()
    h.run_until_sent(phase)
    h.kill(victim)
    h.run_to_end()
    assert h.run.failure == ""
    assert is_each_sample_used_once(h)
    assert h.checkpoints[-1].meta["members"] == sorted({"a", "b", "c"} - {victim}) or (
        phase is messages.Stop
    )


@pytest.mark.slow
@pytest.mark.parametrize("phase", PHASES[:-1], ids=lambda phase: phase.__name__)
@pytest.mark.parametrize(("victim", "answers"), [("a", 0), ("a", 8), ("b", 3), ("c", 0), ("c", 3)])
def test_a_second_loss_during_recovery_costs_no_sample(harness, phase, victim, answers):
    h = harness(4).connect()
    h.run_until_sent(phase)
    h.kill("d")
    for _ in range(answers):
        h.step()
    if h.run.is_ending:
        return
    h.kill(victim)
    h.run_to_end()
    assert h.run.failure == ""
    assert is_each_sample_used_once(h)
    assert len(h.checkpoints[-1].meta["members"]) == 2


@pytest.mark.parametrize("answers", range(0, 40, 3))
def test_a_member_that_is_lost_and_returns_costs_no_sample(harness, answers):
    h = harness(strategy="auto", checkpoint_every_s=0.3).run_until_training()
    for _ in range(answers):
        h.step()
    h.kill("b")
    for _ in range(answers % 7):
        h.step()
    if not h.run.is_ending:
        h.connect("b")
    h.run_to_end()
    assert h.run.failure == ""
    assert is_each_sample_used_once(h)


def test_losing_the_only_member_that_reported_a_round_costs_nothing(harness):
    h = harness().run_until_training()
    name, block = h.run_until_sent(messages.Block)
    h.step()  # the first alone tells of these rounds
    assert h.run.progress.ledger.committed == block.tells
    h.kill(name)
    h.run_until(lambda: h.run.progress.ledger.committed == block.tells - 1)
    assert is_each_sample_used_once(h.run_to_end())


def test_the_last_one_alive_finishes_alone(harness):
    h = harness().run_until_training()
    h.kill("a")
    h.run_until_sent(messages.Block)
    h.kill("c")
    h.run_to_end()
    assert is_each_sample_used_once(h)
    assert h.memberships == [("a", "b", "c"), ("b", "c"), ("b",)]


def test_losing_all_members_ends_the_run_with_a_message(harness):
    h = harness().run_until_training()
    h.kill("a", "b", "c")
    assert h.run.is_done
    assert h.run.failure == ("All agents that had the trained model have failed or left.")


def test_losing_all_agents_while_measuring_ends_the_run_with_a_message(harness):
    h = harness(2).connect()
    h.run_until_sent(messages.ProbeSteps)
    h.kill("a", "b")
    assert h.run.failure.startswith("All agents have failed before their speed")


@pytest.mark.parametrize("steps", [1, 7, 20, 33, 10.5])
@pytest.mark.parametrize("strategy", ["all-reduce", "local-sgd(8)"])
def test_a_number_of_steps_is_exact(harness, steps, strategy):
    h = harness(until={"steps": float(steps)}, strategy=strategy).connect().run_to_end()
    assert h.run.progress.ledger.num_steps == -(-steps // 1)


def test_a_number_of_steps_is_exact_despite_losses(harness):
    h = harness(until={"steps": 33.0}).run_until_training()
    h.kill("b")
    h.run_until_sent(messages.Block)
    h.step()
    h.kill("a")
    h.run_to_end()
    assert (h.run.failure, h.run.progress.ledger.num_steps) == ("", 33)


@pytest.mark.parametrize("strategy", ["all-reduce", "local-sgd(8)"])
def test_a_number_of_epochs_is_exact(harness, strategy):
    h = harness(until={"epochs": 2.0}, strategy=strategy).connect().run_to_end()
    assert h.run.progress.ledger.num_epochs == 2
    assert is_each_sample_used_once(h, num_epochs=2)
    assert [event["data_epoch"] for event in h.events_of("epoch")] == [0, 1]


def test_a_fraction_of_an_epoch_ends_the_run(harness):
    h = harness(until={"epochs": 1.5}, batch=4).connect().run_to_end()
    assert h.run.failure == ""
    assert h.run.progress.ledger.num_epochs_learned >= 1.5


def test_minutes_end_a_run(harness):
    h = harness(until={"minutes": 0.1}).connect().run_to_end()
    assert h.messages_of(messages.Stop)[0].reason.startswith("minutes ")
    assert 6.0 <= h.run.elapsed_s < 9.0


def test_a_metric_ends_a_run(harness):
    h = harness(until={"accuracy": 0.9, "epochs": 100.0}).run_until_training()
    h.run_until(lambda: len(h.events_of("scores")) == 2)
    h.accuracy = 0.93
    h.run_to_end()
    assert h.messages_of(messages.Stop)[0].reason == "accuracy 0.93 reached 0.9"
    assert h.run.progress.ledger.num_epochs < 10


def test_the_final_state_is_evaluated_and_saved(harness):
    h = harness().connect().run_to_end()
    assert h.events_of("scores")[-1]["round"] == h.run.progress.ledger.committed
    assert h.checkpoints[-1].meta["round"] == h.run.progress.ledger.committed


def test_blocks_are_issued_ahead_so_that_no_member_waits(harness):
    h = harness(until={"epochs": 20.0}).run_until_training()
    h.run_until(lambda: len(h.messages_of(messages.Block, to="c")) >= 8)
    blocks = h.messages_of(messages.Block, to="a")
    assert all(b.first_round == a.first_round + len(a.rounds) for a, b in pairwise(blocks))
    assert h.run.progress.ledger.committed < blocks[-1].first_round


def test_a_stop_before_any_agent_connects_ends_without_failure(harness):
    h = harness()
    h.stop("interrupted")
    assert h.run.is_done
    assert h.run.failure == ""


@pytest.mark.parametrize("phase", [None, *PHASES[:-2]], ids=str)
def test_a_stop_saves_the_state_and_ends_all_agents(harness, phase):
    h = harness(until={"epochs": 50.0})
    if phase is None:
        h.connect("a")
    else:
        h.connect().run_until_sent(phase)
    h.stop("interrupted")
    h.run_to_end()
    assert h.run.failure == ""
    assert {m.reason for m in h.messages_of(messages.Stop)} == {"interrupted"}
    assert not h.run.membership.members
    planned = h.run.planning.plan is not None
    assert len(h.checkpoints) == planned
    if planned:
        assert h.checkpoints[-1].meta["round"] == h.run.progress.ledger.committed
        assert h.run.progress.ledger.num_epochs_learned < 50


def test_a_loss_while_a_run_stops_loses_no_state(harness):
    h = harness(until={"epochs": 50.0}).run_until_training()
    h.stop()
    h.run_until_sent(messages.SendState)
    h.kill("b")
    h.run_to_end()
    assert h.run.failure == ""
    assert h.checkpoints[-1].meta["members"] == ["a", "c"]


def test_an_agent_without_a_goodbye_is_not_awaited_for_long(harness):
    h = harness().connect()
    h.run_until_sent(messages.Stop)
    h.silent.add("b")
    left_s = h.now_s
    h.run_to_end()
    assert h.run.membership.members.keys() == {"b"}
    assert h.now_s - left_s < 5.0


@pytest.mark.parametrize("arm", ["solo", "equal"])
def test_a_loss_during_a_comparison_costs_no_sample(harness, arm):
    h = harness(baselines=["solo", "equal"], until={"epochs": 20.0}).connect()
    h.run_until(lambda: h.run.measurements.throughput.arm == arm)
    h.kill("b")
    h.run_to_end()
    assert h.run.failure == ""
    assert is_each_sample_used_once(h, num_epochs=20)


def test_a_script_decides_the_number_of_epochs(harness):
    h = harness(**SCRIPT_JOB)
    h.num_script_epochs = 2
    h.connect().run_to_end()
    assert (h.run.failure, h.run.stop_reason, h.run.job.batch) == ("", "", 32)
    assert is_each_sample_used_once(h, num_epochs=2)
    assert [order.data_epoch for order in h.messages_of(messages.OfferEpoch, to="a")] == [0, 1, 2]
    assert "script of" in h.messages_of(messages.Stop)[0].reason
    assert not h.messages_of(messages.Evaluate)
    assert len(h.checkpoints) == 1


@pytest.mark.parametrize("num", [1, 4, 5, 7])
@pytest.mark.parametrize("phase", [messages.OfferEpoch, messages.Block])
def test_a_loss_between_or_within_script_epochs_costs_no_sample(harness, phase, num):
    h = harness(**SCRIPT_JOB)
    h.num_script_epochs = 3
    h.connect()
    h.run_until(lambda: len(h.messages_of(phase)) >= num)
    h.kill("b")
    h.run_to_end()
    assert h.run.failure == ""
    assert is_each_sample_used_once(h)


def test_a_newcomer_between_two_script_epochs_joins_the_next(harness):
    h = harness(**SCRIPT_JOB)
    h.num_script_epochs = 2
    h.connect().run_until(lambda: len(h.messages_of(messages.OfferEpoch)) >= 4)
    h.kill("b")
    h.connect("b").run_to_end()
    assert is_each_sample_used_once(h, num_epochs=2)
    assert "b" in h.memberships[-1]


def test_a_script_that_ends_within_an_epoch_voids_issued_rounds(harness):
    h = harness(**SCRIPT_JOB)
    h.num_script_epochs = 9
    h.connect().run_until(lambda: h.run.progress.ledger.committed)
    h.send("b", messages.UserLoopEnded())
    h.run_to_end()
    assert (h.run.failure, h.run.stop_reason) == ("", "")
    assert 0 < h.run.progress.ledger.num_epochs_learned < 1
    assert h.run.progress.ledger.is_idle
    assert h.checkpoints[-1].meta["round"] == h.run.progress.ledger.committed


@pytest.mark.parametrize("dies", ["", "a"])
def test_a_script_that_still_evaluates_decides_about_the_end(harness, dies):
    h = harness(**SCRIPT_JOB)
    h.num_script_epochs = 1
    h.connect().run_until(lambda: len(h.messages_of(messages.OfferEpoch, to="c")) == 1)
    h.run_until(lambda: h.run.progress.ledger.committed > 3)
    h.evaluating.add("c")
    h.run_until(lambda: h.run.progress.script_end_reason)
    if dies:
        h.kill(dies)
    since_s = h.now_s
    h.run_until(lambda: h.now_s > since_s + 5.0)
    assert not h.messages_of(messages.SendState)
    h.send("c", messages.ScriptOutput(text="well done"))
    h.send("c", messages.UserLoopEnded())
    h.run_to_end()
    assert h.run.is_model_lost == bool(dies)  # A lost main process may not have saved.
    assert dies or h.run.failure == ""
    assert "well done" in [event["text"] for event in h.events if event["kind"] == "said"]
    assert is_each_sample_used_once(h, num_epochs=1)


def test_an_evaluating_script_is_awaited_after_another_has_ended(harness):
    h = harness(**SCRIPT_JOB)
    h.num_script_epochs = 9
    h.connect().run_until_sent(messages.Block, num=3)
    h.computing_since_s["a"] = h.now_s
    h.send("b", messages.UserLoopEnded())
    h.wait(max(5 * STUCK_S, REMINDER_INTERVAL_S) + 1.0)
    assert not h.events_of("agent", state="suspected")
    assert "Waiting for a script" in h.events_of("warning")[-1]["text"]
    h.computing_since_s.clear()
    h.send("a", messages.UserLoopEnded())
    h.run_to_end()
    assert h.run.failure == ""
    assert not h.run.membership.members
    assert h.checkpoints[-1].meta["members"] == ["a", "b", "c"]


@pytest.mark.parametrize("is_suspected", [False, True])
def test_a_script_has_all_the_time_it_takes_to_evaluate_at_its_end(harness, is_suspected):
    h = harness(**SCRIPT_JOB)
    h.num_script_epochs = 2
    h.connect().run_until_sent(messages.Block)
    if is_suspected:
        h.computing_since_s["a"] = h.now_s
        h.run_until(lambda: "a" in h.run.membership.suspects)
    h.run_until_sent(messages.Stop, to="a")
    h.computing_since_s["a"] = since_s = h.now_s
    h.run_until(lambda: h.now_s > since_s + 3 * REMINDER_INTERVAL_S + 1.0)
    assert (
        len([event for event in h.events_of("warning") if "Waiting for a script" in event["text"]])
        == 3
    )
    h.computing_since_s.clear()
    h.run_to_end()
    assert (h.run.failure, h.run.membership.members, h.run.membership.suspects) == ("", {}, {})


def test_an_agent_that_returns_after_the_end_is_stopped(harness):
    h = harness(**SCRIPT_JOB)
    h.num_script_epochs = 2
    h.connect().run_until_sent(messages.Block)
    h.silent.add("b")
    h.run_until(lambda: "b" in h.run.membership.suspects)
    h.run_until_sent(messages.Stop, to="a")
    h.computing_since_s["a"] = h.now_s  # it evaluates
    h.wait(1.0)
    before = len(h.messages_of(messages.Stop, to="b"))
    h.send("b", messages.Heartbeat())
    assert len(h.messages_of(messages.Stop, to="b")) == before + 1


def test_an_agent_that_is_not_ready_at_the_end_is_not_awaited(harness):
    h = harness(**SCRIPT_JOB)
    h.num_script_epochs = 1
    h.connect().run_until_sent(messages.Block)
    h.alive.add("d")
    h.send("d", h.hello("d"))  # and loads its data
    h.run_to_end()
    assert h.run.failure == ""


def test_a_script_that_is_silent_at_its_end_is_not_awaited(harness):
    h = harness(**SCRIPT_JOB)
    h.num_script_epochs = 1
    h.connect().run_until_sent(messages.Stop)
    h.silent.add("b")
    h.run_to_end()
    assert h.run.outbox.evicted == ["b"]


def test_the_members_of_a_script_epoch_end_it(harness, monkeypatch):
    left = []

    def reconsidering(run):
        left.append(run.progress.ledger.next_epoch < max_epochs(run))
        return False

    monkeypatch.setattr(lifecycle, "replan_if_better", reconsidering)
    h = harness(**SCRIPT_JOB)
    h.num_script_epochs = 2
    h.connect().run_to_end()
    assert is_each_sample_used_once(h, num_epochs=2)
    assert left
    assert all(left)


def test_scripts_with_other_loaders_are_refused(harness):
    h = harness(2, **SCRIPT_JOB)
    h.connect("a")
    h.send_hello("b")
    h.send("b", h.task_ready().model_copy(update={"batch": 64}))
    assert "The model or data on b differs" in h.run.failure
    h = harness(2, **SCRIPT_JOB)
    h.send_hello("a")
    h.send("a", h.task_ready().model_copy(update={"batch": 1}))
    assert "batch size of 1 is too small for 2 agents" in h.run.failure


def test_a_run_that_stops_before_it_trains_reports_no_step(harness):
    h = harness(2).connect("a")
    h.stop()
    assert not h.run_to_end().events_of("progress")
