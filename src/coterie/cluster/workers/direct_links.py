"""A joined stage's direct links to other stages, as its `LinkService` uses them."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from typing import Any

from coterie.cluster.transport.connection.locator import current_endpoint
from coterie.cluster.transport.data.peer_links import PeerLinks
from coterie.cluster.transport.link_probe import LinkEstimate
from coterie.cluster.workers.transfer import in_background
from coterie.errors import PeerUnreachable
from coterie.machine.network.addresses import address_towards, host_of

POLL_S = 0.05
TICKET_BYTES = 8


class DirectLinks:
    """Implements `Peers`. It listens only once it is asked to, on its route to the run."""

    def __init__(self, run_endpoint: str) -> None:
        self._run_endpoint = run_endpoint
        self._links: PeerLinks | None = None
        self._contacts: dict[str, str] = {}

    def listen(self, on_output: Callable[[int, Sequence[Any]], object]) -> str:
        endpoint = current_endpoint(self._run_endpoint)
        loop = asyncio.get_running_loop()
        address = address_towards(endpoint)

        def on_post(key: str, buffers: list[memoryview]) -> None:
            with suppress(RuntimeError):  # The agent is ending.
                loop.call_soon_threadsafe(on_output, int.from_bytes(buffers[0]), buffers[1:])

        if self._links is None:
            self._links = PeerLinks(address, coordinator_host=host_of(endpoint))
            self._links.on_post = on_post
        else:
            self._links.move(address, host_of(endpoint))
        return self._links.contact

    def connect(self, peer: str, contact: str) -> None:
        assert self._links is not None
        self._contacts[peer] = contact
        self._links.introduce(self._contacts.values(), replaces=True)

    async def ping(self, peer: str, wait_s: float) -> float:
        deadline_s = time.monotonic() + wait_s
        while not self._is_connected(peer) and time.monotonic() < deadline_s:
            await asyncio.sleep(POLL_S)
        with self._link_to(peer) as (links, contact):
            began_s = time.perf_counter()
            await _completion(links.echo(contact, 0))
            return links.round_trip_s(contact) or time.perf_counter() - began_s

    async def measure(self, peer: str) -> LinkEstimate:
        with self._link_to(peer) as (links, contact):
            return await in_background(lambda: links.measure(contact))

    async def send(self, peer: str, ticket: int, frames: Sequence[Any]) -> None:
        with self._link_to(peer) as (links, contact):
            await _completion(links.post(contact, [ticket.to_bytes(TICKET_BYTES), *frames]))

    def close(self) -> None:
        """Disconnect from all peers."""
        if self._links is not None:
            self._links.close(delivers=False)

    def _is_connected(self, peer: str) -> bool:
        contact = self._contacts.get(peer)
        return bool(self._links and contact and self._links.is_connected(contact))

    @contextmanager
    def _link_to(self, peer: str) -> Iterator[tuple[PeerLinks, str]]:
        if self._links is None or not self._is_connected(peer):
            raise PeerUnreachable(peer)
        try:
            yield self._links, self._contacts[peer]
        except ConnectionError:
            raise PeerUnreachable(peer) from None


async def _completion(future: Future[Any]) -> None:
    await asyncio.shield(asyncio.wrap_future(future))  # A message cannot be withdrawn.
