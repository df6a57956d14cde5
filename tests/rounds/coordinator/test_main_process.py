"""The main process of a script stays on the user's machine, and its output is shown once."""

import json
import math

import pytest

from coterie.cluster.transport.control import messages
from coterie.cluster.transport.control.sample_key import SampleKey
from coterie.cluster.transport.control.step_losses import StepLosses, StepPart
from coterie.rounds.coordinator.main_process import summary_notes
from tests.support.coordinator_harness import SCRIPT_JOB


@pytest.fixture
def start(harness):
    def create(own_agents="ab", **settings):
        h = harness(2, **{**SCRIPT_JOB, **settings})
        h.num_script_epochs, h.run.own_agents = 5, list(own_agents)
        return h

    return create


def train(h):
    h.connect().run_until(lambda: h.run.progress.ledger.committed)
    return h


def say(h, name, text, round_number):
    h.send(name, messages.ScriptOutput(text=text, stream="stdout", round=round_number))


def shown(h):
    return [event["text"] for event in h.events_of("said")]


@pytest.mark.parametrize("own_agents", ["a", "b", "ab"])
@pytest.mark.parametrize("is_slow_from_start", [True, False])
def test_no_plan_leaves_out_the_main_process(start, own_agents, is_slow_from_start):
    h, main = start(own_agents, strategy="auto"), own_agents[0]
    h.connect() if is_slow_from_start else train(h)
    h.sample_s[main] = 0.1
    h.run_to_end()
    assert {members[0] for members in h.memberships} == {main}
    assert all(times == {1} for times in h.times_trained().values())
    assert summary_notes(h.run) == []


def test_a_takeover_is_reported(start):
    h = train(start("a"))
    h.kill("a")
    h.run_to_end()
    assert "from a to b" in h.events_of("main_process", member="b")[0]["text"]


def test_the_role_returns_to_the_users_machine(start):
    h = train(start("a"))
    h.kill("a")
    h.run_until(lambda: h.events_of("main_process"))
    h.connect("a").run_to_end()
    assert [event["member"] for event in h.events_of("main_process")] == ["b", "a"]


def test_a_successor_adds_only_the_lines_that_were_missing(start):
    h = train(start())
    say(h, "b", "loss 0.52", 1)
    say(h, "b", "loss 0.4\naccuracy 0.9", 2)
    say(h, "a", "loss 0.5", 1)
    say(h, "a", "only in the main process\nloss 0.41", 2)
    h.kill("a")
    h.run_until(lambda: h.events_of("main_process"))
    h.connect("a")
    say(h, "a", "loading data", -1)
    say(h, "b", "same\nsame", 3)
    assert shown(h)[2:] == ["loss 0.41", "accuracy 0.9", "same", "same"]


def test_a_main_process_that_is_lost_after_training_runs_again(start):
    h = start()
    h.connect().run_until_sent(messages.Stop)
    say(h, "b", "test accuracy 0.9", 100)
    h.kill("a")
    h.run_to_end()
    assert shown(h) == ["test accuracy 0.9"]
    assert h.run.is_model_lost
    assert "lost after the last step" in h.run.failure


def test_a_takeover_after_the_last_step_restarts_the_scripts(start):
    h = start()
    h.num_script_epochs = 1
    train(h).evaluating.add("a")
    h.run_until(lambda: h.run.progress.script_end_reason)
    h.kill("a")
    assert h.run_to_end().run.is_model_lost


def test_the_first_script_that_fails_completes_the_output(start):
    h = start()
    h.send_hello("a")
    h.send_hello("b")
    say(h, "a", "loading", -1)
    say(h, "b", "loading\nno rows", -1)
    h.send("b", messages.JobRefused(reason="the script raised ValueError"))
    say(h, "a", "no rows", -1)
    assert shown(h) == ["loading", "no rows"]


