"""Writes the compacted copy of a growing event log in a thread, so that training never waits."""

from __future__ import annotations

import os
import shutil
import threading
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO

from coterie.runs.log.compaction import compact, find_extent

MIN_BYTES = 1 << 20  # A smaller log is not examined.
GROWTH_FACTOR = 1.2  # between two examinations, which bounds their total cost
UNUSABLE_LINE = (ValueError, TypeError, LookupError, ArithmeticError)


class Compactor:
    """Prepares a copy of a log beside it. The log is untouched until `replace_log` is called."""

    def __init__(self, path: Path) -> None:
        self._path = path.resolve()
        # The name is fixed, so that the next copy replaces one that a crash has left.
        self._copy = self._path.with_name(f".{self._path.name}.00000000.partial")
        self._thread: threading.Thread | None = None
        self._is_cancelled = False
        self._due_bytes: float = MIN_BYTES
        self._copied_bytes = 0  # how much of the log the finished copy stands for

    def is_ready(self, size_bytes: int) -> bool:
        """Return whether a copy is finished. Start one if the log has grown enough."""
        if self._thread is not None and self._thread.is_alive():
            return False
        if not self._copied_bytes and size_bytes >= self._due_bytes:
            self._due_bytes = GROWTH_FACTOR * size_bytes
            thread = threading.Thread(target=self._write_copy, args=(size_bytes,), daemon=True)
            with suppress(RuntimeError):  # The process has reached its limit of threads.
                thread.start()
                self._thread = thread
            return False
        return self._copied_bytes > 0

    def replace_log(self) -> None:
        """Add the newest events to the copy, and rename it. The log must be closed meanwhile."""
        try:
            with self._path.open("rb") as log, self._copy.open("r+b") as copy:
                log.seek(self._copied_bytes)
                copy.seek(0, os.SEEK_END)
                shutil.copyfileobj(log, copy)
                self._copied_bytes, size_bytes = log.tell(), copy.tell()
        except OSError:
            self._discard()
            return
        # Windows refuses while a reader has the log open. The next event tries again.
        with suppress(OSError):
            os.replace(self._copy, self._path)
            self._copied_bytes = 0
            self._due_bytes = max(MIN_BYTES, GROWTH_FACTOR * size_bytes)

    def wait(self) -> None:
        """Wait until the copy that is being written, if any, is finished."""
        if self._thread is not None:
            self._thread.join()

    def close(self) -> None:
        """Give up an unfinished copy."""
        self._is_cancelled = True
        self.wait()
        if self._copied_bytes:
            self._discard()

    def _write_copy(self, size_bytes: int) -> None:
        try:
            with self._path.open("rb") as log:
                if (extent := find_extent(self._lines(log, size_bytes))) is None:
                    return
                with self._copy.open("wb") as copy:
                    shutil.copymode(self._path, self._copy)
                    copy.writelines(compact(self._lines(log, size_bytes), extent))
                    copy.flush()
                    os.fsync(copy.fileno())
            self._copied_bytes = size_bytes
        except (OSError, *UNUSABLE_LINE):  # A full disk or an edited log must not end the run.
            self._discard()

    def _lines(self, log: BinaryIO, size_bytes: int) -> Iterator[bytes]:
        log.seek(0)
        while size_bytes > 0:
            if self._is_cancelled or not (line := log.readline()):
                raise InterruptedError
            size_bytes -= len(line)
            yield line

    def _discard(self) -> None:
        self._copied_bytes = 0
        with suppress(OSError):
            self._copy.unlink()
