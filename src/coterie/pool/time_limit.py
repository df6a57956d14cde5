"""Measures how long a job has run, within its own process, so that the limit needs no pool."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from coterie.errors import CoterieError
from coterie.machine.files.atomic_file import atomic_write

USED_FILE = "used-s"
RECORD_S = 10.0
RETRY_S = 1.0


@contextmanager
def limiting_time(folder: Path, limit_s: float | None, end: Callable[[], object]) -> Iterator[None]:
    """Call `end` once this start and the earlier ones of a job have together reached a limit."""
    if limit_s is None:
        yield
        return
    path = folder / USED_FILE
    began_s = time.monotonic()
    with suppress(OSError, ValueError):
        began_s -= float(path.read_bytes())
    is_over = threading.Event()

    def record() -> None:
        with suppress(OSError), atomic_write(path) as temporary:
            temporary.write_text(repr(time.monotonic() - began_s), "ascii")

    def watch() -> None:
        while not is_over.wait(min(RECORD_S, max(RETRY_S, began_s + limit_s - time.monotonic()))):
            record()
            if time.monotonic() >= began_s + limit_s:
                with suppress(CoterieError, OSError):  # The queue's disk may be full for a while.
                    end()

    thread = threading.Thread(target=watch, daemon=True)
    thread.start()
    try:
        yield
    finally:
        is_over.set()
        thread.join()
        record()


def forget_used_time(folder: Path) -> None:
    (folder / USED_FILE).unlink(missing_ok=True)
