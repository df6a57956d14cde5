"""Stores until when the owner of this machine wants none of its devices to be lent."""

from __future__ import annotations

import math
import time
from pathlib import Path

from coterie.machine.files.atomic_file import atomic_write
from coterie.machine.host.identity import config_folder, machine_id

OPEN_ENDED = "paused by its owner"


def lending_folder() -> Path:
    """Return the folder for this machine's pause and agents. Machines may share a home folder."""
    return config_folder() / f"lending-{machine_id()}"


def set_pause(until_s: float) -> None:
    """Pause until a Unix time, which may be infinite. A time in the past ends the pause."""
    lending_folder().mkdir(mode=0o700, parents=True, exist_ok=True)
    with atomic_write(lending_folder() / "pause", is_durable=True, is_secret=True) as temporary:
        temporary.write_text(repr(until_s))


def describe_pause() -> str:
    """Return a phrase such as "paused until 18:00", or "" if this machine is not paused."""
    try:
        until_s = float((lending_folder() / "pause").read_bytes())
        if (remaining_s := until_s - time.time()) <= 0:
            return ""
        form = "%H:%M" if remaining_s < 20 * 3600 else "%Y-%m-%d %H:%M"
        if math.isfinite(until_s):
            return f"paused until {time.strftime(form, time.localtime(until_s))}"
    except FileNotFoundError, NotADirectoryError:
        return ""
    except OSError, ValueError, OverflowError:
        return OPEN_ENDED  # The owner has asked for a pause, although its end is unreadable.
    return OPEN_ENDED
