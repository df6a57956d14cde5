"""Locks open files. A lock ends when its file is closed, even by a crash.

Unlike with `filelock`, a file stays readable while it is locked, a lock can be examined without
the right to write, and a child process can keep its parent's lock.
"""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from pathlib import Path

from coterie.machine import windows

# No process inherits a lock on Windows, so a child locks a second byte there.
OWNER_BYTE, CHILD_BYTE = 0, 1


def lock(descriptor: int, is_shared: bool = False, waits: bool = False) -> bool:
    """Lock a file, and return False if somebody else has. Some file systems grant every lock."""
    if sys.platform == "win32":
        is_free = windows.lock_byte(descriptor, OWNER_BYTE, is_shared, waits)
        is_free = is_free and windows.lock_byte(descriptor, CHILD_BYTE, True, waits)
        windows.unlock_byte(descriptor, CHILD_BYTE)
        return is_free
    import fcntl

    kind = fcntl.LOCK_SH if is_shared else fcntl.LOCK_EX
    try:
        fcntl.flock(descriptor, kind if waits else kind | fcntl.LOCK_NB)
    except OSError as error:
        return not isinstance(error, BlockingIOError)
    return True


def keep_parents_lock(path: Path) -> None:
    """Keep a lock, whose descriptor the parent has passed on, for as long as this process runs."""
    if sys.platform == "win32":
        with suppress(OSError):
            windows.lock_byte(os.open(path, os.O_RDONLY), CHILD_BYTE, is_shared=False, waits=True)


def remove_and_unlock(path: Path, descriptor: int) -> None:
    """Delete a locked file, so that no other process locks it in between, and close it."""
    if sys.platform == "win32":  # It refuses to delete a file that anybody has open.
        os.close(descriptor)
    with suppress(OSError):
        path.unlink()
    if sys.platform != "win32":
        os.close(descriptor)
