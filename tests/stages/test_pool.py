import asyncio
import threading

import psutil
import pytest
import torch

from coterie.errors import JobError
from coterie.machine.memory_limit import parse_size
from coterie.stages import measure, worker
from coterie.stages.open_pool import PoolSettings, open_pool
from coterie.stages.pool import AgentPool, RemoteAgent, StageFailed, in_process_agent
from coterie.stages.reports import AgentReport, describe_machine
from coterie.stages.wire import Message
from coterie.stages.worker import command
from coterie.transport.data.calls import CallLost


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


def test_a_blocked_command_counts_as_hung_and_an_idle_agent_does_not(monkeypatch):
    monkeypatch.setattr(worker, "CHECK_S", 0)  # Each check still counts as a second.
    recorder = Recorder()
    stage = worker.StageWorker({"r": lambda _: recorder}, worker.StageContext())

    async def run():
        hung = asyncio.create_task(stage.wait_until_hung())
        for _ in range(3 * int(worker.MIN_SILENCE_S)):
            await asyncio.sleep(0)
        assert not hung.done()
        hung.add_done_callback(lambda _: recorder.gate.set())
        await RemoteAgent("a", stage.respond).call("r.note", Message({"name": "blocked"}))
        await hung

    asyncio.run(run())
    assert recorder.order == ["blocked"]


@pytest.mark.parametrize("name", ["r.private", "r.__init__", "other.note"])
def test_only_commands_can_be_called(name):
    with pytest.raises(StageFailed, match="does not know the command"):
        asyncio.run(in_process_agent("a", {"r": lambda _: Recorder()}).call(name))


def test_a_joined_machine_that_cannot_work_is_left_out(monkeypatch):
    monkeypatch.setattr(measure, "measure_speed", lambda device: (1e9, 1e9))
    changes = []
    pool = AgentPool("r", lambda *change: changes.append(change[:2]))
    for name, services in {"good": {"r": lambda _: Recorder()}, "bad": {}}.items():
        pool.add(agent := in_process_agent(name, services))
        agent.is_local = False
    assert [machine.name for machine in asyncio.run(pool.measure())] == ["good"]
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
@pytest.mark.long
def test_a_killed_agent_is_lost_and_restarts_with_its_limit():
    async def run():
        async with open_pool(PoolSettings(["a"], 10**9, speeds=[1]), lambda *_: None) as pool:
            first, children = pool.agents["a"], psutil.Process().children()
            next(c for c in children if "coterie.launch.stage_agent" in c.cmdline()).kill()
            with pytest.raises(CallLost):
                await first.call("agent.measure")
            await pool.wait_for(1)
            return await pool.measure()

    assert [machine.memory_bytes for machine in asyncio.run(run())] == [10**9]
