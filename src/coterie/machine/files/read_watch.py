"""Shows whether any process has read certain files, in any programming language.

Linux queues an event before the call that causes it returns. Whoever holds a file's content has
therefore left a trace. Other systems offer nothing like it without privileges.
"""

from __future__ import annotations

import ctypes
import os
import struct
import sys
from collections.abc import Iterator
from contextlib import suppress

_ACCESS = 0x1
_MODIFY = 0x2
_CLOSE_WRITE = 0x8
_CLOSE_NO_WRITE = 0x10
_OPEN = 0x20
_OVERFLOW = 0x4000
_EVENTS = _ACCESS | _MODIFY | _CLOSE_WRITE | _CLOSE_NO_WRITE | _OPEN
_EVENT = struct.Struct("iI8x")  # The events of a file have no name.
_BUFFER_BYTES = 1 << 16


class ReadWatch:
    """Watches the present content of files with inotify, until something changes that content."""

    def __init__(self) -> None:
        self._descriptor = -1
        self._paths: dict[int, set[str]] = {}  # by the number of their watch
        self._open: set[int] = set()

    def add(self, path: str) -> bool:
        """Watch a file, and return whether this system can do that."""
        if sys.platform != "linux":
            return False
        library = ctypes.CDLL(None)
        if self._descriptor < 0:
            self._descriptor = library.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC)
        number = library.inotify_add_watch(self._descriptor, os.fsencode(path), _EVENTS)
        if number >= 0:
            self._paths.setdefault(number, set()).add(path)
        return bool(number >= 0)

    def take_reads(self) -> set[str]:
        """Return the files that have been read since the last call."""
        paths = set[str]()
        for number, kind in self._events():
            if kind & _OVERFLOW:
                paths.update(*self._paths.values())
            elif kind & _MODIFY:
                self._paths.pop(number, None)
                ctypes.CDLL(None).inotify_rm_watch(self._descriptor, number)
            elif kind & (_ACCESS | _CLOSE_NO_WRITE):
                paths.update(self._paths.get(number, ()))
            if kind & _OPEN:
                self._open.add(number)
            else:
                self._open.discard(number)
        return paths

    def open_paths(self) -> set[str]:
        """Return the open files without a read so far, which may be mapped into memory."""
        return {path for number in self._open for path in self._paths.get(number, ())}

    def close(self) -> None:
        """Stop watching all files."""
        if self._descriptor >= 0:
            os.close(self._descriptor)
        self._descriptor = -1
        self._paths.clear()

    def _events(self) -> Iterator[tuple[int, int]]:
        with suppress(BlockingIOError):
            while self._descriptor >= 0:
                yield from _EVENT.iter_unpack(os.read(self._descriptor, _BUFFER_BYTES))
