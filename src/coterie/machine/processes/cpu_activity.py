"""Detects whether a process uses CPU time, as a sign of life when it cannot send messages.

On a busy machine, importing torch or loading a data set can keep a process silent for long.
"""

from __future__ import annotations

import subprocess
import time

import psutil

POLL_S = 0.2
MIN_CPU_S = 0.05  # an idle process uses less CPU time than this in a minute


class ActivityMonitor:
    """Tracks the CPU time of processes.

    >>> import os
    >>> monitor = ActivityMonitor()
    >>> monitor.has_computed(os.getpid()), monitor.has_computed(os.getpid())
    (True, False)
    """

    def __init__(self) -> None:
        self._cpu_s: dict[int, float] = {}

    def has_computed(self, pid: int) -> bool:
        """Return whether a process has used CPU time since this last returned True."""
        cpu_s = cpu_seconds(pid)
        if cpu_s < self._cpu_s.get(pid, 0.0) + MIN_CPU_S:
            return False
        self._cpu_s[pid] = cpu_s
        return True


def cpu_seconds(pid: int) -> float:
    """Return the CPU time of a process and its finished children, or 0 if it has ended."""
    try:
        times = psutil.Process(pid).cpu_times()
    except psutil.Error:
        return 0.0
    return float(times.user + times.system + times.children_user + times.children_system)


def read_to_end(process: subprocess.Popen[str], max_silence_s: float) -> tuple[str, str]:
    """Wait for a process to end, and return its stdout and stderr.

    A process that uses no CPU time for `max_silence_s` is killed, and TimeoutExpired is raised.

    >>> pipe = subprocess.PIPE
    >>> read_to_end(subprocess.Popen(["echo", "a"], stdout=pipe, text=True), max_silence_s=9.0)
    ('a\\n', None)
    """
    monitor = ActivityMonitor()
    active_s = time.monotonic()
    while True:
        try:
            return process.communicate(timeout=min(POLL_S, max_silence_s))
        except subprocess.TimeoutExpired:
            if monitor.has_computed(process.pid):
                active_s = time.monotonic()
            elif time.monotonic() > active_s + max_silence_s:
                process.kill()
                process.communicate()
                raise
