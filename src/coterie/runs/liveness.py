"""A file that a command's main loop touches, so that a container's health check sees it hang."""

from __future__ import annotations

import os
import time
from contextlib import suppress
from pathlib import Path

from coterie.errors import JobError

VARIABLE = "COTERIE_HEALTH_FILE"


def mark_alive() -> None:
    """Note that the loop has turned, if the environment names a file for that."""
    if name := os.environ.get(VARIABLE):
        with suppress(OSError):
            Path(name).touch()


def clear_mark() -> None:
    """Note that no loop runs, whose silence would mean anything."""
    if name := os.environ.get(VARIABLE):
        with suppress(OSError):
            if not os.path.getsize(name):  # else it is somebody's file, named by mistake
                os.unlink(name)


def silence_s() -> float | None:
    """Seconds since the loop has turned; None if none runs."""
    name = os.environ.get(VARIABLE)
    if not name or not os.access(Path(name).parent, os.W_OK):
        raise JobError(
            f"expected a file that can be written in {VARIABLE}, found {name or 'none'}; set it, "
            "for the command that is checked too"
        )
    try:
        return max(0.0, time.time() - os.path.getmtime(name))
    except FileNotFoundError:
        return None
