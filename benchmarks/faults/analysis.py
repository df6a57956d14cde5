"""Computes pauses, lost and repeated samples, and goodput from logs.

Times are Unix seconds. A commit is the end of a step that counted, as one process saw it.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from itertools import pairwise
from statistics import median
from typing import Any

import numpy as np

NUM_GAPS = 3  # up to two steps that began before a kill can still end after it


def typical_s(commits: Sequence[float]) -> float:
    """Return the median time between two commits.

    >>> typical_s([0.0, 1.0, 2.0, 9.0])
    1.0
    """
    gaps = [after - before for before, after in pairwise(commits)]
    return median(gaps) if gaps else math.nan


def pause_s(commits: Sequence[float], fault_s: float, step_s: float) -> float | None:
    """Return how long a survivor paused beyond a normal step, or None if it never continued.

    A step that ends just after the fault began before it, so the longest of the first few gaps
    counts.

    >>> pause_s([0.0, 1.0, 2.0, 7.0, 8.0, 9.0], fault_s=1.9, step_s=1.0)
    4.0
    >>> pause_s([0.0, 1.0], fault_s=1.5, step_s=1.0) is None
    True
    """
    before = [time for time in commits if time <= fault_s]
    after = [time for time in commits if time > fault_s]
    if not after:
        return None
    here = [*before[-1:], *after[:NUM_GAPS]]
    longest_s = max((b - a for a, b in pairwise(here)), default=0.0)
    return max(0.0, longest_s - step_s)


def longest_gap_s(commits: Sequence[float], begin_s: float, end_s: float) -> float | None:
    """Return the longest gap between commits in an interval, or None if there is no gap.

    >>> longest_gap_s([0.0, 1.0, 4.0, 5.0], 1.0, 5.0)
    3.0
    """
    here = [time for time in commits if begin_s <= time <= end_s]
    return max((b - a for a, b in pairwise(here)), default=None)


def first_after(times: Iterable[float], moment_s: float) -> float | None:
    """Return the delay from a moment to the first later time.

    >>> first_after([1.0, 5.0], 2.0)
    3.0
    """
    later = [time for time in times if time > moment_s]
    return min(later) - moment_s if later else None


def recount(events: Iterable[Mapping[str, Any]]) -> dict[str, int]:
    """Count lost and repeated samples independently of `coterie.runs.log.audit`.

    Only finished epochs can have lost samples.

    >>> task = {"kind": "task", "num_train": 8}
    >>> learned = {"kind": "committed", "data_epoch": 0, "leases": {"a": [[0, 4]], "b": [[3, 7]]}}
    >>> recount([task, learned, {"kind": "epoch", "data_epoch": 0}])
    {'epochs': 1, 'samples': 8, 'lost': 1, 'repeated': 1}
    """
    num_train = 0
    counts: dict[int, np.ndarray] = {}
    finished: list[int] = []
    for event in events:
        if event["kind"] == "task":
            num_train = event["num_train"]
        elif event["kind"] == "committed":
            here = counts.setdefault(event["data_epoch"], np.zeros(num_train, dtype=int))
            for lease in event["leases"].values():
                for start, stop in lease:
                    here[start:stop] += 1
        elif event["kind"] == "epoch":
            finished.append(event["data_epoch"])
    return {
        "epochs": len(finished),
        "samples": int(sum(count.sum() for count in counts.values())),
        "lost": int(sum((counts[epoch] == 0).sum() for epoch in finished)),
        "repeated": int(sum((count - 1).clip(min=0).sum() for count in counts.values())),
    }


def committed_samples(event: Mapping[str, Any]) -> int:
    """Return the number of samples in a `committed` event.

    >>> committed_samples({"leases": {"a": [[0, 4]], "b": [[4, 6], [8, 9]]}})
    7
    """
    return sum(stop - start for lease in event["leases"].values() for start, stop in lease)


def absent_s(spans: Iterable[tuple[float, float]], begin_s: float, end_s: float) -> float:
    """Sum the seconds within an interval in which agents were absent. Spans are (left, back).

    >>> absent_s([(0.0, 4.0), (3.0, 9.0)], 2.0, 8.0)
    7.0
    """
    return sum(max(0.0, min(back, end_s) - max(left, begin_s)) for left, back in spans)


def goodput(
    samples: int, seconds: float, free_per_s: float, absent_member_s: float, num_members: int
) -> dict[str, float]:
    """Compute the throughput relative to a run without faults, also net of absent agents.

    >>> goodput(800, 10.0, 100.0, absent_member_s=6.0, num_members=3)
    {'gross': 0.8, 'capacity': 0.8, 'net': 1.0}
    """
    gross = samples / seconds / free_per_s
    capacity = 1.0 - absent_member_s / (num_members * seconds)
    return {"gross": gross, "capacity": capacity, "net": gross / capacity}


def thrown_away(log: Sequence[Mapping[str, Any]]) -> dict[str, int]:
    """Count the steps of one process that were dropped or repeated.

    `log` holds the process's step events in order, across restarts.

    >>> log = [(1, True), (2, True), (3, False), (3, True), (2, True), (3, True)]
    >>> thrown_away([{"step": step, "committed": good} for step, good in log])
    {'dropped': 1, 'repeated': 2}
    """
    seen: set[int] = set()
    dropped = repeated = 0
    for event in log:
        if not event["committed"]:
            dropped += 1
        elif event["step"] in seen:
            repeated += 1
        seen |= {event["step"]} if event["committed"] else set()
    return {"dropped": dropped, "repeated": repeated}
