"""A quorum that cannot be reached is reduced until enough members are back."""

from __future__ import annotations

from coterie.cluster.transport.control import messages
from coterie.sync.parser import parse


def test_the_quorum_falls_with_a_loss_and_rises_again(harness):
    h = harness(3, strategy="parameter-server(3)", until={"epochs": 1e4})
    h.send(messages.SERVER, h.server_hello(7))
    h.run_until_training()
    h.kill("b")
    h.run_until(lambda: len(h.events_of("decision")) == 2)
    assert h.run.planning.strategy == parse("parameter-server(2)")
    h.connect("b")
    h.run_until(lambda: len(h.events_of("decision")) == 3)
    assert h.run.planning.strategy == parse("parameter-server(3)")
    assert [event["text"] for event in h.events_of("quorum")] == [
        "the quorum is lowered from 3 to 2, because no more agents are connected",
        "rounds wait for the full quorum of 3 agents again",
    ]
