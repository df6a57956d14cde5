"""The messages of one group, on links that other groups share.

A channel is known by its name, and a name is used only once. Messages of a channel that was closed
are discarded, so they cannot reach a later group. Each lane keeps its messages in order, and does
not wait for the other lanes.
"""

from __future__ import annotations

import copy
import hashlib
from collections.abc import Iterable, Mapping, Sequence
from concurrent.futures import FIRST_EXCEPTION, Future, wait
from typing import Any

from coterie.cluster.transport.data.peer_contacts import key_of
from coterie.cluster.transport.data.peer_links import PeerLinks
from coterie.cluster.transport.data.peer_streams import Target, window_bytes
from coterie.machine.network.addresses import host_of

# The lanes. A direct message may be sent while a collective operation runs.
COLLECTIVE, RESULTS, DIRECT, NCCL_STORE, FIRST_TOPIC = range(5)


class PeerChannel:
    """Sends messages among the members of a group, who are numbered in the order of `contacts`.

    Opening a channel takes no round trip. `contacts` maps the members' names to their contacts, and
    must be equal on all of them. Futures fail with `PeerLost`, which names the peer.
    """

    def __init__(self, links: PeerLinks, name: str, contacts: Mapping[str, str], me: str) -> None:
        self.links = links
        self.contacts = tuple(contacts.values())
        self.rank = list(contacts).index(me)
        self.size = len(contacts)
        self.timeout_s: float | None = None  # for which `wait` tolerates that no data moves
        links.introduce(self.contacts)
        number = _number(name, *map(key_of, self.contacts))
        window = window_bytes(self.size - 1)
        self._talks = self._all_talks = {
            rank: links.open(contact, number, peer, window)
            for rank, (peer, contact) in enumerate(contacts.items())
            if peer != me
        }
        self._first_lane = 0

    @property
    def hosts(self) -> list[str]:
        """The members' addresses, which show who shares a network interface."""
        return [host_of(contact) for contact in self.contacts]

    def among(self, ranks: Sequence[int]) -> PeerChannel:
        """Return separate lanes for some members. Closing them closes the whole channel."""
        part = copy.copy(self)
        part.contacts = tuple(self.contacts[rank] for rank in ranks)
        part.rank, part.size = ranks.index(self.rank), len(ranks)
        part._talks = {i: self._talks[rank] for i, rank in enumerate(ranks) if rank != self.rank}
        part._first_lane = _number(self._first_lane, *ranks)
        return part

    def send(self, peer: int, data: memoryview, lane: int = COLLECTIVE) -> Future[None]:
        """Send a message. Its memory may be changed again once the future is done."""
        return self._talks[peer].send(data, self._first_lane + lane)

    def receive(
        self, peer: int, target: Target = None, lane: int = COLLECTIVE
    ) -> Future[memoryview]:
        """Receive a message into a buffer, or into a new one if `target` is a size or None."""
        return self._talks[peer].receive(target, self._first_lane + lane)

    def wait(self, transfers: Iterable[Future[Any]]) -> None:
        """Wait for transfers, and raise the first error without waiting for the others."""
        pending = [each for each in transfers if not each.done() or each.exception()]
        while pending:
            before_bytes = self.links.moved_bytes
            done, waiting = wait(pending, self.timeout_s, FIRST_EXCEPTION)
            for each in done:
                each.result()
            if (pending := list(waiting)) and self.links.moved_bytes == before_bytes:
                raise TimeoutError("nothing arrived within the time-out")

    def close(self) -> None:
        """Fail unfinished transfers here and on the other members. What was sent still arrives."""
        for talk in self._all_talks.values():
            talk.close()


def _number(*parts: object) -> int:
    """Return a number that stands for a name, is never 0, and leaves room for lanes."""
    digest = hashlib.blake2b(repr(parts).encode(), digest_size=8).digest()
    return int.from_bytes(digest) >> 2 | 1 << 62
