"""Effects become calls of clocks, clients and transports, and their results reach the worker."""

from __future__ import annotations

import os
import sys
import threading
import time
from typing import Any

import psutil
import pytest
import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from coterie.cluster.transport.control import messages
from coterie.cluster.transport.control.channel import Inbox
from coterie.cluster.transport.control.keys import CoordinatorKeys
from coterie.cluster.transport.data.relay import RelayServer
from coterie.errors import Aborted, TrainingError
from coterie.rounds.agents.group.worker import Worker
from coterie.rounds.agents.runtime import effects
from coterie.rounds.agents.runtime.executor import (
    AgentEffectExecutor,
    AgentTransports,
    BackgroundCollective,
    run_collective_op,
    run_effects,
)
from coterie.tasks.supervised import Supervised
from coterie.training.learner import LearnerSetup, ModelLearner
from coterie.types import Batch

DEADLINE_S = 20.0  # bounds a test that hangs; none waits for it otherwise


class Client:
    """A control channel that records what is sent."""

    def __init__(self, *orders: messages.WireMessage) -> None:
        self.inbox = Inbox()
        self.sent: list[Any] = []
        for order in orders:
            self.inbox.put(order)

    def send(self, message: messages.WireMessage) -> None:
        self.sent.append(message)

    send_and_wait = send


class Sums:
    """Sums of a single member, which may be aborted."""

    def __init__(self, transport: SingleMember) -> None:
        self.transport, self.parts = transport, []

    def add(self, part: Tensor) -> None:
        self.parts.append(part)

    def finish(self) -> list[Tensor]:
        for part in self.parts[:1]:
            self.transport.all_reduce(part)
        return self.parts


class SingleMember:
    """A group of one member, whose first sums may be aborted."""

    def __init__(self, client: Client, num_aborted: int = 0) -> None:
        self.client, self.num_aborted = client, num_aborted
        self.p2p_transport = self.active_transport = self

    def form_group(self, membership: messages.Membership) -> None:
        """There are no others."""

    def all_gather(self, vector_N: Tensor, among: tuple[str, ...] = ()) -> list[Tensor]:
        return [vector_N]

    def stream_all_reduce(self) -> Sums:
        return Sums(self)

    def all_reduce(self, vector_N: Tensor, among: tuple[str, ...] = ()) -> Tensor:
        if self.num_aborted:
            self.num_aborted -= 1
            self.client.inbox.put(membership(2, at_once=True))
            self.client.inbox.put(messages.Stop(reason="done"))
            raise Aborted("disconnected")
        return vector_N


def membership(version: int, at_once: bool = False) -> messages.Membership:
    return messages.Membership(version=version, members=("a",), at_once=at_once)


BLOCK = messages.Block(
    term=1,
    first_round=1,
    data_epoch=0,
    spans=((0, 8),),
    shares={"a": 4},
    every=1,
    strategy="chain(Reduce())",
)


def worker(inputs: Tensor) -> Worker:
    pairs = TensorDataset(inputs, torch.zeros(8, dtype=torch.long))
    task = Supervised("t", lambda: nn.Linear(3, 2), pairs, pairs)
    return Worker("a", ModelLearner(LearnerSetup(task, lambda p: torch.optim.SGD(p, lr=0.1))))


def run(mine: Worker, client: Client, num_aborted: int = 0, rest_s: Any = lambda _: 0.0) -> str:
    execute = AgentEffectExecutor("a", client, SingleMember(client, num_aborted), rest_s)  # type: ignore[arg-type]
    return run_effects(mine.run_loop(), execute)


def listening() -> set[Any]:
    connections = psutil.Process().net_connections("tcp")
    return {c.laddr for c in connections if c.status == psutil.CONN_LISTEN}


def test_agents_open_a_port_only_to_connect_to_one_another() -> None:
    key = CoordinatorKeys.make().join_key
    server = RelayServer([key.agent_public], Inbox())
    before = listening()
    transports = AgentTransports("127.0.0.1", key, "a", Inbox())
    try:
        transports.form_group(membership(1).model_copy(update={"server_address": server.address}))
        assert transports.active_transport is transports.server_transport
        assert listening() == before
        assert transports.p2p_transport.contact.startswith("127.0.0.1:")
        assert listening() > before
    finally:
        transports.close()
        server.close()


