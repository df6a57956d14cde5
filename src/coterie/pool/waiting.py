"""Waits for queued jobs to end."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence

from coterie.pool import job_process
from coterie.pool.queue import Entry, Queue

POLL_S = 0.25


def wait_for(
    queue: Queue,
    select: Callable[[], list[Entry]],
    timeout_s: float | None = None,
    on_wait: Callable[[list[Entry]], object] = lambda entries: None,
) -> list[Entry]:
    """Return the selected jobs once none can go on, or as they are when the time is over."""
    deadline_s = time.monotonic() + (math.inf if timeout_s is None else timeout_s)
    while True:
        entries = select()
        stopped: set[int] = set()  # including the jobs that wait for a stopped one
        for each in queue.active():
            if each.shown_state == "stopped" or stopped.intersection(each.submission.dependencies):
                stopped.add(each.id)
        is_over = all(e.ended_s or (e.state == "queued" and e.id in stopped) for e in entries)
        if is_over or time.monotonic() >= deadline_s:
            return entries
        for entry in entries:
            if (entry.is_cancelled or entry.is_held) and entry.state == "running":
                job_process.settle(queue, entry)  # There may be no pool to do it.
        on_wait(entries)
        time.sleep(POLL_S)


def mark_reported(queue: Queue, entries: Sequence[Entry]) -> None:
    """Record that the user has been told about the failures among these jobs."""
    for entry in entries:
        if entry.state == "failed":
            queue.update(entry.id, {"ended_s": entry.ended_s}, is_reported=True)
