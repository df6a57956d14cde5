"""An interrupted script trains only the rounds that one of its agents has begun."""

import pytest

from coterie.cluster.transport.control import messages
from coterie.rounds.coordinator.group.evaluate_and_save import request_checkpoint
from tests.support.coordinator_harness import SCRIPT_JOB


@pytest.fixture
def h(harness):
    h = harness(2, **SCRIPT_JOB)
    h.num_script_epochs = 5
    h.connect().run_until(lambda: len(h.run.progress.ledger.issued) >= 4)
    return h


def reply(h, **begun_rounds):
    for name, number in begun_rounds.items():
        (order,) = h.messages_of(messages.HoldRounds, to=name)
        h.send(name, messages.RoundsHeld(group_version=order.group_version, last_round=number))
    return {each.last_round for each in h.messages_of(messages.EndBlocks)}


def test_blocks_end_with_the_latest_round_that_an_agent_has_begun(h):
    ledger = h.run.progress.ledger
    first, num_free = ledger.committed + 1, ledger.num_free(0)
    later = sum(each.num_samples for number, each in ledger.issued.items() if number > first + 1)
    h.stop()
    h.stop()
    assert reply(h, a=first + 1) == set()
    assert reply(h, b=first) == {first + 1}
    assert [*ledger.issued] == [first, first + 1]
    assert (ledger.next_round, ledger.num_free(0)) == (first + 2, num_free + later)


def test_a_state_that_needs_a_restart_is_not_saved(h):
    h.stop()
    h.send("a", messages.RestartNeeded(reason="A step would count twice."))
    assert "without a new checkpoint" in h.run.failure
    assert not h.messages_of(messages.SendState)


def test_a_requested_checkpoint_keeps_its_rounds(h):
    last = h.run.progress.ledger.next_round - 1
    request_checkpoint(h.run)
    h.stop()
    assert reply(h, a=0, b=0) == {last}
