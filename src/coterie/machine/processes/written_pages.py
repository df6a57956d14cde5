"""Notices writes to large buffers without reading them, in a process that has just forked.

Both processes share each page until one of them writes to it, and Linux tells whether a page is
still shared. Legend of shape suffixes: P pages, R ranges of addresses.
"""

from __future__ import annotations

import bisect
import ctypes
import functools
import mmap
import os
import time
import weakref
import zlib
from collections.abc import Iterable

import numpy as np
from numpy.typing import NDArray

from coterie.machine.processes.fork_safety import OWN_PROCESS

Range = tuple[int, int]  # the first address, and the one after the last

PAGE_BYTES = mmap.PAGESIZE
MIN_PAGED_BYTES = 64 << 10  # Smaller buffers share most of their pages with other objects.
MAX_GAP_PAGES = 256  # Asking for this many more pages is cheaper than asking again.
MOVE_WAITS_S = (0.005, 0.05)
_PRESENT, _SWAPPED, _FILE, _EXCLUSIVE = (np.uint64(1 << bit) for bit in (63, 62, 61, 56))

_started: weakref.WeakSet[MemoryWatch] = weakref.WeakSet()


class MemoryWatch:
    """Watches ranges of memory, which the caller keeps allocated.

    `num_summed_bytes` tells how much of it `prepare` and every check have to read. Call `prepare`
    before forking, and `start` afterwards in each process.
    """

    def __init__(self, ranges: Iterable[Range]) -> None:
        self._shared: list[Range] = []  # Writes to these leave no trace in the page tables.
        self._small: list[Range] = []  # These are read if one of their pages has been written.
        self._paged: list[Range] = []
        shared = shared_mappings()
        read_only = _merged(_mappings(b"r--s", b"r--p"), 0)
        for start, stop in _merged(ranges, 0):
            inner = (start + -start % PAGE_BYTES, stop - stop % PAGE_BYTES)
            if stop <= _end_of_last(read_only, start + 1):
                continue
            if not _has_page_map() or start < _end_of_last(shared, stop):
                self._shared.append((start, stop))
            elif stop - start < max(MIN_PAGED_BYTES, 2 * PAGE_BYTES):
                self._small.append((start, stop))
            else:
                self._paged.append(inner)
                self._small += [(start, inner[0]), (inner[1], stop)]
        self.num_summed_bytes = sum(stop - start for start, stop in self._shared)
        bounds_R2 = np.array([*self._paged, *self._small], np.int64).reshape(-1, 2)
        pages_R2 = (bounds_R2 + np.array([0, PAGE_BYTES - 1])) // PAGE_BYTES
        self._runs = _merged(map(tuple, pages_R2.tolist()), MAX_GAP_PAGES)
        runs = np.array(self._runs, np.int64).reshape(-1, 2)
        ends = np.cumsum(runs[:, 1] - runs[:, 0])
        run_R = np.searchsorted(runs[:, 0], pages_R2[:, 0], "right") - 1
        self._places_R2 = pages_R2 + (ends - runs[:, 1])[run_R, None]  # in the pages of all runs
        self._was_written_R = np.zeros(len(bounds_R2), bool)
        self._shared_sums: list[int] = []
        self._small_sums: list[int] = []

    def prepare(self) -> None:
        """Record the contents."""
        self._shared_sums = [*map(_checksum, self._shared)]
        self._small_sums = [*map(_checksum, self._small)]

    def start(self) -> None:
        """Begin to watch the pages."""
        _check_before_forks()
        _started.add(self)

    def changed_address(self) -> int | None:
        """Return the start of a range that may have changed, or None if none has."""
        self.note_writes()
        for number in np.flatnonzero(self._was_written_R).tolist():
            small = number - len(self._paged)
            if small < 0:
                return self._paged[number][0]
            if _checksum(self._small[small]) != self._small_sums[small]:
                return self._small[small][0]
        pairs = zip(self._shared, self._shared_sums, strict=True)
        return next((each[0] for each, known in pairs if _checksum(each) != known), None)

    def note_writes(self) -> None:
        """Remember which ranges have pages that were written."""
        if not self._runs:
            return
        written_P = _written_P(self._runs)
        # A page also looks written while the kernel moves it in order to compact memory.
        for wait_s in MOVE_WAITS_S:
            is_new_R = self._ranges_with_R(written_P) & ~self._was_written_R
            if not is_new_R[: len(self._paged)].any():
                break
            time.sleep(wait_s)
            written_P &= _written_P(self._runs)
        self._was_written_R |= self._ranges_with_R(written_P)

    def _ranges_with_R(self, chosen_P: NDArray[np.bool_]) -> NDArray[np.bool_]:
        counts_P = np.concatenate([[0], np.cumsum(chosen_P)])
        first_R, last_R = counts_P[self._places_R2].T
        found_R: NDArray[np.bool_] = last_R > first_R
        return found_R


