"""Flushes the files that the user's code has left open, and opens files in memory."""

from __future__ import annotations

import gc
import io
import os
import stat
from contextlib import suppress
from typing import IO

COMPRESSING_MODULES = ("gzip", "bz2", "lzma")


def flush_open_files(is_exiting: bool = False) -> None:
    """Flush all regular files. Pipes and sockets are left alone, since they could block."""
    objects = gc.get_objects()
    file_types = {kind for kind in set(map(type, objects)) if issubclass(kind, io.IOBase)}
    files = [each for each in objects if type(each) in file_types]
    # Text files write into compressed ones, and those into binary ones.
    files.sort(key=lambda file: (not isinstance(file, io.TextIOBase), not _is_compressed(file)))
    for file in files:
        with suppress(Exception):  # It may be closed, or of any library's class.
            if file.writable() and stat.S_ISREG(os.fstat(file.fileno()).st_mode):
                file.flush()
                if is_exiting and _is_compressed(file):  # Only closing completes such a file.
                    file.close()


def _is_compressed(file: io.IOBase) -> bool:
    return type(file).__module__ in COMPRESSING_MODULES


def memory_file(name: str) -> IO[bytes] | None:
    """Create an anonymous in-memory file with `memfd_create`, or return None if that is missing."""
    return open(os.memfd_create(name), "r+b", 0) if hasattr(os, "memfd_create") else None
