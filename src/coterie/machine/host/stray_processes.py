"""Finds the processes that may still work for a job, although they do not carry its mark.

A service such as Docker or tmux starts programs outside the job's tree of processes. On macOS, a
daemon can also give up everything that it has inherited. Such processes may as well be the user's
own, so they are only named, and are neither awaited nor ended.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

import psutil

from coterie.machine.host.lent_agents import LOAN_VARIABLE, has_lasting_mark, holds_memory

EXIT_S = 1.0  # in which a helper, such as a resource tracker, follows its program
POLL_S = 0.05
INIT_PID = 1  # which adopts the processes whose parents have ended
# Launchd is also the parent of applications and services, but names them in this variable.
SERVICE_VARIABLE = "XPC_SERVICE_NAME"
SERVICE_FOLDERS = ("/System/", "/Library/Apple/", "/usr/libexec/", "/usr/sbin/")


class StrayProcesses:
    """Create this before a job starts, and call `find` once its known processes have ended."""

    def __init__(self) -> None:
        self._earlier = set(psutil.process_iter())

    def find(self, workspace: Path) -> list[psutil.Process]:
        """Return the new processes that use the workspace, or that may be the job's daemons."""
        may_be_unmarked = not has_lasting_mark()
        found = []
        for process in set(psutil.process_iter()) - self._earlier:
            with suppress(psutil.Error, OSError):
                is_suspect = _uses(process, workspace) or (may_be_unmarked and _is_daemon(process))
                if is_suspect and not self._is_of_coterie(process, workspace):
                    found.append(process)
        return _still_running(found)

    def describe(self, workspace: Path) -> list[str]:
        """Name these processes without their arguments, which may be private to this machine."""
        names = []
        for process in self.find(workspace):
            with suppress(psutil.Error):
                name = process.name().encode(errors="replace").decode()
                names.append(f"`{name}` (process {process.pid})")
        return names

    def _is_of_coterie(self, process: psutil.Process, workspace: Path) -> bool:
        """Check for a process of the pool or of another job."""
        with suppress(psutil.AccessDenied):
            if LOAN_VARIABLE in process.environ():
                return True
        for each in (process, *process.parents()):
            with suppress(psutil.AccessDenied):
                if each.pid == os.getpid() or _is_helper(each.cmdline()):
                    return True
            if each in self._earlier and _uses(each, workspace):  # It serves the workspace.
                return True
        return False


def _is_helper(words: list[str]) -> bool:
    """Check for a child that Coterie has started, rather than a command that a user has typed."""
    return " -P -m coterie." in " ".join(words)


def _uses(process: psutil.Process, workspace: Path) -> bool:
    """Check whether a process works in a folder, has it as an argument, or has mounted it."""
    with suppress(psutil.AccessDenied):
        if Path(process.cwd()).is_relative_to(workspace):
            return True
    with suppress(psutil.AccessDenied):
        if any(str(workspace) in word for word in process.cmdline()):
            return True
    if sys.platform == "linux":  # Unlike the working folder, this is visible for a container.
        with suppress(OSError), open(f"/proc/{process.pid}/mountinfo", "rb") as mounts:
            return os.fsencode(f"/{workspace.name}/") in mounts.read()
    return False


def _is_daemon(process: psutil.Process) -> bool:
    if process.ppid() != INIT_PID or process.uids().real != os.getuid():
        return False
    with suppress(psutil.AccessDenied):
        if process.environ().get(SERVICE_VARIABLE, "0") != "0":
            return False
    return not process.exe().startswith(SERVICE_FOLDERS)


def _still_running(processes: Collection[psutil.Process]) -> list[psutil.Process]:
    deadline_s = time.monotonic() + EXIT_S
    while any(map(holds_memory, processes)) and time.monotonic() < deadline_s:
        time.sleep(POLL_S)
    return sorted(filter(holds_memory, processes), key=lambda each: each.pid)
