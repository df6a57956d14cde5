"""A file that a command's main loop touches, so that a container's health check detects hangs."""

from __future__ import annotations

import os
import time
from contextlib import suppress
from pathlib import Path

from coterie.errors import JobError

VARIABLE = "COTERIE_HEALTH_FILE"


def mark_alive() -> None:
    """Touch the health file, if the environment names one."""
    if name := os.environ.get(VARIABLE):
        with suppress(OSError):
            Path(name).touch()


def clear_mark() -> None:
    """Remove the health file, because no main loop is running."""
    if name := os.environ.get(VARIABLE):
        with suppress(OSError):
            if not os.path.getsize(name):  # a file with content is the user's, named by mistake
                os.unlink(name)


def silence_s() -> float | None:
    """Return the time since the main loop touched the file, or None if no loop is running."""
    name = os.environ.get(VARIABLE)
    if not name or not os.access(Path(name).parent, os.W_OK):
        raise JobError(
            f"{VARIABLE} must name a file that can be written, but it is {name or 'not set'}. Set "
            "it both for the health check and for the command that is checked."
        )
    try:
        return max(0.0, time.time() - os.path.getmtime(name))
    except FileNotFoundError:
        return None


def file_age_s(path: Path) -> float:
    """Return the seconds since a file was last written."""
    return time.time() - path.stat().st_mtime
