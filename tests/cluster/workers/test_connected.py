import asyncio
import queue
import threading
from contextlib import suppress
from dataclasses import replace
from types import SimpleNamespace

import psutil
import pytest
import torch

from coterie.cluster.transport.data.calls import CallAnswerer, CallLost
from coterie.cluster.workers import measure, worker
from coterie.cluster.workers.connected import RemoteAgent, StageFailed, Workers, in_process_agent
from coterie.cluster.workers.open_workers import WorkerSettings, open_workers
from coterie.cluster.workers.reports import AgentReport, describe_machine
from coterie.cluster.workers.wire import FORWARDED, Message
from coterie.cluster.workers.worker import command
from coterie.errors import JobError
from coterie.machine.compute.memory_limit import parse_size
from tests.support.joined_servers import join


class Recorder:
    def __init__(self):
        self.order, self.gate = [], threading.Event()

    @command
    def note(self, request):
        self.gate.wait()
        self.order.append(request.values["name"])

    def private(self, request):
        self.order.append("private")


@pytest.mark.parametrize(
    "tensor",
    [
        torch.tensor(2.5),
        torch.empty(0, 3, dtype=torch.int64),
        torch.arange(6).reshape(2, 3).T,
        torch.arange(6.0).reshape(1, 6)[:, 4],
        torch.tensor([True, False]),
    ],
)
def test_tensors_arrive_unchanged(tensor):
    received = Message.from_frames(Message(tensors={"x": tensor}).frames())
    torch.testing.assert_close(received.tensors["x"], tensor)


def test_urgent_commands_run_first_and_cancelled_ones_never():
    recorder = Recorder()
    agent = in_process_agent("a", {"r": lambda _: recorder})

    async def run():
        calls = [
            asyncio.create_task(agent.call("r.note", Message({"name": name}), priority))
            for name, priority in zip("abcde", (0, 2, 2, 1, 1), strict=True)
        ]
        await asyncio.sleep(0)
        calls[-1].cancel()
        await asyncio.wait([calls.pop()])
        recorder.gate.set()
        await asyncio.gather(*calls)

    asyncio.run(run())
    assert recorder.order == [*"adbc"]


@pytest.mark.slow
@pytest.mark.parametrize("blocked", ["command", "event loop", "replica"])
def test_a_blocked_agent_counts_as_hung_and_an_idle_one_does_not(monkeypatch, blocked):
    recorder, checks = Recorder(), queue.SimpleQueue()
    stage = worker.StageWorker({"r": lambda _: recorder}, worker.StageContext())

    async def run():
        def wait(seconds):  # An idle loop responds between any two checks.
            checks.put(seconds)
            if checks.qsize() < 3 * worker.MIN_SILENCE_S:
                asyncio.run_coroutine_threadsafe(asyncio.sleep(0), loop).result()
            elif not was_idle.is_set():
                was_idle.set()
                is_blocked.wait()

        loop, was_idle, is_blocked = (
            asyncio.get_running_loop(),
            threading.Event(),
            threading.Event(),
        )
        monkeypatch.setattr(stage._is_closed, "wait", wait)
        stage.watch(recorder.gate.set)
        assert await asyncio.to_thread(was_idle.wait, 60)
        if blocked != "event loop":
            monkeypatch.setattr(worker, "MIN_SILENCE_S", float("inf"))  # Keep waiting for the loop.
        is_blocked.set()
        if blocked == "command":
            await RemoteAgent("a", stage.respond).call("r.note", Message({"name": "blocked"}))
        elif blocked == "replica":
            stage.services["replica"] = SimpleNamespace(is_hung=True)
            await asyncio.to_thread(recorder.gate.wait, 60)
        assert recorder.gate.wait(60)

    asyncio.run(run())


def test_a_replica_responds_concurrently():
    async def run():
        async def respond(frames):
            await both.wait()
            return frames

        both, stage = asyncio.Barrier(2), worker.StageWorker({}, worker.StageContext())
        stage.services["replica"] = SimpleNamespace(respond=respond)
        async with asyncio.timeout(60):
            return await asyncio.gather(*(stage.respond([FORWARDED, body]) for body in "ab"))

    assert asyncio.run(run()) == [["a"], ["b"]]


@pytest.mark.parametrize(("error", "waits"), [(KeyError, True), (JobError, False)])
def test_joined_agents_wait_for_another_pool_only_after_a_crash(error, waits):
    async def run():
        with suppress(error):
            async with open_workers(settings, lambda *_: None) as pool:
                offer = (await asyncio.to_thread(join, pool.endpoint, key, "a")).job
                about = [offer["host_id"].encode()]
                agent = CallAnswerer(offer["address"], key, "a", about, pool.endpoint)
                responding = asyncio.create_task(agent.run(pytest.fail))
                await pool.wait_for(1)
                raise error("failed")
        async with open_workers(replace(settings, listen=pool.endpoint), lambda *_: None) as pool:
            await responding
            assert not pool.agents
        return agent.should_rejoin

    settings = WorkerSettings(())
    key = settings.keys.join_key
    assert asyncio.run(run()) == waits


@pytest.mark.parametrize("name", ["r.private", "r.__init__", "other.note"])
def test_only_commands_can_be_called(name):
    with pytest.raises(StageFailed, match="does not know the command"):
        asyncio.run(in_process_agent("a", {"r": lambda _: Recorder()}).call(name))


def test_a_joined_machine_that_cannot_work_is_left_out(monkeypatch):
    monkeypatch.setattr(measure, "measure_speed", lambda device: (1e9, 1e9))
    changes = []
    pool = Workers("r", lambda *change: changes.append(change[:2]))
    for name, services in {"good": {"r": lambda _: Recorder()}, "bad": {}}.items():
        pool.add(agent := in_process_agent(name, services))
        agent.is_local = False
    asyncio.run(pool.measure())
    assert [machine.name for machine in pool.machines()] == ["good"]
    assert changes == [("bad", "lost")]


@pytest.mark.parametrize(
    ("limits", "expected"),
    [((None, None), [400, 400]), ((700, 200), [700, 200]), ((900, 900), [500, 500])],
)
def test_agents_divide_the_memory_of_their_device(limits, expected):
    pairs = zip("ab", limits, strict=True)
    reports = {name: AgentReport("cpu", 1, limit, 50, 900, 1, 1) for name, limit in pairs}
    assert [describe_machine(name, reports, "ab").memory_bytes for name in "ab"] == expected


@pytest.mark.parametrize("size", ["2", 2, "", "-1GB", "2,5GB", "0GB", "lots", True])
def test_an_unclear_amount_of_memory_is_refused(size):
    with pytest.raises(JobError, match="like 2GB"):
        parse_size(size)


@pytest.mark.processes
@pytest.mark.slow
def test_a_frozen_agent_is_lost_and_restarts_with_its_limit(monkeypatch):
    monkeypatch.setattr("coterie.cluster.workers.open_workers.NUM_FROZEN_CHECKS", 1)

    async def run():
        async with open_workers(WorkerSettings(["a"], 10**9, speeds=[1]), lambda *_: None) as pool:
            first = pool.agents["a"]
            psutil.Process(first.pid).suspend()
            with pytest.raises(CallLost):
                await first.call("agent.measure")
            await pool.wait_for(1)
            await pool.measure()
            return pool.machines()

    assert [machine.memory_bytes for machine in asyncio.run(run())] == [10**9]
