"""Lets only one command at a time write to a run folder.

The lock is held by every process that has its file open: the command and the coordinator that it
starts. It is released when the last of them ends, even by a crash.
"""

from __future__ import annotations

import json
import os
import shlex
import socket
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from coterie.errors import CoterieError
from coterie.machine.console.shell_commands import shell_words
from coterie.machine.files.file_locks import keep_parents_lock, lock, remove_and_unlock
from coterie.runs.folder.find_run import EVENTS_FILE
from coterie.runs.folder.requests import drop_requests
from coterie.runs.log.event_log import FREQUENT_KINDS, StoredEvents

LOCK_FILE = ".in-use"
JOIN_KEY_FILE = "join.key"  # as transport.control.admission names it
_descriptors: dict[Path, int] = {}  # the locks that this process holds


@contextmanager
def exclusive_use(run_folder: Path) -> Iterator[None]:
    """Lock a run folder. Raise CoterieError if another command has locked it.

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
        remove_and_unlock(path, descriptor)


def descriptors_to_inherit(run_folder: Path) -> tuple[int, ...]:
    """Return the file descriptors that a child needs to share the lock."""
    return (_descriptors[run_folder],) if run_folder in _descriptors else ()


def share_lock(run_folder: Path) -> None:
    """Hold the lock in a child that was started with `descriptors_to_inherit`."""
    keep_parents_lock(run_folder / LOCK_FILE)


def find_user(run_folder: Path) -> dict[str, Any] | None:
    """Return the `pid`, `command` and `since_s` of the lock's holder, or None if it is free."""
    path = run_folder / LOCK_FILE
    try:
        descriptor = os.open(path, os.O_RDONLY)
    except OSError:
        return None
    try:
        return None if lock(descriptor, is_shared=True) else _read_user(path)
    finally:
        os.close(descriptor)


def check_unused(run_folder: Path) -> None:
    """Raise CoterieError if another command uses a run folder."""
    if (user := find_user(run_folder)) is not None:
        raise CoterieError(_in_use_text(run_folder, user))


def _take(path: Path, run_folder: Path) -> int:
    while True:
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT, 0o644)
        if not lock(descriptor):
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


def _is_same_file(descriptor: int, path: Path) -> bool:
    try:
        return os.path.samestat(os.fstat(descriptor), path.stat())
    except OSError:
        return False


def _read_user(path: Path) -> dict[str, Any]:
    try:
        found = json.loads(path.read_bytes())
    except OSError, ValueError:  # the holder has not written it yet
        return {}
    return found if isinstance(found, dict) else {}


def _in_use_text(run_folder: Path, user: dict[str, Any]) -> str:
    """Describe who uses the folder, how to join that run, and how to stop it."""
    since = time.strftime("%H:%M", time.localtime(user.get("since_s", time.time())))
    command = user.get("command", "another command")
    pid = user.get("pid", "unknown")
    place = "" if user.get("host") in (None, socket.gethostname()) else f" on {user['host']}"
    text = f"{run_folder} is in use by `{command}` (process {pid}{place}, since {since})."
    if endpoint := _endpoint(run_folder):
        key = run_folder / JOIN_KEY_FILE
        text += f" To join that run, use `coterie join {endpoint} --key {key}`."
    stop = shell_words("coterie", "stop", run_folder)
    return f"{text} To save and stop it, use `{stop}`, and then try again."


def _endpoint(run_folder: Path) -> str:
    """Return the address at which agents can join the run, or "" if they cannot."""
    if not (run_folder / JOIN_KEY_FILE).exists():
        return ""
    try:
        events = StoredEvents(run_folder / EVENTS_FILE, FREQUENT_KINDS)
        endpoints = [str(event["endpoint"]) for event in events if event.get("endpoint")]
    except CoterieError:
        return ""
    return endpoints[-1] if endpoints else ""
