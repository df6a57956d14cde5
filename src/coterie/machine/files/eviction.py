"""Frees room in a cache by removing its least recently used entries."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from operator import itemgetter

type CacheEntry[Key] = tuple[float, int, Key]  # the time of the last use, the bytes and the key


def evict_oldest[Key](
    entries: Iterable[CacheEntry[Key]],
    remove: Callable[[Key], object],
    wanted_bytes: int,
    num_wanted: int = 0,
) -> tuple[int, int]:
    """Remove entries until enough bytes and entries are gone, and return both amounts.

    If `remove` raises OSError, a newer entry is removed in its place.

    >>> evict_oldest([(3.0, 10, "new"), (1.0, 10, "oldest"), (2.0, 10, "old")], print, 15)
    oldest
    old
    (20, 2)
    """
    freed_bytes = 0
    num_freed = 0
    for _, num_bytes, key in sorted(entries, key=itemgetter(0)):
        if freed_bytes >= wanted_bytes and num_freed >= num_wanted:
            break
        with suppress(OSError):
            remove(key)
            freed_bytes += num_bytes
            num_freed += 1
    return freed_bytes, num_freed
