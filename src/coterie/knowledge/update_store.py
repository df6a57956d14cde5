"""Stores that keep knowledge updates for a limited time, so that every student can read them."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import NamedTuple, Protocol

from coterie.errors import KnowledgeUpdateError


class ReceivedUpdates(NamedTuple):
    """The updates that were read from a store, and the cursor for the next read."""

    cursor: int
    lessons: tuple[bytes, ...]


class UpdateStore(Protocol):
    """A place where updates are published and read, over any transport.

    Its methods may raise CoterieError, OSError or TimeoutError, and students then continue without
    it.
    """

    def publish(self, data: bytes) -> None:
        """Make the output of `KnowledgeUpdate.to_bytes` available to all readers."""

    def since(self, cursor: int) -> ReceivedUpdates:
        """Return the retained updates that were published after `cursor`, or all of them for 0."""


class StoredUpdate(NamedTuple):
    """An update in a store, numbered from 1."""

    number: int
    sender: str
    data: bytes


class RecentUpdates:
    """Numbered updates, of which the oldest are dropped when they exceed an age or total size.

    >>> updates = RecentUpdates(max_bytes=4, max_age_s=60.0)
    >>> updates.add(b"old"), updates.add(b"new", sender="agent-1")
    (1, 2)
    >>> updates.since(0)
    [StoredUpdate(number=2, sender='agent-1', data=b'new')]
    """

    def __init__(
        self, max_bytes: int, max_age_s: float, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self.max_bytes = max_bytes
        self.max_age_s = max_age_s
        self.last_number = 0
        self._clock = clock
        self._updates: dict[int, tuple[float, StoredUpdate]] = {}  # with the time it was added
        self._num_bytes = 0

    def add(self, data: bytes, sender: str = "") -> int:
        """Store an update and return its number."""
        self.last_number += 1
        update = StoredUpdate(self.last_number, sender, data)
        self._updates[self.last_number] = (self._clock(), update)
        self._num_bytes += len(data)
        self._drop_oldest()
        return self.last_number

    def drop(self, number: int) -> None:
        """Remove an update, if it is still kept."""
        if number in self._updates:
            self._num_bytes -= len(self._updates.pop(number)[1].data)

    def since(self, cursor: int) -> list[StoredUpdate]:
        """Return the updates whose number is above `cursor`, in order."""
        self._drop_oldest()
        return [update for _, update in self._updates.values() if update.number > cursor]

    def _drop_oldest(self) -> None:
        oldest_s = self._clock() - self.max_age_s
        for number, (added_s, _) in list(self._updates.items()):
            if added_s >= oldest_s and self._num_bytes <= self.max_bytes:
                return
            self.drop(number)


class MemoryUpdateStore:
    """An update store in the memory of this process.

    Args:
        max_bytes: The total size above which the oldest updates are dropped.
        max_age_s: The age at which an update is dropped.
        clock: A function that returns the time in seconds.

    >>> store = MemoryUpdateStore()
    >>> store.publish(b"update")
    >>> cursor, updates = store.since(0)
    >>> updates, store.since(cursor).lessons, store.written_bytes, store.read_bytes
    ((b'update',), (), 6, 6)
    """

    def __init__(
        self,
        max_bytes: int = 1 << 30,
        max_age_s: float = float("inf"),
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.written_bytes = 0  # by all publishers
        self.read_bytes = 0  # by all readers
        self._updates = RecentUpdates(max_bytes, max_age_s, clock)

    def publish(self, data: bytes) -> None:
        """Add an update, and drop the oldest ones if it needs their space."""
        if len(data) > self._updates.max_bytes:
            raise KnowledgeUpdateError(
                f"The update has {len(data):,} bytes, but this store holds at most "
                f"{self._updates.max_bytes:,}. Share fewer parameters or samples, or compress it "
                "with a codec."
            )
        self.written_bytes += len(data)
        self._updates.add(data)

    def since(self, cursor: int) -> ReceivedUpdates:
        """Return the retained updates that were published after `cursor`."""
        new = tuple(update.data for update in self._updates.since(cursor))
        self.read_bytes += sum(map(len, new))
        return ReceivedUpdates(self._updates.last_number, new)
