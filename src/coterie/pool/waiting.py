"""Waits for queued jobs to end."""

from __future__ import annotations

import math
import time
from collections.abc import Callable

from coterie.pool import job_process
from coterie.pool.queue import Entry, Queue

POLL_S = 0.25


def wait_for(
    queue: Queue, select: Callable[[], list[Entry]], timeout_s: float | None = None
) -> list[Entry]:
    """Return the selected jobs once they have all ended, or as they are when the time is over."""
    deadline_s = time.monotonic() + (math.inf if timeout_s is None else timeout_s)
    while True:
        entries = select()
        if all(each.ended_s for each in entries) or time.monotonic() >= deadline_s:
            return entries
        for entry in entries:
            if entry.is_cancelled and entry.state == "running":  # There may be no pool to do it.
                job_process.settle(queue, entry)
        time.sleep(POLL_S)