def test_orders_are_carried_out_until_told_to_stop() -> None:
    client, mine = (
        Client(membership(1), BLOCK, messages.Stop(reason="done")),
        worker(torch.ones(8, 3)),
    )
    assert run(mine, client) == "done"
    assert mine.committed_round == 2
    assert isinstance(client.sent[0], messages.GroupFormed)
    reports = [message for message in client.sent if isinstance(message, messages.RoundReport)]
    assert sum(report.num_samples for report in reports) == 8
    assert isinstance(client.sent[-1], messages.Goodbye)


def test_an_aborted_collective_is_raised_in_the_worker() -> None:
    block = BLOCK.model_copy(update={"strategy": "chain(Every(1), Reduce(), Outer(1.0))"})
    client, mine = Client(membership(1), block), worker(torch.ones(8, 3))
    assert run(mine, client, num_aborted=1) == "done"
    assert mine.committed_round == 1
    assert messages.RoundAborted(group_version=1) in client.sent


def test_a_loss_that_is_finite_nowhere_is_reported() -> None:
    client, mine = Client(membership(1), BLOCK), worker(torch.full((8, 3), float("nan")))
    assert "The loss is nan" in run(mine, client)
    assert any(isinstance(message, messages.RoundSkipped) for message in client.sent)
    assert isinstance(client.sent[-1], messages.RunFailed)


def test_a_throttle_pauses_after_every_computation() -> None:
    worked_s: list[float] = []
    client, mine = (
        Client(membership(1), BLOCK, messages.Stop(reason="done")),
        worker(torch.ones(8, 3)),
    )
    run(mine, client, rest_s=lambda seconds: worked_s.append(seconds) or 0.0)
    assert len(worked_s) == 2
    assert all(seconds > 0 for seconds in worked_s)


def test_an_aborted_gradient_stream_keeps_its_value() -> None:
    client: Any = Client()
    execute = AgentEffectExecutor("a", client, SingleMember(client, num_aborted=1), lambda _: 0.0)  # type: ignore[arg-type]
    assert execute(effects.StreamGradient(lambda emit: emit(torch.ones(2)) or 7, ()))[:2] == (
        7,
        False,
    )


def test_background_messages_do_not_block() -> None:
    client: Any = Client()
    execute = AgentEffectExecutor("a", client, SingleMember(client), lambda _: 0.0)  # type: ignore[arg-type]
    may_go_on, sent = threading.Event(), threading.Event()

    def make() -> Any:
        yield messages.Goodbye()
        may_go_on.wait(DEADLINE_S)
        yield messages.Heartbeat()
        sent.set()

    assert execute(effects.SendInBackground(make)) is None
    execute(effects.SendMessage(messages.WhoAreYou()))
    may_go_on.set()
    assert sent.wait(DEADLINE_S)
    assert sorted(message.kind for message in client.sent) == [
        "goodbye",
        "heartbeat",
        "who-are-you",
    ]


def test_an_error_in_the_background_is_reported() -> None:
    client: Any = Client()
    execute = AgentEffectExecutor("a", client, SingleMember(client), lambda _: 0.0)  # type: ignore[arg-type]
    sent = threading.Event()
    client.send = lambda message: (client.sent.append(message), sent.set())
    execute(effects.SendInBackground(lambda: 1 / 0))  # type: ignore[arg-type,return-value]
    assert sent.wait(DEADLINE_S)
    assert client.sent == [messages.RunFailed(reason="a: division by zero")]


def collective(num: int) -> Any:
    total = 0.0
    for _ in range(num):
        total += (yield effects.AllReduce(torch.ones(1))).item()
    return total


def test_a_collective_runs_in_the_background() -> None:
    client: Any = Client()
    transports: Any = SingleMember(client)
    assert BackgroundCollective(collective(3), transports, client.inbox).finish() == 3.0


@pytest.fixture
def one_core() -> Any:
    cores, num_threads = os.sched_getaffinity(0), torch.get_num_threads()
    os.sched_setaffinity(0, [min(cores)])
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(num_threads)
    os.sched_setaffinity(0, cores)


def occupy_core() -> None:
    until_s = time.thread_time() + 0.05
    while time.thread_time() < until_s:
        torch.ones(1 << 16).sum()


