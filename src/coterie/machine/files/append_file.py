"""A file that threads and forked processes append to and read, and the disks that suit it."""

from __future__ import annotations

import os
import shutil
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO

import psutil

# What is written there takes memory, or crosses the network again for each read.
NOT_LOCAL_DISKS = frozenset({"tmpfs", "ramfs", "devtmpfs", "nfs", "nfs4", "cifs", "smbfs"})
MIN_RESERVE_BYTES = 1_000_000_000
MAX_RESERVE_BYTES = 10_000_000_000
RESERVE_FRACTION = 0.1


def is_on_local_disk(folder: Path) -> bool:
    """Return False if the system reports that a folder is in memory or on the network."""
    try:
        mounts = psutil.disk_partitions(all=True)
    except OSError:
        return True
    path = folder.resolve()
    kinds = {
        each.mountpoint: each.fstype for each in mounts if path.is_relative_to(each.mountpoint)
    }
    return not kinds or kinds[max(kinds, key=len)] not in NOT_LOCAL_DISKS


def spare_bytes(folder: Path) -> int:
    """Return how much a cache may still write, so that checkpoints and other programs have room."""
    usage = shutil.disk_usage(folder)
    reserve_bytes = min(MAX_RESERVE_BYTES, int(RESERVE_FRACTION * usage.total))
    return usage.free - max(MIN_RESERVE_BYTES, reserve_bytes)


class AppendFile:
    """Wraps an unbuffered file. It never relies on the file's position, which forks share."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        self._locks = {os.getpid(): threading.Lock()}  # A fork may copy a lock while it is held.

    @property
    def num_bytes(self) -> int:
        """The size of the file."""
        return os.fstat(self._file.fileno()).st_size

    def append(self, data: bytes) -> int:
        """Write all of `data` at the end and return its position, or raise OSError."""
        with self._exclusive():
            start = self.num_bytes
            try:
                if self._write(start, data) != len(data):
                    raise OSError("The disk is full.")
            except OSError:
                self._file.truncate(start)
                raise
            return start

    def read(self, start: int, num_bytes: int) -> bytes:
        """Return bytes from a position, which are fewer if the file ends before."""
        if hasattr(os, "pread"):
            return os.pread(self._file.fileno(), num_bytes, start)
        with self._lock():
            self._file.seek(start)
            return self._file.read(num_bytes)

    def truncate(self, num_bytes: int) -> None:
        """Drop everything after the first bytes."""
        with self._exclusive():
            self._file.truncate(num_bytes)

    def close(self) -> None:
        """Close the file. Later calls raise ValueError."""
        with self._lock():
            self._file.close()

    def _write(self, start: int, data: bytes) -> int:
        if hasattr(os, "pwrite"):
            return os.pwrite(self._file.fileno(), data, start)
        self._file.seek(start)
        return self._file.write(data)

    def _lock(self) -> threading.Lock:
        return self._locks.setdefault(os.getpid(), threading.Lock())

    @contextmanager
    def _exclusive(self) -> Iterator[None]:
        with self._lock():
            if sys.platform == "win32":  # It does not fork.
                yield
                return
            import fcntl

            fcntl.lockf(self._file, fcntl.LOCK_EX)  # Unlike `flock`, it excludes forked processes.
            try:
                yield
            finally:
                fcntl.lockf(self._file, fcntl.LOCK_UN)
