"""An agent that trains alone still exchanges every step with a parameter server."""

from __future__ import annotations

import pytest

from coterie.cluster.transport.control import messages


@pytest.mark.parametrize("near", "abc")
def test_the_agent_next_to_the_server_is_preferred(harness, near):
    h = harness(3, strategy="parameter-server()", until={"epochs": 1e4})
    h.bytes_per_s |= {frozenset((name, messages.SERVER)): 10.0 for name in "abc" if name != near}
    h.send(messages.SERVER, h.server_hello(7))
    h.connect().run_until_sent(messages.Block)
    assert [*h.run.planning.plan.shares] == [near]
