"""Tells a run, also in a child process, when the user's command has started."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from contextlib import contextmanager

VARIABLE = "COTERIE_BEGAN_S"


@contextmanager
def timing_command() -> Iterator[None]:
    """Count the command's age from the start of its imports."""
    os.environ[VARIABLE] = str(time.monotonic() - time.process_time())
    try:
        yield
    finally:
        os.environ.pop(VARIABLE, None)


def command_age_s() -> float:
    """Return the time since the command has started, or 0 if it is not timed."""
    now_s = time.monotonic()
    return max(0.0, now_s - float(os.environ.get(VARIABLE, now_s)))
