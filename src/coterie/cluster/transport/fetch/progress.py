"""Checks that a transfer fits on the disk, and prints its progress."""

from __future__ import annotations

import errno
import os
import shutil
import sys
import time
from pathlib import Path

from coterie.errors import JobError, format_size
from coterie.runs.log.event_text import printable

INTERVAL_S = 5.0
RESERVED_BYTES = 64 << 20  # so that logs and checkpoints can still be written


def check_free_space(folder: Path, num_bytes: int, what: str, remedy: str) -> None:
    """Raise JobError if the disk of a folder has no room for so many more bytes."""
    free_bytes = shutil.disk_usage(folder).free
    if num_bytes and free_bytes < (needed_bytes := num_bytes + min(num_bytes, RESERVED_BYTES)):
        raise JobError(
            f"Receiving {what} needs {format_size(needed_bytes, 'MB')} in {folder}, but only "
            f"{format_size(free_bytes, 'MB')} are free. {remedy}"
        ) from OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


class TransferProgress:
    """Prints a line at the start, every few seconds, and at the end."""

    def __init__(self, what: str, total_bytes: int) -> None:
        self._what = what
        self._total_bytes = total_bytes
        self._done_bytes = 0
        self._began_s = self._printed_s = time.monotonic()
        if total_bytes:
            _print(f"receiving {what}: {_size(total_bytes)}")

    def add(self, num_bytes: int) -> None:
        """Count bytes that have arrived."""
        self._done_bytes += num_bytes
        now_s = time.monotonic()
        total = _size(self._total_bytes)
        if self._done_bytes >= self._total_bytes:
            _print(f"received {self._what}: {total} in {now_s - self._began_s:.1f} s")
        elif now_s - self._printed_s >= INTERVAL_S:
            self._printed_s, fraction = now_s, self._done_bytes / self._total_bytes
            left_s = (now_s - self._began_s) * (1 / fraction - 1)
            _print(f"receiving {self._what}: {fraction:.0%} of {total}, {left_s:.0f} s left")


def _size(num_bytes: int) -> str:
    return format_size(num_bytes, "MB" if num_bytes >= 1e6 else "kB")


def _print(line: str) -> None:
    sys.stderr.write(f"{printable(line)}\n")  # Unlike print, it keeps other threads' lines out.
