"""Shows the progress of slow work on data, which happens before a run has its own screen."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from coterie.runs.log.event_text import printable

QUIET_S = 2.0
TERMINAL_INTERVAL_S = 0.2
LOG_INTERVAL_S = 10.0


@contextmanager
def progress(
    text: str, total: int, note: Callable[[], str] = str
) -> Iterator[Callable[[int], None]]:
    """Yield a function that counts finished work. Work that ends quickly prints nothing."""
    is_terminal = sys.stderr.isatty()
    done, due_s = 0, time.monotonic() + QUIET_S
    line = ""

    def advance(amount: int) -> None:
        nonlocal done, due_s, line
        done += amount
        if (now_s := time.monotonic()) >= due_s:
            due_s = now_s + (TERMINAL_INTERVAL_S if is_terminal else LOG_INTERVAL_S)
            width = len(line)
            line = printable(
                f"{text}: {done / total:.0%}" if 0 < done <= total else f"{text}: {done:,}"
            )
            line = (line + note()).ljust(width * is_terminal)
            print(line, end="\r" if is_terminal else "\n", file=sys.stderr, flush=True)

    try:
        yield advance
    finally:
        if line and is_terminal:
            print(" " * len(line), end="\r", file=sys.stderr, flush=True)
