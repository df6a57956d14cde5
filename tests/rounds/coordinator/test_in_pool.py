"""A run in a pool waits for agents as long as it takes, and does not count that as training."""

import pytest

from coterie.cluster.transport.control import messages
from coterie.rounds.coordinator.user_scripts import restore_division
from coterie.runs.log import events
from coterie.runs.recorder import RunRecorder
from coterie.runs.trained_time import earlier_training_s
from tests.support.coordinator_harness import SCRIPT_JOB, CoordinatorHarness, make_job

IN_POOL = {"agents": {"local": 0, "remote": 1, "in_pool": True}}
WEEK_S = 7 * 24 * 3600.0


def test_it_waits_for_a_week_and_stops_at_once():
    h = CoordinatorHarness(1, **IN_POOL)
    h.wait(WEEK_S, step_s=WEEK_S / 4)
    assert not h.run.is_done
    h.stop()
    assert (h.run.is_done, h.run.failure) == (True, "")


@pytest.mark.parametrize("job", [{}, SCRIPT_JOB], ids=["task", "script"])
@pytest.mark.parametrize("num_messages", range(12))
def test_its_only_agent_may_leave_at_any_time(job, num_messages):
    h = CoordinatorHarness(1, **IN_POOL, **job)
    h.num_script_epochs = 3
    h.connect()
    for _ in range(num_messages):
        h.step()
    h.send("a", messages.LeaveRequest())
    h.run_to_end()
    assert h.run.is_parked, h.run.failure
    assert not h.events_of("error")


def test_it_begins_without_a_further_agent_that_is_still_building_the_task():
    h = CoordinatorHarness(1, **IN_POOL, until={"minutes": 10})
    h.default_sample_s = 0.005
    h.send_hello("b")
    h.connect("a").run_until(lambda: h.run.progress.ledger.num_steps > 2 or h.now_s > 10)
    assert h.run.progress.ledger.num_steps > 2
    h.send("b", h.task_ready())
    h.run_until(lambda: len(h.run.planning.plan.shares) == 2)


def test_an_agent_that_was_idle_is_measured_again_when_it_returns():
    h = CoordinatorHarness(1, **IN_POOL, until={"minutes": 10})
    h.default_sample_s = 0.005
    h.sample_s["b"] = 10.0
    h.connect("a", "b").run_until(lambda: "b" in h.run.planning.left_out)
    h.kill("b")
    del h.sample_s["b"]
    num_probes = len(h.messages_of(messages.ProbeSteps, to="b"))
    h.connect("b")
    assert len(h.messages_of(messages.ProbeSteps, to="b")) == num_probes + 1
    h.run_until(lambda: "b" in h.run.planning.plan.shares)


def test_a_silent_agent_uses_up_no_minutes():
    h = CoordinatorHarness(1, **IN_POOL, until={"minutes": 1.0})
    h.run.own_agents = ()
    h.run.trained.offset_s = 30.0
    h.connect().run_until(lambda: h.run.progress.ledger.num_steps > 3)
    h.silent.add("a")
    h.wait(100.0, step_s=1.0)
    assert not h.run.is_done
    assert 30 < h.events_of("progress")[-1]["trained_s"] < 45


@pytest.mark.parametrize(("keys", "after_stop_s"), [(IN_POOL, 40.0), ({}, None)])
def test_a_resume_restarts_the_minutes_only_outside_a_pool(tmp_path, keys, after_stop_s):
    job = make_job(until={"minutes": 1.0}, **keys)
    with RunRecorder(tmp_path) as run:
        run.log(events.Progress(steps=1, loss=None, per_s=None, elapsed_s=9.0, trained_s=40.0))
        assert earlier_training_s(job, tmp_path) == 40.0
        run.finish("interrupted")
    assert earlier_training_s(job, tmp_path) == after_stop_s


@pytest.mark.parametrize("is_training", [True, False])
def test_a_stopped_script_is_dismissed_instead_of_leaving_its_loop(is_training):
    h = CoordinatorHarness(1, **IN_POOL, **SCRIPT_JOB)
    h.num_script_epochs = 100
    h.connect()
    if is_training:
        h.run_until(lambda: h.run.progress.ledger.num_steps > 3)
    h.stop()
    h.run_to_end()
    assert h.messages_of(messages.Dismissal)
    assert not h.messages_of(messages.Stop)
    assert not h.run.has_script_finished


def test_a_script_that_trains_by_itself_has_no_timeout():
    h = CoordinatorHarness(1, **IN_POOL, **SCRIPT_JOB)
    h.silent.add("a")
    h.send_hello("a")
    h.wait(600.0, step_s=1.0)
    h.send("a", messages.ScriptEndedEarly(is_exit=True))
    assert (h.run.is_done, h.run.failure) == (True, "")


def test_the_log_has_the_traceback_of_a_script_that_fails_in_its_set_up():
    h = CoordinatorHarness(1, **IN_POOL, **SCRIPT_JOB)
    h.run.own_agents = ()
    h.send_hello("a")
    traceback = "Traceback (most recent call last):\nKeyError: 'lr'"
    h.send("a", messages.JobRefused(reason="It failed.", traceback=traceback))
    assert h.events_of("said", text="KeyError: 'lr'")


def test_a_repeated_set_up_learns_its_role_and_the_first_folders():
    key = messages.SharedValue.SET_UP
    first, second = (CoordinatorHarness(1, **IN_POOL, **SCRIPT_JOB) for _ in range(2))
    first.send_hello("a")
    first.send("a", messages.SharedValue(key=f"{key} end", value='[{"main:3": ["exp1"]}, []]'))
    restore_division(second.run, first.events_of("agreed"))
    second.send_hello("a")
    second.send("a", messages.SharedValue(key=key, value="[]"))
    assert '["a", {"main:3": ["exp1"]}, []]' in str(second.messages_of(messages.SharedValue))
