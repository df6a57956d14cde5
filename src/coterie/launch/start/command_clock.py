"""Tells a run, also in a child process, when the user's command has started."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from contextlib import contextmanager

VARIABLE = "COTERIE_BEGAN_S"
GROUP_VARIABLE = "COTERIE_GROUP_BEGAN_S"


@contextmanager
def timing_command() -> Iterator[None]:
    """Count the command's age from the start of its imports."""
    os.environ[VARIABLE] = str(time.monotonic() - time.process_time())
    try:
        yield
    finally:
        os.environ.pop(VARIABLE, None)
        os.environ.pop(GROUP_VARIABLE, None)


def note_group_start() -> None:
    """Record when a group's processes begin to start, which one agent would not wait for."""
    if VARIABLE in os.environ:
        os.environ.setdefault(GROUP_VARIABLE, str(time.monotonic()))


def command_age_s() -> float:
    """Return the time since the command has started, or 0 if it is not timed."""
    return _age_s(VARIABLE)


def group_age_s() -> float:
    """Return the time since `note_group_start`, or 0 if the command is not timed."""
    return _age_s(GROUP_VARIABLE)


def _age_s(variable: str) -> float:
    now_s = time.monotonic()
    return max(0.0, now_s - float(os.environ.get(variable, now_s)))
