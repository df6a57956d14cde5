"""Holds a file's content until it is written or sent: in memory if small, and otherwise on disk."""

from __future__ import annotations

import io
import tempfile
import threading
import weakref
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, suppress
from typing import Protocol, runtime_checkable

MAX_MEMORY_BYTES = 32 << 20
BLOCK_BYTES = 1 << 20


class SpooledData:
    """Bytes in an unnamed temporary file, which is deleted with this object or its process."""

    def __init__(self, parts: Sequence[memoryview]) -> None:
        with ExitStack() as stack:
            self._file = stack.enter_context(tempfile.TemporaryFile())
            self._file.writelines(parts)
            self._file.flush()
            self._num_bytes = self._file.tell()
            weakref.finalize(self, stack.pop_all().close)

    def __len__(self) -> int:
        return self._num_bytes

    def blocks(self) -> Iterator[bytes]:
        """Yield the bytes in order. This is not thread-safe."""
        for start in range(0, self._num_bytes, BLOCK_BYTES):
            self._file.seek(start)
            yield self._file.read(BLOCK_BYTES)


class SpooledChunks:
    """The numbered chunks of a file, kept in a temporary file unless that is full.

    >>> data = SpooledChunks()
    >>> data.add(1, b"er"), data.add(0, b"head"), b"".join(data.blocks())
    (1, 2, b'header')
    """

    def __init__(self) -> None:
        # Each chunk's bytes, or their position in the file.
        self._chunks: dict[int, bytes | range] = {}
        self._lock = threading.Lock()  # one thread may write a checkpoint that another one sends
        self._file: io.FileIO | None = None
        with suppress(OSError), ExitStack() as stack:
            self._file = stack.enter_context(tempfile.TemporaryFile(buffering=0))
            weakref.finalize(self, stack.pop_all().close)

    def __len__(self) -> int:
        return sum(map(len, self._chunks.values()))

    def add(self, index: int, chunk: bytes) -> int:
        """Add or replace a chunk, and return the number of chunks."""
        self._chunks[index] = chunk
        with self._lock, suppress(OSError):
            if self._file is not None:
                start = self._file.seek(0, io.SEEK_END)
                if self._file.write(chunk) == len(chunk):
                    self._chunks[index] = range(start, start + len(chunk))
        return len(self._chunks)

    def blocks(self) -> Iterator[bytes]:
        """Yield the bytes in order."""
        for _, chunk in sorted(self._chunks.items()):
            yield chunk if isinstance(chunk, bytes) else self._read(chunk)

    def _read(self, place: range) -> bytes:
        assert self._file is not None
        with self._lock:
            self._file.seek(place.start)
            return self._file.read(len(place))


@runtime_checkable
class StreamedData(Protocol):
    """The content of a file that need not be in memory."""

    def __len__(self) -> int: ...

    def blocks(self) -> Iterator[bytes | memoryview]:
        """Iterate over the bytes in order."""


FileData = bytes | StreamedData


def copy_parts(parts: Sequence[memoryview]) -> FileData:
    """Return a joined copy of the parts. Large copies go to disk if there is space.

    >>> copy_parts([memoryview(b"head"), memoryview(b"er")])
    b'header'
    """
    if sum(map(len, parts)) > MAX_MEMORY_BYTES:
        with suppress(OSError):
            return SpooledData(parts)
    return b"".join(parts)


def blocks_of(data: FileData | memoryview) -> Iterator[bytes | memoryview]:
    """Iterate over the content in blocks, without loading more of it into memory."""
    if isinstance(data, StreamedData):
        return data.blocks()
    return iter([data])
