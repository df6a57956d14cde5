"""Stops a run that another process owns, and says whether that run keeps its progress."""

from __future__ import annotations

import json
import os
import signal
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil

from coterie.machine.processes.signals import send_signal
from coterie.runs.folder.find_run import EVENTS_FILE, SERVER_FILE
from coterie.runs.folder.requests import take_request
from coterie.runs.folder.run_lock import LOCK_FILE, find_user
from coterie.runs.log.event_text import Event

POLL_S = 0.1
REQUEST_S = 5.0  # after which a command that does not train or serve receives SIGTERM
TAIL_BYTES = 1 << 20  # of a log. A run that trains reports its progress twice a second.


def await_stop(folder: Path, user: Mapping[str, Any]) -> None:
    """Wait until the user of a run folder has followed a request to stop."""
    takes_requests = (folder / "job.yaml").exists() or (folder / SERVER_FILE).exists()
    due_s = time.monotonic() + REQUEST_S
    while find_user(folder) == user:
        is_due = not takes_requests and time.monotonic() > due_s
        if is_due and _has_lock(user.get("pid", 0), folder) and take_request(folder, "stop"):
            send_signal(user["pid"], signal.SIGTERM)
        time.sleep(POLL_S)


def _has_lock(pid: int, folder: Path) -> bool:
    """Check a process ID, which may come from another machine or container."""
    with suppress(psutil.Error):
        paths = [Path(each.path) for each in psutil.Process(pid).open_files()]
        return folder.resolve() / LOCK_FILE in paths
    return False


def can_save_script(progress: Event) -> bool:
    """Return whether Coterie can save a script's state, given its last `progress` event.

    >>> can_save_script({"steps": 40, "can_resume": True}), can_save_script({})
    (True, False)
    """
    return bool(progress.get("can_resume") and progress.get("steps"))


def last_progress(folder: Path) -> Event:
    """Return the last `progress` event near the end of a run's log, or an empty one."""
    with suppress(OSError), (folder / EVENTS_FILE).open("rb") as file:
        file.seek(max(0, file.seek(0, os.SEEK_END) - TAIL_BYTES))
        for line in reversed(file.readlines()):
            if b'"kind": "progress"' in line:
                with suppress(ValueError):  # The line may be incomplete.
                    return dict(json.loads(line))
    return {}