@pytest.mark.parametrize(
    ("own_agents", "sender", "restarts"), [("ab", "b", True), ("a", "b", False)]
)
def test_scripts_restart_if_a_step_counts_twice(start, own_agents, sender, restarts):
    h = train(start(own_agents))
    h.send(sender, messages.RestartNeeded(reason="A step would count twice in `step`."))
    assert (h.run.is_model_lost, "`step`" in h.run.failure) == (restarts, restarts)


@pytest.mark.parametrize("on_b", [("total",), ("min_loss", "total")])
def test_scripts_restart_if_only_the_lost_main_process_had_a_value(start, on_b):
    h = train(start())
    h.send("a", messages.ChangedVariables(names=("min_loss", "total")))
    h.send("b", messages.ChangedVariables(names=on_b))
    h.kill("a")
    h.run_until(lambda: h.run.is_model_lost or h.run.progress.main_agent == "b")
    assert ("has not updated `min_loss`." in h.run.failure) == (len(on_b) == 1)


def part(step, start, stop, loss, version=1):
    means = {} if math.isnan(loss) else {"loss": loss}
    place = {"step": step, "start": start, "stop": stop, "group_version": version}
    return StepPart(**place, weight=stop - start, means=means, sums={"tokens": 8 * (stop - start)})


def test_a_mean_loss_includes_a_lost_agent_but_not_its_repeated_step(start):
    h = train(start())
    h.send("a", messages.StepLoss(parts=(part(0, 0, 0.25, 1), part(1, 0, 1, 2, version=2))))
    h.send("b", messages.StepLoss(parts=(part(0, 0.25, 1, 5), part(1, 0.25, 1, 9))))
    h.kill("b")
    h.send("a", messages.SharedValue(key=messages.StepLoss.TOTALS_KEY, value="[[0, 2], [0, 3]]"))
    totals = {"means": {"loss": 6.0}, "counts": {"loss": 2}, "sums": {"tokens": 16}}
    assert json.loads(h.messages_of(messages.SharedValue, to="a")[-1].value) == [totals, None]


def test_a_mean_loss_includes_the_steps_of_a_checkpoint():
    saved, resumed = StepLosses(), StepLosses()
    for each in (part(0, 0, 1, 1), part(1, 0, 1, math.nan), part(2, 0, 1, 9), part(3, 0, 0.5, 2)):
        saved.add(each)
    resumed.load_checkpoint(json.loads(json.dumps(saved.to_checkpoint())))
    assert resumed.totals(range(4)) is None
    resumed.add(part(2, 0.5, 1, 1))  # Under timed rounds, it may repeat a part of a step.
    resumed.add(part(3, 0.5, 1, 4))
    totals = {"means": {"loss": 1 + 5 + 3}, "counts": {"loss": 3}, "sums": {"tokens": 32}}
    assert resumed.totals(range(4)) == totals


def test_the_summary_repeats_a_warning_about_a_scripts_files(start):
    h = train(start())
    for name in "ab":
        h.send(name, messages.DataWarning(text="Check out/.", is_for_summary=True))
        h.send(name, messages.DataWarning(text="Another warning."))
    assert summary_notes(h.run_to_end().run) == ["Check out/."]


@pytest.mark.parametrize("own_agents", ["ab", ""])
def test_the_scripts_restart_to_repeat_the_work_of_a_lost_main_process(start, own_agents):
    h = train(start(own_agents))
    h.send("b", messages.RestartNeeded(reason="The main process on c was lost after step 8."))
    assert h.run.is_model_lost
    assert "on c was lost after step 8" in h.run.failure


@pytest.mark.parametrize("share_data", [False, True])
def test_a_joined_agent_can_read_the_samples_in_a_state_only_with_share_data(start, share_data):
    run = start("a", share_data=share_data).run
    run.sample_key = key = SampleKey.generate()
    assert run.make_welcome("a").sample_key == (key.public, key.private)
    assert run.make_welcome("b").sample_key == (key.public, key.private * share_data)
