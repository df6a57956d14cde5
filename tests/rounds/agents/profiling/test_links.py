"""An agent measures links in a thread, and reports a failure instead of waiting for good."""

from __future__ import annotations

from contextlib import closing
from queue import SimpleQueue

from coterie.cluster.transport.control.messages import (
    SERVER,
    LinkMeasurements,
    ProbeLink,
    StateChunk,
)
from coterie.errors import PeerUnreachable
from coterie.rounds.agents.profiling.links import LinkProber


def unreachable(peer, contact):
    raise PeerUnreachable(peer)


def test_an_unreachable_peer_is_reported_without_a_link():
    sent = SimpleQueue()
    with closing(LinkProber(sent.put, dict, unreachable)) as prober:
        assert prober.intercept(ProbeLink(peer="b", contact="b:1"))
        assert sent.get() == LinkMeasurements(peer="b", links=())


def test_the_link_to_the_coordinator_is_measured_again_after_an_echo_was_lost():
    sent = SimpleQueue()
    with closing(LinkProber(sent.put, dict, unreachable)) as prober:
        prober.intercept(ProbeLink(peer=SERVER))
        assert isinstance(sent.get(), StateChunk)
        prober.abort()
        assert sent.get().links == ()
        prober.intercept(ProbeLink(peer=SERVER))
        while isinstance(message := sent.get(), StateChunk):
            assert prober.intercept(message)
    ((peer, _, bytes_per_s),) = message.links
    assert (peer, bytes_per_s > 0) == (SERVER, True)
