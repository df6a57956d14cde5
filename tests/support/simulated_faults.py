"""Schedules of faults for simulated runs, and checks of their outcomes."""

from __future__ import annotations

from typing import Any

import torch
from hypothesis import strategies as st

from coterie.cluster.transport.control.messages import SERVER
from coterie.engines.simulation.simulation import Simulation
from coterie.rounds.coordinator.state.agents import STUCK_S
from coterie.sync.parser import parse


def stays_equal(strategy: str) -> bool:
    exchange = parse(strategy).exchange
    return exchange.has_consensus and not exchange.asynchronous


def sound(run: Any, strategy: str, num_epochs: int) -> None:
    """Check that the run ended, each sample was learned once, and members agree."""
    assert run.run.is_done, "it hangs"
    assert run.run.failure == ""
    assert run.audit.is_exact
    assert sorted(run.audit.epochs) == list(range(num_epochs))
    numbers = [event["number"] for event in run.of("term")]
    assert numbers == sorted(set(numbers)), "two terms of one number: a split brain"
    finals = [event["last_round"] for event in run.of("committed")]
    assert len(finals) == len(set(finals)), "a round was committed twice"
    for first_N, other_N in zip(run.agreed[:1] * len(run.agreed), run.agreed, strict=True):
        assert not stays_equal(strategy) or torch.equal(first_N, other_N)


class Losing(Simulation):
    """A transport that loses the server's tenth answer to b, and b's twentieth message."""

    def __init__(self, *given: Any) -> None:
        super().__init__(*given)
        self.num_posted = {"a": 0, "b": 0, SERVER: 0}

    def _send_via_server(self, sender: str, receiver: str, channel: str, data: bytes) -> None:
        if "b" in (sender, receiver):
            self.num_posted[sender] += 1
            if self.num_posted[sender] == {"b": 20, SERVER: 10}[sender]:
                return
        super()._send_via_server(sender, receiver, channel, data)


faults = st.lists(
    st.tuples(
        st.floats(0.02, 0.6) | st.sampled_from([0.001, 0.004, 0.012]),
        st.floats(0.02, 0.4) | st.floats(1.0, 4.0) | st.just(STUCK_S + 1.0),
        st.sampled_from(["kill", "stop", "cut", "stuck"]),
    ),
    max_size=2,
)
deaths = st.none() | st.tuples(st.floats(1.3, 2.4), st.floats(0.02, 2.0))
ends = deaths | st.tuples(  # of a server
    st.floats(1.3, 2.4), st.floats(0.02, 2.0) | st.floats(1.0, 4.0), st.sampled_from(["stop"])
)
