"""Reads parts of files without mapping them, because mapped pages count as a process's memory."""

from __future__ import annotations

import io
import os
import tempfile
import threading
import weakref
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple, Protocol

from coterie.errors import CheckpointError
from coterie.machine.files.shared_reads import open_shared


class ByteSource(Protocol):
    """Bytes that can be read at any position."""

    def read_into(self, start: int, buffer: memoryview) -> None:
        """Fill the buffer with the bytes from `start` on."""


class LocalFile:
    """An open file that threads can share. It stays readable when its path is replaced."""

    def __init__(self, file: io.BufferedIOBase, name: str) -> None:
        self._file = file
        self._name = name
        self._lock = threading.Lock()
        self._modified_ns = None if file.writable() else os.fstat(file.fileno()).st_mtime_ns
        weakref.finalize(self, file.close)

    def __str__(self) -> str:
        return self._name

    @property
    def num_bytes(self) -> int:
        """The size of the file."""
        return os.fstat(self._file.fileno()).st_size

    @classmethod
    def open(cls, path: Path) -> LocalFile:
        """Open a file for reading."""
        return cls(path.open("rb"), str(path))

    @classmethod
    def temporary(cls, folder: Path) -> LocalFile:
        """Create an unnamed file on the disk of `folder`, which is deleted with this object."""
        return cls(tempfile.TemporaryFile(dir=folder), f"A temporary file in {folder}")

    def read_into(self, start: int, buffer: memoryview) -> None:
        """Fill the buffer with the bytes from `start` on."""
        with self._lock:
            self._file.seek(start)
            if self._file.readinto(buffer) != len(buffer):
                raise CheckpointError(f"{self} is truncated. Copy or download it again.")
        if self._modified_ns not in (None, os.fstat(self._file.fileno()).st_mtime_ns):
            raise CheckpointError(f"{self} has changed while it was in use. Run the command again.")

    def append(self, data: memoryview) -> int:
        """Write bytes at the end of the file, and return their position."""
        with self._lock:
            start = self._file.seek(0, io.SEEK_END)
            self._file.write(data)
            self._file.flush()
        return start


class ByteRange(NamedTuple):
    """Consecutive bytes of a source, of a file that is opened for each read, or of memory."""

    source: ByteSource | Path | bytes
    start: int
    num_bytes: int

    @classmethod
    def of(cls, source: LocalFile | bytes) -> ByteRange:
        """Return the range that covers a whole source."""
        return cls(source, 0, len(source) if isinstance(source, bytes) else source.num_bytes)

    def read(self) -> bytes:
        """Return the bytes. A path or memory that ends early gives fewer than `num_bytes`."""
        if isinstance(self.source, bytes):
            return self.source[self.start : self.start + self.num_bytes]
        if isinstance(self.source, Path):
            with open_shared(self.source) as file:
                file.seek(self.start)
                return file.read(self.num_bytes)
        self.source.read_into(self.start, buffer := memoryview(bytearray(self.num_bytes)))
        return bytes(buffer)


def read_ranges(ranges: Iterable[ByteRange]) -> bytes:
    """Return the concatenated bytes of several ranges."""
    return b"".join(each.read() for each in ranges)


def split_ranges(ranges: Iterable[ByteRange], block_bytes: int) -> list[list[ByteRange]]:
    """Divide concatenated ranges into blocks, of which only the last one may be shorter.

    >>> ranges = map(ByteRange.of, [b"a", b"", b"bcdef", b"g"])
    >>> [read_ranges(block) for block in split_ranges(ranges, 3)]
    [b'abc', b'def', b'g']
    """
    blocks: list[list[ByteRange]] = []
    free_bytes = 0
    for each in ranges:
        start, stop = each.start, each.start + each.num_bytes
        while start < stop:
            if not free_bytes:
                blocks.append([])
                free_bytes = block_bytes
            num_bytes = min(free_bytes, stop - start)
            blocks[-1].append(ByteRange(each.source, start, num_bytes))
            start = start + num_bytes
            free_bytes = free_bytes - num_bytes
    return blocks
