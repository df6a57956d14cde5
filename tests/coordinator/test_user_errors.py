"""Exceptions of the user's code: those of one machine cost an agent, those of the task the run."""

from __future__ import annotations

import pytest

from coterie.transport.control import messages
from coterie.transport.control.messages import OUT_OF_MEMORY, CodeRaised
from tests.support.coordinator_harness import SCRIPT_JOB

RAISED = CodeRaised(
    reason="ValueError: no label",
    traceback="Traceback (most recent call last):\nValueError: no label",
    place="ValueError in shop.py:7",
)


def test_an_exception_of_one_agent_costs_that_agent(harness):
    h = harness(3, until={"epochs": 2.0}).run_until_training()
    h.send("b", RAISED)
    stop = h.messages_of(messages.Stop, to="b")[-1]
    assert (stop.at_once, stop.reason) == (True, RAISED.reason)
    h.kill("b")
    h.run_to_end()
    assert h.run.failure == ""
    assert h.times_trained() == {0: {1}, 1: {1}}


def test_an_exception_that_another_agent_raises_too_ends_the_run(harness):
    h = harness(3, until={"epochs": 1e4}).run_until_training()
    began_s = h.now_s
    h.send("b", RAISED)
    h.kill("b")
    h.run_until_sent(messages.Block, to="c")
    h.send("c", RAISED)
    h.run_to_end()
    assert h.run.failure == "b and c: ValueError: no label. Fix the error, then resume the run."
    assert h.run.failure_traceback == RAISED.traceback
    assert len(h.checkpoints) == 1, "what was learned is saved"
    assert h.now_s < began_s + 5


def test_nobody_computes_after_the_run_s_last_exception(harness):
    h = harness(2, until={"epochs": 1e4}).run_until_training()
    h.run_until(lambda: h.run.progress.ledger.committed > 5)
    for name in "ab":
        h.send(name, RAISED)
    h.run_until(lambda: h.messages_of(messages.Membership)[-1].at_once)
    assert h.messages_of(messages.Membership)[-1].discards_work
    num_blocks = len(h.messages_of(messages.Block))
    h.run_to_end()
    assert len(h.messages_of(messages.Block)) == num_blocks
    assert {stop.at_once for stop in h.messages_of(messages.Stop)} == {True}


def test_different_exceptions_are_no_sign_of_a_faulty_task(harness):
    h = harness(3, until={"epochs": 2.0}).run_until_training()
    h.send("a", RAISED)
    h.kill("a")
    h.send("b", RAISED.model_copy(update={"place": "OSError in shop.py:9"}))
    h.kill("b")
    h.run_to_end()
    assert h.run.failure == ""


def test_the_last_agent_s_exception_ends_the_run(harness):
    h = harness(1, until={"epochs": 1e4}).run_until_training()
    h.send("a", RAISED)
    h.run_to_end()
    assert h.run.failure == "a: ValueError: no label. Fix the error, then resume the run."


def test_before_the_first_round_nothing_is_saved(harness):
    h = harness(2)
    for name in "ab":
        h.send_hello(name)
    h.send("a", RAISED)
    assert not h.run.is_done, "it may be the machine's"
    h.send("b", RAISED)
    assert h.run.is_done
    assert h.run.failure.startswith("a and b: ValueError")
    assert not h.checkpoints


def test_an_agent_that_cannot_start_twice_ends_the_run(harness):
    h = harness(2)
    h.connect("a")
    for _ in range(2):
        assert not h.run.is_done
        h.send_hello("b")
        h.send("b", RAISED)
        h.kill("b")
    assert h.run.failure.startswith("b: ValueError")
    assert h.run.failure_traceback == RAISED.traceback


@pytest.mark.parametrize(
    ("fraction", "advice"),
    [
        (0.5, "Lower batch from 32 to 16, which fits according to the measurements"),
        (0.001, "Lower batch from 32 to 1, which fits according to the measurements"),
        (0.0, "Lower batch from 32 to 16 or less"),
        (None, "Free some memory, or use a smaller model"),
    ],
)
def test_out_of_memory_names_a_batch_that_fits(harness, fraction, advice):
    h = harness(1).run_until_training()
    fields = {"place": OUT_OF_MEMORY, "fitting_fraction": fraction}
    h.send("a", RAISED.model_copy(update=fields))
    h.run_to_end()
    assert h.run.failure == f"Memory ran out on a. {advice}."


def test_a_script_s_exception_that_others_will_meet_ends_the_run_at_once(harness):
    h = harness(2, **SCRIPT_JOB)
    h.num_script_epochs = 9
    h.connect().run_until(lambda: h.run.progress.reported_rounds)
    h.send("a", RAISED.model_copy(update={"is_certain_elsewhere": True}))
    h.run_to_end()
    assert h.run.failure.startswith("a: ValueError: no label")


def test_exceptions_of_guests_cost_the_guests_only(harness):
    h = harness(4, until={"epochs": 2.0})
    h.run.own_agents = ("a", "b")
    h.run_until_training()
    for guest in "cd":
        h.send(guest, RAISED.model_copy(update={"is_certain_elsewhere": True}))
        assert h.messages_of(messages.Stop, to=guest)[-1].at_once
        h.kill(guest)
    h.run_to_end()
    assert h.run.failure == ""
