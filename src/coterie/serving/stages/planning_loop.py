"""The loop that plans a server's pipelines again whenever its agents change."""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Collection, Iterable
from contextlib import asynccontextmanager
from typing import Any

from coterie.cluster.transport.control.port_forwarder import cancel_all
from coterie.cluster.transport.data.calls import CallLost
from coterie.cluster.workers.connected import OnChange, RemoteAgent, StageFailed, Workers
from coterie.errors import JobError
from coterie.serving.demand import Capacity
from coterie.serving.stages.frozen_stages import watch_stages


class Keeper(ABC):
    """Calls `follow` after each change of the agents, and sets aside those that fail."""

    def __init__(self, agents: Workers, on_change: OnChange) -> None:
        self.agents = agents
        self.on_change = on_change
        self.has_begun = asyncio.Event()  # set once it serves or waits for other machines

    @abstractmethod
    async def follow(self) -> None:
        """Make a plan for the usable agents, and start its pipelines."""

    @abstractmethod
    async def finish_requests(self, leaving: Collection[RemoteAgent]) -> None:
        """Give these agents no new requests, and wait for their open ones."""

    @abstractmethod
    def capacity(self) -> Capacity:
        """Count the agents of the plan, or all connected ones if they cannot hold the model."""

    @abstractmethod
    def report_health(self) -> None:
        """Tell the server which of its pipelines can compute now."""

    @asynccontextmanager
    async def running(self) -> AsyncIterator[asyncio.Task[None]]:
        """Yield the loop's task after the first plan, or raise `JobError` if that cannot start."""
        keeping = asyncio.create_task(self.keep())
        begun: asyncio.Task[Any] = asyncio.create_task(self.has_begun.wait())
        watching = asyncio.create_task(watch_stages(self.agents, self.report_health))
        try:
            await asyncio.wait([keeping, begun], return_when=asyncio.FIRST_COMPLETED)
            if keeping.done():
                keeping.result()
            yield keeping
        finally:
            await cancel_all(keeping, begun, watching)

    async def keep(self) -> None:
        """Follow the agents until this task is cancelled."""
        self.agents.changed.set()
        while await self.agents.changed.wait():
            self.agents.changed.clear()
            if leaving := self.agents.leaving:
                await self.finish_requests(leaving)
                self.agents.dismiss(leaving)
            try:
                if not self.has_begun.is_set():
                    await self.agents.measure()
                await self.follow()
            except CallLost:
                continue  # The loss triggers another plan.
            except StageFailed as error:
                agent = self.agents.agents.get(error.name)
                if not self.has_begun.is_set() and (agent is None or agent.is_local):
                    raise JobError(f"A stage failed to load on {error}") from None
                self.agents.set_aside(error)
            else:
                self.has_begun.set()


async def together(calls: Iterable[Awaitable[None]]) -> None:
    """Wait for all calls even if one fails, so that none is pending when the next plan starts."""
    for result in await asyncio.gather(*calls, return_exceptions=True):
        if result is not None:
            raise result
