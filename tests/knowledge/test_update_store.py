"""The update store in memory: readers, counters and limits."""

from __future__ import annotations

import pytest

from coterie.errors import KnowledgeUpdateError
from coterie.knowledge import MemoryUpdateStore
from coterie.knowledge.update_store import RecentUpdates


def test_each_reader_gets_every_update_once() -> None:
    store = MemoryUpdateStore()
    store.publish(b"one")
    early = store.since(0)
    store.publish(b"two")
    assert early.lessons == (b"one",)
    assert store.since(early.cursor).lessons == (b"two",)
    assert store.since(0).lessons == (b"one", b"two")
    assert store.since(store.since(0).cursor).lessons == ()
    assert (store.written_bytes, store.read_bytes) == (6, 3 + 3 + 6 + 6)


def test_the_oldest_are_dropped_to_limit_the_size() -> None:
    store = MemoryUpdateStore(max_bytes=5)
    for data in (b"aa", b"bb", b"cc"):
        store.publish(data)
    assert store.since(0).lessons == (b"bb", b"cc")
    with pytest.raises(
        KnowledgeUpdateError, match="The update has 6 bytes, but this store holds at most 5"
    ):
        store.publish(b"dddddd")


def test_old_updates_are_dropped() -> None:
    now = [0.0]
    store = MemoryUpdateStore(max_age_s=10.0, clock=lambda: now[0])
    store.publish(b"old")
    now[0] = 8.0
    store.publish(b"new")
    now[0] = 11.0
    assert store.since(0).lessons == (b"new",)


def test_dropped_updates_free_their_bytes() -> None:
    updates = RecentUpdates(max_bytes=6, max_age_s=60.0)
    first = updates.add(b"aaaa")
    updates.drop(first)
    updates.drop(first)
    updates.add(b"bbb")
    updates.add(b"ccc")
    assert [update.data for update in updates.since(first)] == [b"bbb", b"ccc"]
