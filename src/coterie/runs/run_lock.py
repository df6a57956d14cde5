"""Lets one command at a time write a run folder, and says who does.

A lock belongs to the processes that hold its file open: the command, and the coordinator that it
starts. It ends with the last of them, however that ends.
"""

from __future__ import annotations

import json
import os
import shlex
import socket
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import psutil

from coterie.errors import CoterieError
from coterie.runs.event_log import StoredEvents
from coterie.runs.find_run import EVENTS_FILE
from coterie.runs.requests import drop_requests

try:
    import fcntl
except ImportError:  # Windows: a lock is then as good as its process number
    HAS_FILE_LOCKS = False
else:
    HAS_FILE_LOCKS = True

LOCK_FILE = ".in-use"
JOIN_KEY_FILE = "join.key"  # as transport.control.admission names it
_descriptors: dict[Path, int] = {}  # of the locks that this process holds


@contextmanager
def exclusive_use(run_folder: Path) -> Iterator[None]:
    """Keep other commands from writing a run folder; CoterieError if one does.

    >>> import tempfile
    >>> with tempfile.TemporaryDirectory() as run, exclusive_use(Path(run)):
    ...     os.listdir(run)
    ['.in-use']
    """
    path = run_folder / LOCK_FILE
    descriptor = _take(path, run_folder)
    _descriptors[run_folder] = descriptor
    drop_requests(run_folder)
    try:
        yield
    finally:
        del _descriptors[run_folder]
        with suppress(OSError):
            path.unlink(missing_ok=True)
        os.close(descriptor)


def descriptors_to_inherit(run_folder: Path) -> tuple[int, ...]:
    """What a coordinator has to inherit to hold the lock as well."""
    is_held = run_folder in _descriptors and HAS_FILE_LOCKS
    return (_descriptors[run_folder],) if is_held else ()


def find_user(run_folder: Path) -> dict[str, Any] | None:
    """The command that uses a run folder: its `pid`, `command` and `since_s`; None if none does."""
    path = run_folder / LOCK_FILE
    try:
        descriptor = os.open(path, os.O_RDONLY)
    except OSError:
        return None
    try:
        return None if _lock(descriptor, path, is_shared=True) else _read_user(path)
    finally:
        os.close(descriptor)


def check_unused(run_folder: Path) -> None:
    """Raise CoterieError if another command uses a run folder."""
    if (user := find_user(run_folder)) is not None:
        raise CoterieError(_in_use_text(run_folder, user))


def _take(path: Path, run_folder: Path) -> int:
    while True:
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT, 0o644)
        if not _lock(descriptor, path):
            user = _read_user(path)
            os.close(descriptor)
            raise CoterieError(_in_use_text(run_folder, user))
        if _is_same_file(descriptor, path):
            break
        os.close(descriptor)  # the command before has just removed it
    own = {
        "pid": os.getpid(),
        "host": socket.gethostname(),
        "since_s": time.time(),
        "command": shlex.join([_program(), *sys.argv[1:]]),
    }
    os.truncate(path, 0)
    os.write(descriptor, json.dumps(own).encode())
    return descriptor


def _program() -> str:
    path = Path(sys.argv[0] or "python")
    return "coterie" if path.name == "__main__.py" else path.name


def _lock(descriptor: int, path: Path, is_shared: bool = False) -> bool:
    """Whether nobody else holds the lock; if so, this descriptor does now."""
    if not HAS_FILE_LOCKS:
        user = _read_user(path)
        return user.get("pid") in (None, os.getpid()) or not psutil.pid_exists(user["pid"])
    try:
        fcntl.flock(descriptor, (fcntl.LOCK_SH if is_shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    except OSError:  # a file system without locks
        return True
    return True


def _is_same_file(descriptor: int, path: Path) -> bool:
    try:
        return os.path.samestat(os.fstat(descriptor), path.stat())
    except OSError:
        return False


def _read_user(path: Path) -> dict[str, Any]:
    try:
        found = json.loads(path.read_text())
    except (OSError, ValueError):  # it was taken a moment ago
        return {}
    return found if isinstance(found, dict) else {}


def _in_use_text(run_folder: Path, user: dict[str, Any]) -> str:
    """Who uses the folder, how to take part, and how to stop it."""
    since = time.strftime("%H:%M", time.localtime(user.get("since_s", time.time())))
    command, pid = user.get("command", "another command"), user.get("pid", "unknown")
    place = "" if user.get("host") in (None, socket.gethostname()) else f" on {user['host']}"
    text = (
        f"expected a run that no other command uses, found {run_folder} in use by `{command}` "
        f"(process {pid}{place}, since {since}); "
    )
    if endpoint := _endpoint(run_folder):
        key = run_folder / JOIN_KEY_FILE
        text += f"take part with: coterie join {endpoint} --key {key}; or "
    return f"{text}stop it with: kill {pid}, which saves its state, and try again"


def _endpoint(run_folder: Path) -> str:
    """Where agents can join the run, if they can."""
    if not (run_folder / JOIN_KEY_FILE).exists():
        return ""
    try:
        events = StoredEvents(run_folder / EVENTS_FILE)
        endpoints = [str(event["endpoint"]) for event in events if event.get("endpoint")]
    except CoterieError:
        return ""
    return endpoints[-1] if endpoints else ""
