"""Waits briefly without letting the core fall idle.

An idle core takes time to wake up, above all in a virtual machine, whose host gives the core to
others meanwhile. Agents that wait for each other in every step would pay this in every step.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

LOAD = Path("/proc/loadavg")
MAX_CROWDED_S = 0.006  # Helper threads and the coordinator usually need a core for less time.


def wait_actively(is_done: Callable[[], object], seconds: float, load: Path = LOAD) -> None:
    """Keep the core busy until `is_done`, but for at most `seconds`. Only Linux does this.

    The wait ends early if the machine has more runnable threads than cores, because another program
    then has a use for the core.
    """
    if sys.platform != "linux" or seconds <= 0:
        return
    num_cores = os.cpu_count() or 1
    began_s = uncrowded_s = now_s = time.perf_counter()
    with suppress(OSError, ValueError, IndexError), load.open("rb", buffering=0) as file:
        while not is_done() and now_s < min(began_s + seconds, uncrowded_s + MAX_CROWDED_S):
            os.sched_yield()
            now_s = time.perf_counter()
            num_runnable = int(os.pread(file.fileno(), 128, 0).split()[3].partition(b"/")[0])
            if num_runnable <= num_cores:
                uncrowded_s = now_s
