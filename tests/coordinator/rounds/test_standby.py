"""An idle agent goes on where the only one that trained is lost."""

from __future__ import annotations

from typing import Any

import pytest

from coterie.coordinator.rounds.standby import COPY_INTERVAL_S
from coterie.coordinator.state_cost import handover_fraction
from coterie.transport.control import messages


def run_alone(harness: Any, **settings: Any) -> Any:
    """A run in which `a` is so much faster than `b` that it trains alone."""
    h = harness(2, until={"epochs": 40.0}, **settings)
    h.sample_s = {"b": 10.0}
    h.connect().run_until(lambda: h.run.membership.group.members == ("a",))
    return h


def test_an_idle_agent_goes_on_from_the_copy(harness):
    h = run_alone(harness)
    h.run_until(lambda: h.run.results.standby_copy and h.run.results.standby_copy.meta["round"] > 9)
    copied_round = h.run.results.standby_copy.meta["round"]
    h.sample_s = {}
    h.kill("a")
    h.run_until(lambda: h.run.membership.group.members == ("b",))
    assert {chunk.ticket for chunk in h.messages_of(messages.StateChunk, to="b")} == {copied_round}
    (event,) = h.events_of("takeover")
    assert event["text"].startswith(f"b resumes from step {copied_round:,}, and ")
    h.run_to_end()
    assert (h.run.failure, h.run.is_model_lost) == ("", False)
    assert h.run.progress.ledger.num_epochs == 40


def test_copies_are_not_written_and_follow_at_an_interval(harness):
    h = run_alone(harness)
    h.run_until(lambda: h.now_s > 5 * COPY_INTERVAL_S)
    num_requests = len(h.messages_of(messages.SendState, to="a"))
    assert 2 <= num_requests <= 1 + h.now_s / COPY_INTERVAL_S
    assert not h.checkpoints


def test_a_checkpoint_serves_as_the_copy(harness):
    h = run_alone(harness)
    h.run_until(lambda: h.run.results.standby_copy)
    h.run_until(lambda: h.now_s > h.run.results.last_copied_s + 0.7 * COPY_INTERVAL_S)
    h.run.is_save_requested = True
    h.run_until(lambda: h.checkpoints)
    num_requests, saved_s = len(h.messages_of(messages.SendState)), h.run.results.last_saved_s
    h.run_until(lambda: h.now_s > saved_s + 0.7 * COPY_INTERVAL_S)
    assert len(h.messages_of(messages.SendState)) == num_requests


def test_a_member_that_is_alone_is_asked_for_no_digest(harness):
    h = run_alone(harness).run_to_end()
    assert not any(block.digest for block in h.messages_of(messages.Block))


def test_without_an_idle_agent_nothing_is_copied(harness):
    h = harness(1, until={"epochs": 20.0}).run_until_training()
    h.run_to_end()
    assert len(h.messages_of(messages.SendState)) == 1, "the final state"


def test_a_group_of_several_needs_no_copy(harness):
    h = run_alone(harness)
    h.run_until(lambda: h.run.results.standby_copy)
    h.connect("c")
    h.run_until(lambda: len(h.run.membership.group.members) > 1)
    assert h.run.results.standby_copy is None


def test_without_a_copy_the_model_is_lost(harness):
    h = run_alone(harness)
    h.run.results.standby_copy = None
    h.kill("a")
    h.run_until(lambda: h.run.is_done)
    assert h.run.is_model_lost


@pytest.mark.parametrize(("goal", "is_costly"), [({}, False), ({"accuracy": 0.99}, True)])
def test_handing_over_a_state_weighs_more_where_the_run_may_end_soon(harness, goal, is_costly):
    h = harness(2, until={"minutes": 600.0, **goal})
    h.sample_s, h.bytes_per_s[frozenset("ab")] = {"b": 10.0}, 80.0  # the state takes 2 s
    h.connect().run_until(lambda: h.run.elapsed_s > 4.0)
    assert (handover_fraction(h.run, "ab") > 0.3) is is_costly
