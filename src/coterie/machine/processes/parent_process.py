"""Ends this process when its parent dies, even if that happened before it started watching.

On Linux the kernel sends a signal; elsewhere a thread checks.
"""

from __future__ import annotations

import ctypes
import math
import os
import sys
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass

import psutil

from coterie.machine.processes.signals import SIGKILL, send_signal

_PR_SET_PDEATHSIG = 1
_POLL_S = 0.5


@dataclass
class ProcessWatchdog:
    """Ends this process `grace_s` after process `pid` has ended and all contact has stopped."""

    pid: int
    grace_s: float = 5.0
    last_contact_s: Callable[[], float] = lambda: -math.inf  # with others that need this process
    end: Callable[[], object] = lambda: os._exit(1)

    def start(self) -> None:
        """Start checking in a thread."""
        threading.Thread(target=self._watch, daemon=True).start()

    def _watch(self) -> None:
        ended_s = -math.inf  # it may have ended before this process looked
        while True:
            if is_alive(self.pid):
                ended_s = time.monotonic()
            elif time.monotonic() >= max(ended_s, self.last_contact_s()) + self.grace_s:
                break
            time.sleep(_POLL_S)
        self.end()


def is_alive(pid: int) -> bool:
    """Return whether a process is running. A zombie process does not count.

    >>> is_alive(os.getpid())
    True
    """
    if sys.platform == "win32":  # It has no zombies, and finding a status is slow there.
        return pid != 0 and psutil.pid_exists(pid)
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


def die_with_parent(parent_pid: int, signal_number: int = SIGKILL) -> None:
    """Receive a signal when the process that started this one dies, or if it has died already."""
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal_number)
        if os.getppid() == parent_pid:  # else the kernel has nobody to watch
            return
    threading.Thread(target=_signal_after, args=(parent_pid, signal_number), daemon=True).start()


def _signal_after(pid: int, signal_number: int) -> None:
    while is_alive(pid):
        time.sleep(_POLL_S)
    send_signal(os.getpid(), signal_number)
