"""The coordinator's handle on one agent that runs a replica or a stage."""

from __future__ import annotations

import asyncio
import json
import time
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

from coterie.cluster.transport.data.calls import CallLost
from coterie.cluster.transport.fetch.files import Offers
from coterie.cluster.transport.link_probe import LinkEstimate, LinkProbe
from coterie.cluster.workers.concurrency import cancel
from coterie.cluster.workers.wire import LINK, Message, Tickets
from coterie.errors import CoterieError

MIN_WINDOW_BYTES, MAX_WINDOW_BYTES = 8 << 20, 64 << 20
WINDOW_ROUND_TRIPS = 3


class StageFailed(CoterieError):
    """A command has raised an exception on the agent `name`."""

    def __init__(self, name: str, reason: str, is_out_of_memory: bool = False) -> None:
        super().__init__(f"{name}: {reason}")
        self.name = name
        self.reason = reason
        self.is_out_of_memory = is_out_of_memory


@dataclass(eq=False)
class RemoteAgent:
    """One connection to an agent. An agent that connects again gets a new object."""

    name: str
    send: Callable[..., Awaitable[Sequence[Any]]]  # takes the arguments of `CallServer.call`
    is_local: bool = True
    is_lost: bool = False
    is_leaving: bool = False  # It has received SIGTERM, and works until it is dismissed.
    is_frozen: bool = False  # It is still connected, but does not work. Only servers set this.
    pid: int = 0  # of a local process
    process: str = ""  # stays the same when the agent only connects again
    offers: Offers = field(default_factory=Offers)  # the weights that it may fetch
    link: LinkEstimate | None = None  # to the coordinator, once it has been measured
    open_tickets: set[int] = field(default_factory=set)  # of outputs that it sends or awaits
    num_responses: int = 0  # to commands, by which a coordinator sees that it gets further
    _open_bytes: int = 0  # of the requests that have no response yet

    @property
    def transfer_s(self) -> float:
        """How long the open requests, and responses of their size, may occupy the link."""
        return 2 * self._open_bytes / self.link.bytes_per_s if self.link else 0.0

    @property
    def window_bytes(self) -> int:
        """The bytes of a long transfer that have to be in flight to keep the link busy."""
        if self.is_local:
            return 0
        round_trip_bytes = self.link.round_trip_s * self.link.bytes_per_s if self.link else 0
        wanted_bytes = MIN_WINDOW_BYTES + WINDOW_ROUND_TRIPS * round_trip_bytes
        return int(min(wanted_bytes, MAX_WINDOW_BYTES))

    async def call(
        self,
        name: str,
        request: Message | None = None,
        priority: float = 0,
        tickets: Tickets | None = None,
    ) -> Message:
        """Run a command. Lower priorities run first, and equal ones in the order of the calls.

        Raises:
            CallLost: If the agent is gone.
            StageFailed: If the command has raised an exception.
        """
        header = [name, priority, *(tickets or ())]
        frames = await self._call(header, (request or Message()).frames())
        self.num_responses += 1
        return Message.from_frames(frames)

    async def call_link(
        self, name: str, frames: Sequence[Any] = (), **values: Any
    ) -> tuple[Any, Sequence[Any]]:
        """Run a command of the agent's `LinkService`, which never waits for a computation."""
        result, *returned = await self._call([f"{LINK}{name}", values], frames)
        return json.loads(bytes(result)), returned

    async def _call(self, header: Sequence[Any], frames: Sequence[Any]) -> Sequence[Any]:
        if self.is_lost:
            raise CallLost(self.name, was_sent=False)
        num_bytes = sum(map(len, frames))
        self._open_bytes += num_bytes
        try:
            failure, *returned = await self.send([json.dumps(header).encode(), *frames])
        finally:
            self._open_bytes -= num_bytes
        self._check_connected()
        if len(failure):
            raise StageFailed(self.name, *json.loads(bytes(failure)))
        return returned

    def _check_connected(self) -> None:
        if self.is_lost:
            raise CallLost(self.name, was_sent=True)

    async def measure_link(self) -> None:
        """Measure the round trip and the bandwidth of the link to the coordinator."""
        probe = LinkProbe()
        echoes = deque[asyncio.Task[object]]()
        try:
            while not probe.is_done:
                for num_bytes in probe.next_sizes(time.perf_counter()):
                    echoes.append(asyncio.create_task(self.call_link("echo", [bytes(num_bytes)])))
                await echoes.popleft()
                probe.add_echo(time.perf_counter())
        finally:
            await cancel(echoes)
        self.link = probe.estimate()

    def add_transfer(self, num_bytes: int, seconds: float, is_alone: bool) -> None:
        """Update the estimated bandwidth to this agent from a finished transfer.

        Unless `is_alone`, other transfers may have slowed it, so it can only raise the estimate.
        """
        if self.link is not None:
            corrected = self.link.corrected(num_bytes, seconds)
            self.link = corrected if is_alone else max(self.link, corrected)
