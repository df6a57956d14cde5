"""A sleeping accelerator, which does one piece of work at a time and logs when it is busy."""

from __future__ import annotations

import functools
import json
import os
import threading
import time

from benchmarks.pace.shapes import CELL_VARIABLE, LOG_VARIABLE, SPEED_VARIABLE, Cell

FIXED_FRACTION = 0.15  # of a full step, which a smaller batch does not save
COPY_BYTES_PER_S = 12e9  # from the host to the device
MEMORY_BYTES_PER_S = 500e9  # within the device
# These are the bytes that a kernel reads and writes for each value.
NORMALIZE_BYTES, AUGMENT_BYTES, OPTIMIZER_BYTES = 21, 12, 28


def step_s(full_step_s: float, batch_fraction: float) -> float:
    """Return the time of the forward and backward passes on a fraction of a full batch."""
    return full_step_s * (FIXED_FRACTION + (1 - FIXED_FRACTION) * batch_fraction)


def sleep_until(moment_s: float) -> None:
    time.sleep(max(0.0, moment_s - time.time()))


class Device:
    """The queue of one accelerator. `stretch` multiplies the duration of all work."""

    def __init__(self, log: str, stretch: float) -> None:
        self._log = os.open(log, os.O_WRONLY | os.O_APPEND | os.O_CREAT)
        self._stretch = stretch
        self._free_s = 0.0
        self._lock = threading.Lock()

    def enqueue(self, kind: str, work_s: float, **counts: float) -> tuple[float, float]:
        """Queue work without waiting for it, and return when it will start and stop."""
        with self._lock:
            start_s = max(time.time(), self._free_s)
            stop_s = self._free_s = start_s + work_s * self._stretch
        interval = {"kind": kind, "start_s": start_s, "stop_s": stop_s, **counts}
        os.write(self._log, f"{json.dumps(interval)}\n".encode())
        return start_s, stop_s


@functools.cache
def this_cell() -> Cell:
    return Cell.from_json(os.environ[CELL_VARIABLE])


@functools.cache
def this_device() -> Device:
    stretch = this_cell().slowdown / float(os.environ[SPEED_VARIABLE])
    return Device(os.environ[LOG_VARIABLE], stretch)