@pytest.mark.skipif(sys.platform != "linux", reason="reads the statistics of Linux's scheduler")
@pytest.mark.usefixtures("one_core")
def test_a_report_names_the_time_that_an_exchange_takes_from_steps() -> None:
    client: Any = Client()
    execute = AgentEffectExecutor("a", client, SingleMember(client), lambda _: 0.0)  # type: ignore[arg-type]
    may_end = threading.Event()

    def exchange() -> Any:
        while not may_end.is_set():
            occupy_core()
        yield effects.WallTime()

    def reported_s(compute_s: float) -> float:
        report = messages.RoundReport.model_construct(compute_s=compute_s)
        execute(effects.SendMessage(report))
        return float(client.sent[-1].sync_s)

    handle = execute(effects.StartCollective(exchange()))
    execute(effects.Compute(occupy_core, ()))
    may_end.set()
    execute(effects.FinishCollective(handle))
    # The steps beside an exchange are in the next round's report, so the rest waits for that.
    assert 0 < reported_s(compute_s=1e-6) < 1e-6
    assert reported_s(compute_s=DEADLINE_S) > 0
    execute(effects.Compute(occupy_core, ()))
    assert reported_s(compute_s=DEADLINE_S) == 0


def test_a_new_membership_aborts_a_background_collective() -> None:
    client: Any = Client(membership(2, at_once=True))
    transports: Any = SingleMember(client)
    silent = threading.Event()
    transports.all_reduce = lambda *_: silent.wait() and torch.ones(1)
    with pytest.raises(Aborted, match="a new membership"):
        BackgroundCollective(collective(1), transports, client.inbox).finish()
    silent.set()


def test_an_error_of_a_background_collective_is_raised_by_finish() -> None:
    client: Any = Client()
    transports: Any = SingleMember(client)
    transports.all_reduce = lambda *_: 1 / 0
    with pytest.raises(TrainingError, match="a collective failed: division by zero"):
        BackgroundCollective(collective(1), transports, client.inbox).finish()


def test_each_operation_is_a_call_of_the_transport() -> None:
    calls: list[Any] = []

    class Transport:
        def __getattr__(self, name: str) -> Any:
            return lambda *given: calls.append((name, *given))

    transport: Any = Transport()
    for effect in (
        effects.AllReduce("v", ("a",)),  # type: ignore[arg-type]
        effects.AllGather("v"),  # type: ignore[arg-type]
        effects.AllToAll("p"),  # type: ignore[arg-type]
        effects.SendRecv("b", "c", "v"),  # type: ignore[arg-type]
        effects.SendTensor("b", "v"),  # type: ignore[arg-type]
        effects.ReceiveTensor("b", "v"),  # type: ignore[arg-type]
    ):
        run_collective_op(transport, effect)
    assert calls == [
        ("all_reduce", "v", ("a",)),
        ("all_gather", "v", ()),
        ("all_to_all", "p", ()),
        ("send_receive", "b", "c", "v"),
        ("send", "b", "v"),
        ("receive", "b", "v"),
    ]


def test_an_agent_is_never_stuck_in_metrics() -> None:
    client = Client()
    execute = AgentEffectExecutor("a", client, SingleMember(client), lambda _: 0.0)  # type: ignore[arg-type]

    def is_limited() -> bool:
        return client.computing_since_s is not None

    assert execute(effects.Compute(is_limited, ()))
    assert not execute(effects.ComputeMetrics(is_limited, ()))


def test_a_stage_that_waits_for_another_one_does_not_compute() -> None:
    client: Any = Client()
    computes: list[bool] = []

    class Stage:
        """It waits for the next stage for a while."""

        waited_s = 0.0

        def __init__(self, while_waiting: Any) -> None:
            self.while_waiting = while_waiting

        def compute_gradients(self, *_: Any) -> None:
            computes.append(client.computing_since_s is not None)
            with self.while_waiting():
                computes.append(client.computing_since_s is not None)
            computes.append(client.computing_since_s is not None)

    transports: Any = SingleMember(client)
    transports.pipeline = lambda membership, group, while_waiting: Stage(while_waiting)
    batch = Batch(torch.ones(2, 3), 2)
    effect = effects.RunPipeline(
        membership(1), ("a", "b"), nn.Linear(3, 3), batch, nn.MSELoss(), 2, lambda: None
    )
    AgentEffectExecutor("a", client, transports, lambda _: 0.0)(effect)
    assert computes == [True, False, True]
    assert client.computing_since_s is None
