"""A stalled run says whom it waits for, and one request to stop always ends it."""

from __future__ import annotations

import pytest

from coterie.cluster.transport.control import messages
from coterie.rounds.coordinator.stalls import BUSY_STOP_TIMEOUT_S, STOP_TIMEOUT_S
from tests.support.coordinator_harness import SCRIPT_JOB, CoordinatorHarness

ENDLESS = {"epochs": 1e4}
PLACE = "train.py:12 in __getitem__"


def stuck(activity: str = "", num_agents: int = 1) -> CoordinatorHarness:
    h = CoordinatorHarness(num_agents, until=ENDLESS).run_until_training()
    h.computing_since_s |= dict.fromkeys(h.alive, h.now_s)
    h.heartbeat_fields["a"] = {"place": PLACE, "activity": activity}
    return h


def stalls(h: CoordinatorHarness) -> list[str]:
    return [event["text"] for event in h.events_of("waiting") if "No step" in event["text"]]


def test_a_stall_is_reported_ever_more_rarely_and_ends_nothing() -> None:
    h = stuck(num_agents=2)
    h.wait(1000.0)
    assert len(stalls(h)) == 6
    assert stalls(h)[0].endswith(f"Waiting for a at {PLACE}.")
    h.computing_since_s.clear()
    h.run_until(lambda: any("continues" in each["text"] for each in h.events_of("waiting")))
    assert not h.run.is_done


@pytest.mark.parametrize(
    ("activity", "timeout_s"), [("", STOP_TIMEOUT_S), ("computing", BUSY_STOP_TIMEOUT_S)]
)
def test_a_stopped_run_ends_without_its_stuck_agent(activity: str, timeout_s: float) -> None:
    h = stuck(activity)
    h.wait(500.0)
    h.stop()
    h.wait(timeout_s - 1)
    assert not h.run.is_done
    h.wait(2.0)
    assert (h.run.is_done, h.run.failure) == (True, "")
    assert PLACE in h.events_of("warning")[-1]["text"]


def test_a_save_that_gets_further_is_not_cut_short() -> None:
    h = stuck("writing")
    h.stop()
    h.wait(3 * BUSY_STOP_TIMEOUT_S)
    assert not h.run.is_done


def test_a_stuck_agent_that_got_sigterm_is_dismissed() -> None:
    h = stuck()
    h.send("a", messages.LeaveRequest())
    h.wait(STOP_TIMEOUT_S + 1)
    assert h.messages_of(messages.Dismissal, to="a")


def test_steps_that_are_far_slower_than_planned_are_no_stall() -> None:
    h = CoordinatorHarness(1, until=ENDLESS).run_until_training()
    waits = h.coordinator._waits
    for _ in range(20):
        h.computing_since_s["a"] = h.now_s
        h.wait(4.0)
        waits.record_progress(h.now_s)
    assert not [each for each in h.events_of("waiting") if "rounds" in each["text"]]


@pytest.mark.parametrize("has_handler", [True, False])
def test_a_scripts_handler_is_called_after_the_last_checkpoint(has_handler: bool) -> None:
    h = CoordinatorHarness(2, **SCRIPT_JOB)
    h.num_script_epochs = 500
    h.connect().run_until(lambda: h.run.progress.ledger.num_steps > 30)
    h.heartbeat_fields["a"] = {"handles_sigterm": has_handler}
    h.wait(0.25)
    h.stop()
    h.run_until(lambda: h.run.has_sent_sigterm or h.run.is_done)
    num_checkpoints = len(h.checkpoints)
    assert h.checkpoints[-1].step == h.run.progress.ledger.num_steps
    assert not h.run_to_end().run.failure
    assert len(h.messages_of(messages.DeliverSigterm)) == has_handler
    assert len(h.checkpoints) == num_checkpoints
