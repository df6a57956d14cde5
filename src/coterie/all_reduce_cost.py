"""Chooses how machines sum a vector. The planner and the transport share this model."""

from __future__ import annotations

from typing import Literal, NamedTuple

Method = Literal["direct", "scatter"]
# Agents on one machine sum in shared memory. These figures include the time spent in Python.
LOCAL_ROUND_TRIP_S = 1e-3
LOCAL_BYTES_PER_S = 1e9


class AllReducePlan(NamedTuple):
    """A method, and the time that it takes without computation."""

    method: Method
    seconds: float


def choose_all_reduce(
    num_bytes: float, num_machines: int, round_trip_s: float, bytes_per_s: float
) -> AllReducePlan:
    """Choose the faster all-reduce method for a vector and a link, and predict its time.

    With `direct`, each machine sends its vector to all others, which takes half a round trip. With
    `scatter`, each machine sums one part and sends it to the others. That takes a round trip, and
    sends as few bytes as a ring does in `num_machines - 1` round trips.

    >>> choose_all_reduce(100_000, 4, round_trip_s=0.15, bytes_per_s=12.5e6)
    AllReducePlan(method='direct', seconds=0.099)
    >>> choose_all_reduce(10_000_000, 4, round_trip_s=0.15, bytes_per_s=12.5e6).method
    'scatter'
    """
    if num_machines < 2:
        return AllReducePlan("direct", 0.0)
    direct_bytes = (num_machines - 1) * num_bytes
    direct_s = round_trip_s / 2 + direct_bytes / bytes_per_s
    scatter_s = round_trip_s + 2 * direct_bytes / num_machines / bytes_per_s
    if direct_s <= scatter_s:
        return AllReducePlan("direct", direct_s)
    return AllReducePlan("scatter", scatter_s)
