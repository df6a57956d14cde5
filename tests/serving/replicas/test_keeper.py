"""An outage that cuts off several replicas at once costs no request."""

import asyncio
import json

from coterie.cluster.transport.data.calls import CallLost
from coterie.cluster.workers.connected import RemoteAgent, Workers
from coterie.cluster.workers.wire import FORWARDED, Message
from coterie.serving.replicas.keeper import ReplicaKeeper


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
        keeper.router.max_wait_s = 0.0
        keeping = asyncio.create_task(keeper.keep())
        for name in "abc":
            join(name, is_cut_off=True)
        while len(keeper.router.routing.loads) < 3:
            await asyncio.sleep(0)
        response = await keeper.router.forward([b"request"])
        keeping.cancel()
        return response

    agents = Workers()
    assert asyncio.run(run()) == [b"done"]


def test_the_server_repeats_the_warning_of_its_replicas_once(caplog):
    async def send(frames):
        return [b"", *Message({"version": "1", "warning": "It is for another task."}).frames()]

    async def run():
        keeper = ReplicaKeeper(agents := Workers(), lambda *_: None, None)
        keeping = asyncio.create_task(keeper.keep())
        for name in "ab":
            agents.add(RemoteAgent(name, send, is_local=False))
        while len(keeper.router.routing.loads) < 2:
            await asyncio.sleep(0)
        keeping.cancel()

    asyncio.run(run())
    assert caplog.text.count("It is for another task.") == 1


def test_a_leaving_replica_finishes_its_requests_and_gets_no_new_ones():
    def join(name):
        async def send(frames):
            if frames[0] != FORWARDED:
                return [b"", *Message({"version": "1"}).frames()]
            if name == "old":
                await may_respond.wait()
            return [name.encode()]

        agents.add(RemoteAgent(name, send, is_local=False))

    async def settle():
        for _ in range(20):
            await asyncio.sleep(0)

    async def run():
        keeper = ReplicaKeeper(agents, lambda *_: None, None)
        keeping = asyncio.create_task(keeper.keep())
        join("old")
        first = asyncio.create_task(keeper.router.forward([b"request"]))
        await settle()
        agents.note_leaving("old")
        await settle()
        second = asyncio.create_task(keeper.router.forward([b"request"]))
        await settle()
        join("new")
        assert await second == [b"new"]
        assert not dismissed
        may_respond.set()
        assert await first == [b"old"]
        await settle()
        keeping.cancel()

    agents = Workers()
    dismissed = []
    agents.send_goodbye = dismissed.append
    may_respond = asyncio.Event()
    asyncio.run(run())
    assert dismissed == ["old"]


def test_a_replica_that_cannot_load_the_model_is_reported():
    async def send(frames):
        raise OSError("The disk is full.")

    async def run():
        changes = asyncio.Queue()
        keeper = ReplicaKeeper(agents, lambda *change: changes.put_nowait(change), None)
        keeping = asyncio.create_task(keeper.keep())
        agents.add(RemoteAgent("a", send, is_local=False))
        change = await asyncio.wait_for(changes.get(), 60)
        keeping.cancel()
        return change

    agents = Workers()
    assert asyncio.run(run()) == ("a", "refused", "Cannot load the model: The disk is full.")
