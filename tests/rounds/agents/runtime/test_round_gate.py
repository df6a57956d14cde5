"""The coordinator can end an agent's blocks at a round that no agent has passed."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from coterie.cluster.transport.control import messages
from coterie.rounds.agents.runtime.round_gate import RoundGate
from tests.rounds.agents.conftest import block


def held_gate(issued):
    sent = []
    gate = RoundGate(sent.append)
    assert not gate.intercept(issued)
    assert gate.may_begin(issued, 1)
    assert gate.intercept(messages.HoldRounds(group_version=1))
    assert sent == [messages.RoundsHeld(group_version=1, last_round=1)]
    return gate


def test_only_the_earlier_blocks_are_ended():
    issued, later = block(1, 1, 64), block(1, 3, 64)
    gate = held_gate(issued)
    assert gate.intercept(messages.EndBlocks(last_round=2))
    gate.intercept(later)
    assert [gate.may_begin(issued, number) for number in (2, 3)] == [True, False]
    assert gate.may_begin(later, 3)


@pytest.mark.parametrize(
    ("message", "may_begin"),
    [
        (messages.EndBlocks(last_round=1), False),
        (messages.Membership(version=2, members=("a",), at_once=True), True),
        (messages.Stop(reason="", at_once=True), True),
        (messages.WhoAreYou(), True),
    ],
)
def test_a_held_round_waits_for_the_decision_or_a_failure(message, may_begin):
    gate = held_gate(issued := block(1, 1, 64))
    with ThreadPoolExecutor() as pool:
        result = pool.submit(gate.may_begin, issued, 2)
        with pytest.raises(TimeoutError):
            result.result(0.02)
        gate.intercept(message)
        assert result.result() is may_begin
