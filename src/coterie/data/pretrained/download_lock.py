"""Lets one process at a time download into a folder of the cache."""

from __future__ import annotations

import os
import socket
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING

from coterie.data.pretrained.model_cache import transfer_lock
from coterie.errors import JobError

if TYPE_CHECKING:
    from filelock import BaseFileLock

POLL_S = 2.0
MAX_SILENT_POLLS = 30


@contextmanager
def download_lock(folder: Path, variable: str = "HF_ASSETS_CACHE") -> Iterator[None]:
    """Hold a folder's lock, and show those who wait for it that this process is alive.

    Raises JobError if its holder is suspended or gone. The lock cannot be taken from such a holder,
    because it might continue to write. The error suggests the `variable` that moves the folder.
    """
    lock = transfer_lock(folder)
    holder = folder.with_suffix(".holder")
    released = threading.Event()
    _acquire(lock, holder, folder, variable)
    thread = threading.Thread(target=_touch_until, args=(holder, released), daemon=True)
    try:
        with suppress(OSError):  # The download explains what is wrong with the disk.
            holder.write_text(f"{os.getpid()} on {socket.gethostname()}", encoding="utf-8")
        thread.start()
        yield
    finally:
        released.set()
        with suppress(OSError):
            holder.unlink()
        lock.release()


def _touch_until(holder: Path, released: threading.Event) -> None:
    while not released.wait(POLL_S):
        with suppress(OSError):
            os.utime(holder)


def _acquire(lock: BaseFileLock, holder: Path, folder: Path, variable: str) -> None:
    seen: tuple[str, int] | None = None
    num_silent = 0
    while num_silent < MAX_SILENT_POLLS:
        with suppress(TimeoutError):
            lock.acquire(timeout=POLL_S)
            return
        before, seen = seen, _sign_of_life(holder)
        num_silent = num_silent + 1 if seen == before else 0
        if before is None:
            print(f"Waiting for {seen[0]}, which downloads into {folder}.", file=sys.stderr)
    raise JobError(
        f"Cannot download into {folder}, because {_sign_of_life(holder)[0]} has locked it and has "
        f"not responded for {MAX_SILENT_POLLS * POLL_S:.0f} s. Resume or end that process, or set "
        f"{variable} to another folder."
    )


def _sign_of_life(holder: Path) -> tuple[str, int]:
    try:
        who = holder.read_text(encoding="utf-8", errors="replace")[:100]
        return f"the process {who}", holder.stat().st_mtime_ns
    except OSError:
        return "another process", 0
