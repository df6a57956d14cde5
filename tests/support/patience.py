"""How long tests wait for processes, whatever else the machine does meanwhile."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable

from coterie.machine.processes.cpu_activity import MIN_CPU_S, cpu_seconds

IDLE_S = 60.0  # without computing: they hang
MAX_CPU_S = 240.0  # together: they go on for ever
CHECK_S = 1.0


class Patience:
    """Ends the wait for processes that hang, or that never come to what a test expects."""

    def __init__(self, pids: Callable[[], Iterable[int]]) -> None:
        self._pids = pids
        self._began_cpu_s: dict[int, float] = {}
        self._cpu_s = 0.0
        self._checked_s = self._worked_s = time.monotonic()

    def is_over(self) -> bool:
        """Whether to give up."""
        now_s = time.monotonic()
        if now_s < self._checked_s + CHECK_S:
            return False
        self._checked_s = now_s
        found = {pid: cpu_seconds(pid) for pid in self._pids()}
        self._began_cpu_s = {**found, **self._began_cpu_s}
        cpu_s = sum(seconds - self._began_cpu_s[pid] for pid, seconds in found.items())
        if cpu_s >= self._cpu_s + MIN_CPU_S or cpu_s < self._cpu_s:  # less where some have ended
            self._worked_s, self._cpu_s = now_s, cpu_s
        return cpu_s > MAX_CPU_S or now_s > self._worked_s + IDLE_S
