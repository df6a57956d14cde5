"""Outputs pass between joined stages directly, or through the coordinator where they cannot."""

import asyncio
import itertools
import selectors
from concurrent.futures import Future
from types import SimpleNamespace

import pytest
import torch

from coterie.cluster.transport.data.calls import CallLost
from coterie.cluster.workers import worker
from coterie.cluster.workers.chain import Hop, run_chain
from coterie.cluster.workers.concurrency import Window
from coterie.cluster.workers.connected import StageFailed
from coterie.cluster.workers.mailbox import Mailbox
from coterie.cluster.workers.remote_agent import RemoteAgent
from coterie.cluster.workers.routes import Routes
from coterie.cluster.workers.wire import Message
from coterie.errors import Aborted
from tests.split.network import Network

AB, BC = frozenset("ab"), frozenset("bc")


class VirtualLoop(asyncio.SelectorEventLoop):
    """Jumps to its next timer instead of waiting for it."""

    def __init__(self):
        def select(timeout_s):
            assert timeout_s is not None, "nothing will ever happen"
            self.now_s += timeout_s
            return []

        self.now_s, selector = 0.0, selectors.DefaultSelector()
        selector.select = select
        self.numbers = itertools.count()
        super().__init__(selector)

    def time(self):
        return self.now_s

    def call_at(self, when, *arguments, **options):
        """Keep timers with equal times in order, as a connection keeps its messages."""
        return super().call_at(when + 1e-12 * next(self.numbers), *arguments, **options)


def run_virtually(coroutine):
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        return runner.run(coroutine)


@pytest.fixture(autouse=True)
def _compute_on_the_loop(monkeypatch):
    def submit(function):
        (done := Future()).set_result(function())
        return done

    monkeypatch.setattr(worker, "ThreadPoolExecutor", lambda *_: SimpleNamespace(submit=submit))


class Doubler:
    def __init__(self):
        self.seen = []

    @worker.command
    def run(self, request):
        self.seen.append(request.values["n"])
        if request.values.get("fails"):
            raise Aborted("no luck")
        return Message(tensors={"x": 2 * request.tensors["x"]})


class Stages:
    """Three joined stages whose round trips take one second."""

    async def start(self, blocked=()):
        self.network, self.routes = Network(delay_s=0.5), Routes(lambda: None)
        self.network.blocked.update(blocked)
        self.services = {name: Doubler() for name in "abc"}
        self.agents = [
            self.network.agent(name, {"s": lambda _, service=service: service})
            for name, service in self.services.items()
        ]
        for agent in self.agents:
            await self.routes.measure(agent)
        return self

    async def run(self, n, failing=""):
        def hop(agent):
            request = Message({"n": n, "fails": agent.name == failing})
            return Hop(agent, lambda x, tickets: agent.call("s.run", request.after(x), 0, tickets))

        first = Message(tensors={"x": torch.tensor([n])})
        responses = await run_chain(self.routes, [*map(hop, self.agents)], first)
        return int(responses[-1].tensors["x"])

    def peers_of_b(self):
        return [link.peer for link in self.routes.direct_links(self.agents[1], self.agents)]


@pytest.mark.parametrize(("blocked", "round_trips"), [((), 2.0), ((AB,), 2.5), ((AB, BC), 3.0)])
def test_each_direct_link_saves_half_a_round_trip(blocked, round_trips):
    async def run():
        stages, time = await Stages().start(blocked), asyncio.get_running_loop().time
        began_s = time()
        return await stages.run(1), time() - began_s, len(stages.peers_of_b())

    assert run_virtually(run()) == pytest.approx((8, round_trips, 2 - len(blocked)))


@pytest.mark.parametrize("break_s", [0.2, 0.7, 1.2, 1.7, 2.2])
@pytest.mark.parametrize("outage_s", [0.15, 0.6])
def test_outputs_arrive_once_and_in_order_while_a_link_breaks_and_heals(break_s, outage_s):
    async def run():
        stages, later = await Stages().start(), asyncio.get_running_loop().call_later
        later(break_s, stages.network.blocked.update, [AB, BC])
        later(break_s + outage_s, stages.network.blocked.clear)
        ended = []

        async def run_one(n):
            await asyncio.sleep(n / 10)
            ended.append(await stages.run(n))

        await asyncio.gather(*map(run_one, range(30)))
        await asyncio.sleep(5)
        assert ended == [8 * n for n in range(30)]
        assert all(each.seen == [*range(30)] for each in stages.services.values())
        assert stages.peers_of_b() == ["a", "c"]

    run_virtually(run())


def test_the_planner_hears_of_a_link_that_breaks():
    async def run():
        stages = await Stages().start()
        stages.network.blocked.add(AB)
        await stages.run(1)
        return stages.routes.last_change, stages.peers_of_b(), set(stages.network.relayed_bytes)

    assert run_virtually(run()) == ("a and b lost their direct link", ["c"], {"b"})


@pytest.mark.parametrize("failing", "abc")
def test_a_failure_ends_its_chain_and_blocks_no_later_one(failing):
    async def run():
        stages = await Stages().start()
        return await asyncio.gather(stages.run(1, failing), stages.run(2), return_exceptions=True)

    failure, result = run_virtually(run())
    assert (type(failure), failure.name, result) == (StageFailed, failing, 16)


def test_the_loss_of_a_sender_ends_the_wait_of_its_receiver():
    async def run():
        stages = await Stages().start([AB])
        asyncio.get_running_loop().call_later(0.7, setattr, stages.agents[0], "is_lost", True)
        await stages.run(1)

    with pytest.raises(CallLost, match="a disconnected"):
        run_virtually(run())


def test_a_mailbox_keeps_nothing_of_abandoned_work():
    async def run():
        mailbox = Mailbox()
        mailbox.put(1, [b"never taken"])
        waiting = [asyncio.create_task(mailbox.take_in_turn("run", n)) for n in (2, 3, 4)]
        await asyncio.sleep(1)
        mailbox.drop_before(4)
        mailbox.put(3, [b"late"])
        mailbox.put(4, [b"new"])
        *aborted, taken = await asyncio.gather(*waiting, return_exceptions=True)
        assert ([*map(type, aborted)], taken, mailbox._outputs) == ([Aborted] * 2, [b"new"], {})

    run_virtually(run())


@pytest.mark.parametrize(("max_bytes", "round_trips"), [(0, 12), (40, 3)])
def test_a_window_shares_round_trips_and_keeps_the_order(max_bytes, round_trips):
    async def run():
        async def keep(result):
            results.append(result)

        async with Window(max_bytes, keep) as window:
            for n in range(12):
                await window.add(asyncio.sleep(1, n), 10)
        return asyncio.get_running_loop().time()

    results = []
    assert (run_virtually(run()), results) == (pytest.approx(round_trips), [*range(12)])


@pytest.mark.parametrize("round_trip_s", [0.004, 0.15])
def test_the_bandwidth_does_not_depend_on_the_round_trip(monkeypatch, round_trip_s):
    async def run():
        time, free_s = asyncio.get_running_loop().time, 0.0
        monkeypatch.setattr(
            "coterie.cluster.workers.remote_agent.time", SimpleNamespace(perf_counter=time)
        )

        async def send(frames):
            nonlocal free_s
            free_s = max(free_s, time()) + len(frames[-1]) / 12.5e6
            await asyncio.sleep(free_s - time() + round_trip_s)
            return [b"", b"null", frames[-1]]

        await (agent := RemoteAgent("pi", send)).measure_link()
        return agent.link

    assert run_virtually(run()) == pytest.approx((round_trip_s, 12.5e6), rel=0.25)
