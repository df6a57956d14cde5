"""The content of a file that waits to be written or sent: in memory if small, else on disk."""

from __future__ import annotations

import tempfile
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


FileData = bytes | SpooledData | WeightsFile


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
    return data.blocks() if isinstance(data, SpooledData | WeightsFile) else iter([data])
