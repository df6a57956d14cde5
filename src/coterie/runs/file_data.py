"""The content of a file that waits to be written or sent: in memory if small, else on disk."""

from __future__ import annotations

import io
import tempfile
import threading
import weakref
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, suppress

from coterie.runs.weights_file import WeightsFile

MAX_MEMORY_BYTES = 32 << 20
BLOCK_BYTES = 1 << 20


class SpooledData:
    """Bytes in a temporary file without a name, which vanishes with this object or its process."""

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
        """The bytes in order; for one thread at a time."""
        for start in range(0, self._num_bytes, BLOCK_BYTES):
            self._file.seek(start)
            yield self._file.read(BLOCK_BYTES)


class SpooledChunks:
    """Numbered parts of a file, as they arrive: in a temporary file, as far as that takes them.

    >>> data = SpooledChunks()
    >>> data.add(1, b"er"), data.add(0, b"head"), b"".join(data.blocks())
    (1, 2, b'header')
    """

    def __init__(self) -> None:
        self._chunks: dict[int, bytes | range] = {}  # itself, or its place in the file
        self._lock = threading.Lock()  # one thread may write a checkpoint that another one sends
        self._file: io.FileIO | None = None
        with suppress(OSError), ExitStack() as stack:
            self._file = stack.enter_context(tempfile.TemporaryFile(buffering=0))
            weakref.finalize(self, stack.pop_all().close)

    def __len__(self) -> int:
        return sum(map(len, self._chunks.values()))

    def add(self, index: int, chunk: bytes) -> int:
        """Add a part, or replace one; how many there are now."""
        self._chunks[index] = chunk
        with self._lock, suppress(OSError):
            if self._file is not None:
                start = self._file.seek(0, io.SEEK_END)
                if self._file.write(chunk) == len(chunk):
                    self._chunks[index] = range(start, start + len(chunk))
        return len(self._chunks)

    def blocks(self) -> Iterator[bytes]:
        """The bytes in order."""
        for _, chunk in sorted(self._chunks.items()):
            yield chunk if isinstance(chunk, bytes) else self._read(chunk)

    def _read(self, place: range) -> bytes:
        assert self._file is not None
        with self._lock:
            self._file.seek(place.start)
            return self._file.read(len(place))


FileData = bytes | SpooledData | SpooledChunks | WeightsFile


def copy_parts(parts: Sequence[memoryview]) -> FileData:
    """A copy of these parts, joined. It is in memory too where the temporary folder is full.

    >>> copy_parts([memoryview(b"head"), memoryview(b"er")])
    b'header'
    """
    if sum(map(len, parts)) > MAX_MEMORY_BYTES:
        with suppress(OSError):
            return SpooledData(parts)
    return b"".join(parts)


def blocks_of(data: FileData | memoryview) -> Iterator[bytes | memoryview]:
    """The content in order, without holding more of it in memory than is there already."""
    if isinstance(data, SpooledData | SpooledChunks | WeightsFile):
        return data.blocks()
    return iter([data])
