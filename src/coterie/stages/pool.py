"""The coordinator's view of the agents that run its replicas or stages."""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any

from coterie.errors import CoterieError
from coterie.model_split import StageMachine
from coterie.stages.reports import AgentReport, describe_machine
from coterie.stages.wire import CREATE, Message
from coterie.transport.data.calls import CallLost
from coterie.transport.fetch.files import Offers

if TYPE_CHECKING:
    from coterie.stages.worker import Services, StageContext

NUM_PINGS = 5
PROBE_BYTES = (1 << 16, 1 << 19, 1 << 22)  # A larger probe follows if one is too quick to time.
MIN_PROBE_S = 0.2
OnChange = Callable[[str, str, str], object]  # gets an agent's name, its state and the reason


def only_losses(on_change: OnChange) -> OnChange:
    """Pass on only losses, for a caller that reports an agent once it has loaded the model."""
    return lambda name, state, reason: state == "lost" and on_change(name, state, reason)


class StageFailed(CoterieError):
    """A command has raised an exception on the agent `name`."""

    def __init__(self, name: str, reason: str, is_out_of_memory: bool = False) -> None:
        super().__init__(f"{name}: {reason}")
        self.name, self.reason, self.is_out_of_memory = name, reason, is_out_of_memory


@dataclass(eq=False)
class RemoteAgent:
    """One connection to an agent. An agent that connects again gets a new object."""

    name: str
    send: Callable[..., Awaitable[Sequence[Any]]]  # takes the arguments of `CallServer.call`
    is_local: bool = True
    is_lost: bool = False
    pid: int = 0  # of a local process
    offers: Offers = field(default_factory=Offers)  # the weights that it may fetch

    async def call(self, name: str, request: Message | None = None, priority: float = 0) -> Message:
        """Run a command. Lower priorities run first, and equal ones in the order of the calls.

        Raises:
            CallLost: If the agent is gone.
            StageFailed: If the command has raised an exception.
        """
        if self.is_lost:
            raise CallLost(self.name, was_sent=False)
        header = json.dumps([name, priority]).encode()
        failure, *frames = await self.send([header, *(request or Message()).frames()])
        self._check_connected()
        if len(failure):
            raise StageFailed(self.name, *json.loads(bytes(failure)))
        return Message.from_frames(frames)

    def _check_connected(self) -> None:
        if self.is_lost:
            raise CallLost(self.name, was_sent=True)

    async def measure_link(self) -> tuple[float, float]:
        """Return the link's latency in seconds, and its bandwidth in bytes per second."""
        round_trip_s = min([await self._ping_s(0) for _ in range(NUM_PINGS)])
        for num_bytes in PROBE_BYTES:
            if (seconds := await self._ping_s(num_bytes)) > round_trip_s + MIN_PROBE_S:
                break
        return round_trip_s / 2, 2 * num_bytes / max(seconds - round_trip_s, seconds / 100)

    async def _ping_s(self, num_bytes: int) -> float:
        import torch

        request = Message(tensors={"probe": torch.zeros(num_bytes, dtype=torch.uint8)})
        began_s = time.perf_counter()
        await self.call("agent.ping", request)
        return time.perf_counter() - began_s


def in_process_agent(
    name: str, services: Services, context: StageContext | None = None
) -> RemoteAgent:
    """Create an agent that computes in a thread of this process."""
    from coterie.stages.measure import AgentService
    from coterie.stages.worker import StageContext, StageWorker

    offers, thread = Offers(), ThreadPoolExecutor(1)
    context = replace(
        context or StageContext(),
        fetch=lambda service, block: thread.submit(offers.respond, name, block),
    )
    worker = StageWorker({"agent": AgentService, **services}, context)
    return RemoteAgent(name, worker.respond, offers=offers)


class AgentPool:
    """The connected agents. `changed` is set when one comes or goes, and its reader clears it.

    `service` is created on each agent before it is measured, so that its imports are counted.
    """

    def __init__(self, service: str = "agent", on_change: OnChange = lambda *_: None) -> None:
        self.agents: dict[str, RemoteAgent] = {}
        self.changed = asyncio.Event()
        self.endpoint = ""  # where other machines join
        self._service, self._on_change = service, on_change
        self._described: dict[str, StageMachine] = {}
        self._reports: dict[str, AgentReport] = {}
        self._unmeasured: set[str] = set()

    def add(self, agent: RemoteAgent, machine: StageMachine | None = None) -> None:
        """Add an agent. If its `machine` is given, it is not measured."""
        self.remove(agent.name)
        self.agents[agent.name] = agent
        if machine is not None:
            self._described[agent.name] = machine
        elif not (agent.is_local and agent.name in self._reports):  # It restarts as it was.
            self._unmeasured.add(agent.name)
        self.changed.set()

    def remove(self, name: str) -> None:
        """Remove an agent, whose calls then raise `CallLost`."""
        if (agent := self.agents.pop(name, None)) is not None:
            agent.is_lost = True
            self._unmeasured.discard(name)
            self.changed.set()

    def offered_block(self, name: str, block: bytes) -> bytes:
        """Return a block of weights, or raise FetchError unless it is offered to this agent."""
        agent = self.agents.get(name)
        return (agent.offers if agent else Offers()).respond(name, block)

    async def wait_for(self, num: int) -> None:
        """Wait until at least this many agents are connected."""
        while len(self.agents) < num:
            self.changed.clear()
            await self.changed.wait()

    async def measure(self) -> list[StageMachine]:
        """Describe all connected agents, and measure those that are new."""
        while new := [self.agents[name] for name in sorted(self._unmeasured)]:
            await self._on_each(new, lambda agent: agent.call(f"{self._service}.{CREATE}"))
            await self._on_each(new, self._measure_device)  # together, as they may share cores
            for agent in new:  # in turn, as they share the coordinator's link
                await self._on_each([agent], self._measure_link)
        names = sorted(self.agents)
        return [self._described.get(n) or describe_machine(n, self._reports, names) for n in names]

    async def _on_each(
        self, agents: Iterable[RemoteAgent], run: Callable[[RemoteAgent], Awaitable[object]]
    ) -> None:
        async def run_or_remove(agent: RemoteAgent) -> None:
            try:
                await run(agent)
            except (CallLost, StageFailed) as error:
                if agent.is_local and isinstance(error, StageFailed):
                    raise
                if not agent.is_lost:
                    self.remove(agent.name)
                    self._on_change(agent.name, "lost", str(error))

        await asyncio.gather(*(run_or_remove(agent) for agent in agents if not agent.is_lost))

    async def _measure_device(self, agent: RemoteAgent) -> None:
        report = AgentReport(**(await agent.call("agent.measure")).values)
        earlier = self._reports.get(agent.name)
        if earlier and earlier.device == report.device:  # It may still hold its shard.
            used_bytes = min(report.used_bytes, earlier.used_bytes)
            free_bytes = report.free_bytes + report.used_bytes - used_bytes
            report = replace(report, used_bytes=used_bytes, free_bytes=free_bytes)
        self._reports[agent.name] = report

    async def _measure_link(self, agent: RemoteAgent) -> None:
        if not agent.is_local:
            latency_s, bytes_per_s = await agent.measure_link()
            self._reports[agent.name] = replace(
                self._reports[agent.name], latency_s=latency_s, link_bytes_per_s=bytes_per_s
            )
        self._unmeasured.discard(agent.name)
