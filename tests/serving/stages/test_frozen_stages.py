"""A stage counts as frozen if it is silent or blocked, but not if it or its link is only slow."""

import asyncio
import json

import pytest

from coterie.cluster.transport.link_probe import LinkEstimate
from coterie.cluster.workers.connected import RemoteAgent, Workers
from coterie.cluster.workers.wire import Message
from coterie.serving.stages import frozen_stages

NUM_CHECKS = 100


@pytest.mark.parametrize(
    ("response", "open_bytes", "num_checks"),
    [
        (["", ""], 0, NUM_CHECKS),
        (["model.py:7", "computing"], 0, NUM_CHECKS),
        (["model.py:7", ""], 0, 30),
        (None, 0, 4),
        (None, 10_000_000, 24),
    ],
)
def test_the_checks_until_a_stage_is_frozen(response, open_bytes, num_checks):
    async def send(frames):
        if response is None:
            await asyncio.Future()
        return [b"", json.dumps(response).encode()]

    async def play():
        pool, agent = Workers(), RemoteAgent("a", send, link=LinkEstimate(0.0, 1e6))
        pool.add(agent)
        if open_bytes:
            pool.start(agent.call("predict.run", Message(data=bytes(open_bytes))))
        probe = frozen_stages._Probe(agent)
        states = []
        for _ in range(NUM_CHECKS):
            await asyncio.sleep(0)
            probe.check(pool)
            states.append(agent.is_frozen)
        await pool.close()
        return states.count(False)

    assert asyncio.run(play()) == pytest.approx(num_checks, abs=1)
