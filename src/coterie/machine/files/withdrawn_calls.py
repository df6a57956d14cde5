"""Explains why a system call has stopped waiting for the seccomp filter.

Linux does not say which signal has withdrawn a call. The call is unharmed if its process has ended,
or if the signal's handler restarts it, as those of SIGCHLD do. If the job shows no such cause,
someone outside it has sent a signal, and the call may have failed.
"""

from __future__ import annotations

from contextlib import suppress

import psutil

CHECK_S = 0.5  # between two checks of all processes, while any of them makes calls
DELIVERY_S = 0.5  # within which the end of a process interrupts its parent
# These are positions in /proc/PID/stat, after the program's name.
_STATE, _FAULTS_OF_CHILDREN = 0, 8


class HarmlessCauses:
    """Follows when the processes that make calls end, and when their children do."""

    def __init__(self) -> None:
        self._processes: dict[int, int] = {}  # by the IDs of their threads
        self._faults: dict[int, int | None] = {}  # which grow whenever a process reaps a child
        self._with_timer: set[int] = set()
        self._checked_s = 0.0
        self._ended_s = -DELIVERY_S

    def see_call(self, thread: int, now_s: float) -> None:
        """Record the thread that makes a call."""
        if now_s > self._checked_s + CHECK_S:
            self._check(now_s)
        if thread not in self._processes:
            process = process_of(thread)
            self._processes[thread] = process
            self._faults.setdefault(process, 0)

    def see_restarting_timer(self, thread: int) -> None:
        """Record a handler with `SA_RESTART` for a timer, as profilers and Go's runtime have."""
        self._with_timer.add(self._processes[thread])

    def has_any(self, now_s: float) -> bool:
        """Return whether something harmless may just have withdrawn a call."""
        if self._with_timer or now_s < self._ended_s + DELIVERY_S:
            return True
        self._check(now_s)
        return now_s == self._ended_s or any(map(_has_ended_child, self._faults))

    def _check(self, now_s: float) -> None:
        self._checked_s = now_s
        faults = {process: _faults_of_children(process) for process in self._faults}
        if faults != self._faults:
            self._ended_s = now_s
        self._faults = {process: count for process, count in faults.items() if count is not None}
        self._processes = {t: p for t, p in self._processes.items() if p in self._faults}
        self._with_timer.intersection_update(self._faults)


def process_of(thread: int) -> int:
    """Return the ID of the process to which a thread belongs."""
    with suppress(OSError, IndexError), open(f"/proc/{thread}/status", "rb") as status:
        return int(status.read().rpartition(b"\nTgid:")[2].split()[0])
    return thread


def _faults_of_children(process: int) -> int | None:
    """Return the page faults of the children that a process has reaped, or None after its end."""
    with suppress(OSError, IndexError), open(f"/proc/{process}/stat", "rb") as file:
        fields = file.read().rpartition(b")")[2].split()
        if fields[_STATE] not in (b"Z", b"X"):
            return int(fields[_FAULTS_OF_CHILDREN])
    return None


def _has_ended_child(process: int) -> bool:
    with suppress(psutil.Error):
        children = psutil.Process(process).children()
        return any(_faults_of_children(each.pid) is None for each in children)
    return True
