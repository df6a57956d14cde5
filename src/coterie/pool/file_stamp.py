"""Lets a loop that polls files skip reading those that have not changed."""

from __future__ import annotations

import os
import time
from pathlib import Path

SETTLED_S = 3.0  # Some file systems round times to two seconds, which can hide a second change.


def file_stamp(path: Path | str) -> object:
    """Return a value that equals an earlier one only if the file is unchanged since then."""
    try:
        stat = os.stat(path)
    except OSError:
        return object()
    if time.time() - stat.st_mtime < SETTLED_S:
        return object()
    return stat.st_ino, stat.st_size, stat.st_mtime_ns, stat.st_ctime_ns