def shared_mappings() -> list[Range]:
    """Return the memory in which other processes or files receive this process's writes."""
    return _mappings(b"rw-s")


def semaphore_mappings() -> list[Range]:
    """Return the shared memory that holds the locks of `multiprocessing`."""
    return _mappings(b"rw-s", path=b" /dev/shm/sem.")


def _mappings(*permissions: bytes, path: bytes = b"") -> list[Range]:
    lines = (line.split(None, 2) for line in (OWN_PROCESS / "maps").read_bytes().splitlines())
    found = [
        words[0].split(b"-") for words in lines if words[1] in permissions and path in words[2]
    ]
    return [(int(start, 16), int(stop, 16)) for start, stop in found]


def _end_of_last(mappings: list[Range], address: int) -> int:
    """Return the end of the last mapping that starts before an address, or 0."""
    place = bisect.bisect_left(mappings, (address, 0))
    return mappings[place - 1][1] if place else 0


@functools.cache
def _check_before_forks() -> None:
    """Look at the pages before any further fork, which makes all of them shared again."""
    os.register_at_fork(before=_note_all_writes, after_in_child=_started.clear)


def _note_all_writes() -> None:
    for watch in list(_started):
        watch.note_writes()


@functools.cache
def _has_page_map() -> bool:
    """Return whether the kernel reports a page that was just written. Some sandboxes do not."""
    written = np.ones(2 * PAGE_BYTES, np.uint8)
    page = written.ctypes.data // PAGE_BYTES + 1
    try:
        return bool(_written_P([(page, page + 1)]).any())
    except OSError:
        return False


def _written_P(runs: Iterable[tuple[int, int]]) -> NDArray[np.bool_]:
    with (OWN_PROCESS / "pagemap").open("rb", buffering=0) as file:
        parts = [os.pread(file.fileno(), 8 * (stop - first), 8 * first) for first, stop in runs]
    flags_P = np.frombuffer(b"".join(parts), np.uint64)
    is_private_P = flags_P & (_PRESENT | _FILE | _EXCLUSIVE) == _PRESENT | _EXCLUSIVE
    written_P: NDArray[np.bool_] = is_private_P | (flags_P & _SWAPPED != 0)
    return written_P


def _checksum(addresses: Range) -> int:
    start, stop = addresses
    return zlib.crc32(memoryview((ctypes.c_char * (stop - start)).from_address(start)))


def _merged(ranges: Iterable[Range], max_gap: int) -> list[Range]:
    """Sort ranges, and join those that are close.

    >>> _merged([(9, 10), (0, 4), (1, 2), (5, 6)], max_gap=1)
    [(0, 6), (9, 10)]
    """
    merged: list[Range] = []
    for start, stop in sorted(ranges):
        if merged and start <= merged[-1][1] + max_gap:
            merged[-1] = (merged[-1][0], max(stop, merged[-1][1]))
        else:
            merged.append((start, stop))
    return merged
