"""Measures how long an exchange keeps an agent's steps from the CPU.

The threads of an exchange, encryption and the network stack all compete with a step. Linux counts
for how long a thread was ready to run but had no core, which covers all of them, and leaves out a
step's own waits. On other systems, the delay is taken to be zero.
"""

from __future__ import annotations

import functools
import math
import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import torch

from coterie.machine.compute.torch_device import best_device
from coterie.machine.limits.resources import granted_cores

MAX_STATISTICS_BYTES = 128


class StepDelay:
    """The delay of an agent's steps that it has not reported yet."""

    def __init__(self) -> None:
        self._delay_s = 0.0
        self._is_on_cpu = best_device() == "cpu"  # A GPU computes while its thread has no core.

    @functools.cached_property
    def _throttled_ratio(self) -> float:
        """The seconds for which a CPU quota pauses a thread per second that the thread runs.

        One thread with half a core has a ratio of 1. The quota is read at the first measured
        step, because a local agent gets its quota after it has started.
        """
        return max(0.0, torch.get_num_threads() / granted_cores() - 1)

    @contextmanager
    def measuring(self) -> Iterator[None]:
        """Add the delay of a step that runs beside an exchange."""
        before_s = self._waited_s()
        try:
            yield
        finally:
            self._delay_s += max(0.0, self._waited_s() - before_s)

    def take_s(self, compute_s: float) -> float:
        """Return the delay, as a part of a report's `compute_s`. The rest stays for the next one.

        A timed round reports the steps before its exchange, and the next round those beside it.
        """
        taken_s = min(self._delay_s, math.nextafter(compute_s, 0.0))
        self._delay_s -= taken_s
        return taken_s

    def _waited_s(self) -> float:
        # A script computes in the main thread, while its worker waits in another one.
        threads = {threading.get_native_id(), threading.main_thread().native_id}
        waited_s = 0.0
        for thread in threads if self._is_on_cpu else ():
            if (file := _open_statistics(thread)) is not None:
                with suppress(OSError, ValueError):
                    fields = os.pread(file, MAX_STATISTICS_BYTES, 0).split()
                    running_ns, waiting_ns, _ = map(int, fields)
                    waited_s += (waiting_ns - self._throttled_ratio * running_ns) / 1e9
        return waited_s


@functools.cache
def _open_statistics(thread: int | None) -> int | None:
    """Keep the file open, because opening it takes several times as long as reading it."""
    with suppress(OSError):
        return os.open(f"/proc/self/task/{thread}/schedstat", os.O_RDONLY)
    return None
