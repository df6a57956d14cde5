"""An outage that cuts off several replicas at once costs no request."""

import asyncio
import json

from coterie.serving.replicas.keeper import ReplicaKeeper
from coterie.stages.pool import AgentPool, RemoteAgent
from coterie.stages.wire import FORWARDED, Message
from coterie.transport.data.calls import CallLost


def test_a_request_waits_until_a_replica_returns():
    def join(name, is_cut_off):
        async def send(frames):
            if frames[0] != FORWARDED and json.loads(frames[0])[0] == "replica.describe":
                return [b"", *Message({"version": "1"}).frames()]
            if not is_cut_off:
                return [b"done"]
            agents.remove(name)
            if not agents.agents:
                asyncio.get_running_loop().call_later(0.01, join, "a", False)
            raise CallLost(name, was_sent=True)

        agents.add(RemoteAgent(name, send, is_local=False))

    async def run():
        keeper = ReplicaKeeper(agents, lambda *_: None, None)
        keeper.pool.max_wait_s = 0.0
        keeping = asyncio.create_task(keeper.keep())
        for name in "abc":
            join(name, is_cut_off=True)
        while len(keeper.pool.routing.loads) < 3:
            await asyncio.sleep(0)
        response = await keeper.pool.forward([b"request"])
        keeping.cancel()
        return response

    agents = AgentPool()
    assert asyncio.run(run()) == [b"done"]
