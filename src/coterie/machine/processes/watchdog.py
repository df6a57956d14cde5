"""Tells a model that hangs from one that is only slow."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass, field

CHECK_S = 1.0
SILENT_FACTOR = 10  # times the expected duration of a call
MIN_BUSY_S, BUSY_FACTOR = 600.0, 100  # limits for a call that uses the CPU, such as an endless loop
MIN_CPU_S = 0.002  # A thread that uses less between two checks is only polling.


@dataclass
class Watchdog:
    """Watches the calls of a model. The model's thread calls `begin` and `end`.

    Time is counted in checks, so a pause of the whole process does not count as silence.
    """

    min_silence_s: float
    read_cpu_s: Callable[[], float]  # the CPU time of the model's thread
    longest_s: float = 0.0  # the longest completed call
    is_silent: bool = field(default=False, init=False)  # overdue without using the CPU
    is_hung: bool = field(default=False, init=False)
    _longest_size: int = 1
    # The size of the call, in a tuple whose identity tells calls apart.
    _call: tuple[int] | None = None
    _checked: tuple[int] | None = None
    _overdue: tuple[int] | None = None
    _progress: int = 0
    _cpu_s: float = 0.0
    _running_s: float = 0.0
    _silent_s: float = 0.0

    @property
    def is_in_call(self) -> bool:
        """Whether a call has begun and not ended."""
        return self._call is not None

    @property
    def is_overdue(self) -> bool:
        """Whether the present call is far slower than usual. It may still be working."""
        return self._overdue is not None and self._overdue is self._call

    def begin(self, size: int) -> None:
        """Record the start of a call whose inputs have `size` values."""
        self._call = (size,)

    def end(self, seconds: float) -> None:
        """Record that the call has returned or raised."""
        if self._call is not None and seconds > self.longest_s:
            self.longest_s, self._longest_size = seconds, max(1, self._call[0])
        self._call = None

    def check(self, progress: int = 0) -> None:
        """Update the verdicts, once every CHECK_S. A call whose `progress` changes is not late."""
        call = self._call
        cpu_s = self.read_cpu_s()
        if call is None or call is not self._checked or progress != self._progress:
            self._running_s = self._silent_s = 0.0
        else:
            self._running_s += CHECK_S
            self._silent_s = 0.0 if cpu_s - self._cpu_s >= MIN_CPU_S else self._silent_s + CHECK_S
        self._checked, self._progress = call, progress
        self._cpu_s = cpu_s
        expected_s = self.longest_s * max(1.0, call[0] / self._longest_size) if call else 0.0
        max_silence_s = max(self.min_silence_s, SILENT_FACTOR * expected_s)
        max_busy_s = max(MIN_BUSY_S, BUSY_FACTOR * expected_s, max_silence_s)
        self._overdue = call if self._running_s >= max_silence_s else None
        self.is_silent = self._silent_s >= max_silence_s
        self.is_hung = self.is_silent or self._running_s >= max_busy_s


def cpu_clock(thread_id: int) -> Callable[[], float]:
    """Return a clock of a thread's CPU time, or of the process's where threads have none."""
    if not hasattr(time, "pthread_getcpuclockid"):
        return time.process_time
    clock = time.pthread_getcpuclockid(thread_id)
    return lambda: time.clock_gettime(clock)
