"""Holds a file's content until it is written or sent: in memory if it fits, or else on disk."""

from __future__ import annotations

import tempfile
import threading
import weakref
from bisect import bisect_right
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, suppress
from itertools import accumulate
from typing import Protocol, runtime_checkable

from coterie.machine.compute.memory_limit import own_limit_bytes, peak_resident_bytes
from coterie.machine.limits.resources import memory_available_bytes

MAX_MEMORY_BYTES = 32 << 20  # Up to this size, a copy stays in memory even if memory is short.
MAX_MEMORY_FRACTION = 0.25  # The rest is left for the next step, and for other copies.
BLOCK_BYTES = 1 << 20

Parts = Sequence[memoryview]  # the header of a file, and then the memory of each tensor


class MemoryData:
    """Bytes in several buffers, which may also be parts of other files."""

    def __init__(self, parts: Parts) -> None:
        self._parts = parts
        self._starts = [0, *accumulate(map(len, parts))]

    def __len__(self) -> int:
        return self._starts[-1]

    def blocks(self) -> Iterator[memoryview]:
        """Iterate over the bytes in order."""
        return iter(self._parts)

    def read(self, span: range) -> memoryview:
        """Return a span that lies within one part."""
        index = bisect_right(self._starts, span.start) - 1
        return self._parts[index][span.start - self._starts[index] :][: len(span)]


class SpooledData:
    """Bytes in an unnamed temporary file, which is deleted with this object or its process."""

    def __init__(self, parts: Parts) -> None:
        self._lock = threading.Lock()
        with ExitStack() as stack:
            self._file = stack.enter_context(tempfile.TemporaryFile())
            self._file.writelines(parts)
            self._file.flush()
            self._num_bytes = self._file.tell()
            weakref.finalize(self, stack.pop_all().close)

    def __len__(self) -> int:
        return self._num_bytes

    def blocks(self) -> Iterator[bytes]:
        """Yield the bytes in order."""
        for start in range(0, self._num_bytes, BLOCK_BYTES):
            yield self.read(range(start, start + BLOCK_BYTES))

    def read(self, span: range) -> bytes:
        """Return a span of the bytes."""
        with self._lock:
            self._file.seek(span.start)
            return self._file.read(len(span))


@runtime_checkable
class StreamedData(Protocol):
    """The content of a file that need not be in memory."""

    def __len__(self) -> int: ...

    def blocks(self) -> Iterator[bytes | memoryview]:
        """Iterate over the bytes in order."""


class SeekableData(StreamedData, Protocol):
    """The content of a file that can be read in any order."""

    def read(self, span: range) -> bytes | memoryview:
        """Return a span of the bytes."""


FileData = bytes | StreamedData


def copy_parts(parts: Parts) -> FileData:
    """Return a copy of a file. A large copy goes to disk if memory is short.

    >>> copy_parts([memoryview(b"head"), memoryview(b"er")])
    b'header'
    """
    if sum(map(len, parts)) <= MAX_MEMORY_BYTES:
        return b"".join(parts)
    copies = copy_to_memory({"": parts})
    return copies[""] if copies else copy_to_disk(parts)


def copy_to_disk(parts: Parts) -> SeekableData:
    """Return a copy in the temporary folder, or in memory if that folder is full."""
    with suppress(OSError):
        return SpooledData(parts)
    return MemoryData([memoryview(b"".join(parts))])


def copy_to_memory(files: Mapping[str, Parts]) -> dict[str, MemoryData] | None:
    """Copy files, or return None if memory is short. Shared tensors are copied only once."""
    import numpy as np  # It copies into huge pages and without the GIL, but is slow to import.

    def place(part: memoryview) -> tuple[int, int]:
        return np.frombuffer(part, np.uint8).ctypes.data, len(part)

    distinct = {place(part): part for parts in files.values() for part in parts}
    num_bytes = sum(map(len, distinct.values()))
    if num_bytes > MAX_MEMORY_BYTES and not has_memory_for(num_bytes):
        return None
    buffer = np.empty(num_bytes, np.uint8)
    start = 0
    checked = 0
    copies = {}
    for key, part in distinct.items():
        if start > checked + MAX_MEMORY_BYTES:  # Other agents may be copying at the same time.
            checked = start
            if not has_memory_for(num_bytes - start // 2):
                return None
        copy = buffer[start : start + len(part)]
        start = start + len(part)
        copy[:] = np.frombuffer(part, np.uint8)
        copies[key] = copy.data
    return {name: MemoryData([copies[place(p)] for p in parts]) for name, parts in files.items()}


def has_memory_for(num_bytes: int) -> bool:
    """Return whether a copy leaves ample memory for training, also within `--memory`."""
    free_bytes = memory_available_bytes()
    if (limit_bytes := own_limit_bytes()) is not None:
        free_bytes = min(free_bytes, limit_bytes - peak_resident_bytes())
    return num_bytes <= MAX_MEMORY_FRACTION * free_bytes


def blocks_of(data: FileData | memoryview) -> Iterator[bytes | memoryview]:
    """Iterate over the content in blocks, without loading more of it into memory."""
    if isinstance(data, StreamedData):
        return data.blocks()
    return iter([data])
