"""Tells whether this process has been computing or writing files, and how busy the machine is."""

from __future__ import annotations

import os
import time
from contextlib import suppress
from typing import Literal

import psutil

Activity = Literal["", "computing", "writing"]

MIN_CPU_FRACTION = 0.05  # Heartbeats and polling use less.
MIN_WRITTEN_BYTES_PER_S = 100_000  # Printing writes less.


class ActivityMeter:
    """Compares the process's CPU time and written bytes with those at the previous call."""

    def __init__(self) -> None:
        self._counts = _read_counts()

    def read(self) -> Activity:
        """Return what the process has done since the previous call, or "" if it was idle."""
        earlier, self._counts = self._counts, _read_counts()
        seconds, cpu_s, num_bytes = (b - a for a, b in zip(earlier, self._counts, strict=True))
        if num_bytes > MIN_WRITTEN_BYTES_PER_S * max(1.0, seconds):
            return "writing"
        return "computing" if cpu_s > MIN_CPU_FRACTION * seconds else ""


def _read_counts() -> tuple[float, float, int]:
    num_bytes = 0
    with suppress(AttributeError, psutil.Error, OSError):  # macOS has no such counter.
        num_bytes = psutil.Process().io_counters().write_bytes
    return time.monotonic(), time.process_time(), num_bytes


def is_overloaded() -> bool:
    """Return whether more processes want to run than the machine has cores, if the system tells."""
    with suppress(AttributeError, OSError):
        return os.getloadavg()[0] > (os.cpu_count() or 1)
    return False
