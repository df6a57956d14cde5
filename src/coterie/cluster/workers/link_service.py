"""An agent's commands that concern its links. They run on the event loop, beside any computing."""

from __future__ import annotations

import json
import sys
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Protocol

from coterie.cluster.transport.link_probe import LinkEstimate
from coterie.cluster.workers.mailbox import Mailbox
from coterie.errors import JoinError, PeerUnreachable
from coterie.runs.log.event_text import printable

Frames = Sequence[Any]
Result = tuple[object, Frames]  # a JSON value, and further frames
COMMANDS = ("echo", "tell", "contact", "connect", "ping", "measure", "hand_over", "deliver")


class Peers(Protocol):
    """An agent's direct links. A wait raises PeerUnreachable if the link is silent."""

    def listen(self, on_output: Callable[[int, Frames], object]) -> str:
        """Start to accept peers and their outputs, and return how they can reach this agent."""

    def connect(self, peer: str, contact: str) -> None:
        """Dial a peer in the background, and again whenever the link breaks."""

    async def ping(self, peer: str, wait_s: float) -> float:
        """Wait this long for the link to open, and return its round trip in seconds."""

    async def measure(self, peer: str) -> LinkEstimate:
        """Measure the round trip and the bandwidth."""

    async def send(self, peer: str, ticket: int, frames: Frames) -> None:
        """Return once the peer has an output. Fail at once if the link is known to be broken."""


class LinkService:
    """Sends outputs to other agents, and returns them to the coordinator if that is impossible."""

    def __init__(self, peers: Peers | None) -> None:
        self.mailbox = Mailbox()
        self._peers = peers
        self._num_open = Counter[str]()  # the transfers to each peer

    async def run(self, name: str, values: Mapping[str, Any], frames: Frames) -> list[Any]:
        """Run one of `COMMANDS`, and return the frames of its response."""
        assert name in COMMANDS
        result, returned = await getattr(self, f"_{name}")(frames, **values)
        return [json.dumps(result).encode(), *returned]

    async def _echo(self, frames: Frames) -> Result:
        return None, frames

    async def _tell(self, frames: Frames, text: str) -> Result:
        with suppress(OSError):  # The output may be a file on a full disk.
            print(printable(text), file=sys.stderr, flush=True)
        return None, ()

    async def _contact(self, frames: Frames) -> Result:
        with suppress(
            OSError, JoinError
        ):  # An agent that may not listen still works through the relay.
            return self._peers.listen(self.mailbox.put) if self._peers else "", ()
        return "", ()

    async def _connect(self, frames: Frames, peer: str, contact: str) -> Result:
        assert self._peers is not None
        self._peers.connect(peer, contact)
        return None, ()

    async def _ping(self, frames: Frames, peer: str, wait_s: float) -> Result:
        assert self._peers is not None
        with suppress(PeerUnreachable):
            return await self._peers.ping(peer, wait_s), ()
        return None, ()

    async def _measure(self, frames: Frames, peer: str) -> Result:
        assert self._peers is not None
        with suppress(PeerUnreachable):
            return await self._peers.measure(peer), ()
        return None, ()

    async def _hand_over(self, frames: Frames, ticket: int, peer: str) -> Result:
        """Return the output if it was not sent, or else the size and duration of the transfer."""
        output = await self.mailbox.take(ticket)
        if self._peers is None:
            return None, output
        is_alone = not self._num_open[peer]
        began_s = time.perf_counter()
        self._num_open[peer] += 1
        try:
            await self._peers.send(peer, ticket, output)
        except PeerUnreachable:
            return None, output
        finally:
            self._num_open[peer] -= 1
        transfer = sum(map(len, output)), time.perf_counter() - began_s
        return transfer if is_alone else None, ()  # Otherwise, it has waited behind another.

    async def _deliver(self, frames: Frames, ticket: int) -> Result:
        self.mailbox.put(ticket, frames)
        return None, ()
