"""The settings of the planner benchmark: a model, the cores of each host, and a bandwidth."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from benchmarks.planner.ratios import Cell
from benchmarks.testbed import Host

SKEWS: Mapping[str, Sequence[float]] = {  # cores of each host
    "equal": (0.21, 0.21, 0.21),
    "4:2:1": (0.36, 0.18, 0.09),
    "8x": (0.30, 0.30, 0.0375),
    "pair": (0.42, 0.21),
    "3:3:2:1": (0.21, 0.21, 0.14, 0.07),
}
# A bandwidth of None means an unlimited link. The planner's constants were fitted on these cells.
FITTED: Sequence[Cell] = (
    ("small", "equal", 100.0),
    ("small", "4:2:1", 100.0),
    ("small", "equal", 10.0),
    ("small", "8x", 10.0),
    ("small", "4:2:1", None),
    ("large", "equal", 100.0),
    ("large", "4:2:1", 100.0),
    ("large", "4:2:1", 20.0),
    ("large", "equal", None),
    ("large", "8x", None),
)
HELD_OUT: Sequence[Cell] = (
    ("small", "pair", 3.0),
    ("small", "3:3:2:1", 30.0),
    ("small", "equal", 1.0),
    ("large", "pair", 30.0),
    ("large", "3:3:2:1", 300.0),
    ("large", "pair", 1.0),
    ("recurrent", "equal", 30.0),
    ("recurrent", "4:2:1", 3.0),
    ("recurrent", "pair", 300.0),
    ("recurrent", "3:3:2:1", 10.0),
)
THREE_HOSTS: Sequence[Cell] = tuple(
    (size, skew, mbit)
    for size, mbit in (
        ("small", 100.0),
        ("large", 100.0),
        ("small", None),
        ("large", None),
        ("small", 10.0),
    )
    for skew in ("equal", "4:2:1", "8x")
)
SUITES = {"fitted": FITTED, "held-out": HELD_OUT, "three-hosts": THREE_HOSTS}


def cores_of(skew: str) -> dict[str, float]:
    """Return the cores of each host by name.

    >>> cores_of("4:2:1")
    {'h0': 0.36, 'h1': 0.18, 'h2': 0.09}
    """
    return {f"h{rank}": cores for rank, cores in enumerate(SKEWS[skew])}


def hosts_of(skew: str, mbit: float | None) -> list[Host]:
    return [Host(name, cores, mbit) for name, cores in cores_of(skew).items()]
