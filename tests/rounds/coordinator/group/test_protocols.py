"""A run's round protocol follows its plan, and each protocol answers every question."""

from __future__ import annotations

from dataclasses import replace

import pytest

from coterie.cluster.transport.control import messages
from coterie.rounds.coordinator.protocols.asynchronous import AsynchronousRounds
from coterie.rounds.coordinator.protocols.fixed import FixedRounds
from coterie.rounds.coordinator.protocols.timed import TimedRounds
from coterie.rounds.coordinator.state.rounds import Rounds


@pytest.mark.parametrize(
    ("strategy", "protocol"),
    [
        ("local-sgd(4)", FixedRounds),
        ("parameter-server(2)", FixedRounds),
        ("chain(Timed(4), Reduce(), Outer(1.0))", TimedRounds),
        ("asynchronous(4)", AsynchronousRounds),
        ("decoupled-diloco(8)", AsynchronousRounds),
    ],
)
def test_a_new_plan_replaces_the_protocol(harness, strategy, protocol):
    h = harness(strategy="all-reduce").connect()
    h.run_until_sent(messages.Block, to="a")
    assert type(h.run.rounds) is FixedRounds
    h.run.planning.plan = replace(h.run.planning.plan, strategy=strategy)
    assert type(h.run.rounds) is protocol


@pytest.mark.parametrize("protocol", [FixedRounds, TimedRounds, AsynchronousRounds])
def test_a_protocol_sets_every_attribute(protocol):
    assert [name for name in Rounds.__annotations__ if not hasattr(protocol, name)] == []
