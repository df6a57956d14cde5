"""Decides how many workers may read samples beside the thread that trains or predicts."""

from __future__ import annotations

import math
import os
import sys
from contextlib import suppress

from coterie.errors import JobError
from coterie.machine.limits.resources import granted_cores

WORKERS_VARIABLE = "COTERIE_INPUT_WORKERS"
MAX_WORKERS = 16  # More threads would mostly wait for the interpreter's lock.

_max_cores = MAX_WORKERS


def limit_input_workers(num_cores: int) -> None:
    """Keep this process's workers within its share of the machine. 0 removes the limit."""
    global _max_cores
    _max_cores = min(num_cores or MAX_WORKERS, MAX_WORKERS)


def wake_up_gently() -> None:
    """On Linux, keep the calling thread from taking the core of the thread that gives it work."""
    if sys.platform == "linux":
        with suppress(OSError):
            if os.sched_getscheduler(0) == os.SCHED_OTHER:  # A lent machine may have a lower class.
                os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))


def num_input_workers() -> int:
    """Return one worker for each usable core, unless the user has chosen a number."""
    chosen = os.environ.get(WORKERS_VARIABLE, "").strip()
    if not chosen:
        return min(math.ceil(granted_cores()), _max_cores)
    if not chosen.isdecimal():
        raise JobError(
            f"{WORKERS_VARIABLE} is {chosen!r:.40}, which is not a number of workers. Set it to 0 "
            "or more, or remove it."
        )
    return int(chosen)
