"""Reads parts of files without mapping them, because mapped pages count as a process's memory."""

from __future__ import annotations

import io
import os
import tempfile
import threading
import weakref
from pathlib import Path
from typing import Protocol

from coterie.errors import CheckpointError


class ByteSource(Protocol):
    """Bytes that can be read at any position."""

    def read_into(self, start: int, buffer: memoryview) -> None:
        """Fill the buffer with the bytes from `start` on."""


class LocalFile:
    """An open file that threads can share. It stays readable when its path is replaced."""

    def __init__(self, file: io.BufferedIOBase, name: str) -> None:
        self._file, self._name, self._lock = file, name, threading.Lock()
        self._modified_ns = None if file.writable() else os.fstat(file.fileno()).st_mtime_ns
        weakref.finalize(self, file.close)

    def __str__(self) -> str:
        return self._name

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
