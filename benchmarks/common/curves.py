"""Extracts loss curves from event logs, and finds where they reach a target."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any, NamedTuple

SLACK = 1e-3  # makes a run stop strictly below the target loss


class Point(NamedTuple):
    """A held-out loss, with the steps and seconds after which it was measured."""

    steps: float
    seconds: float
    loss: float


@dataclass(frozen=True)
class Outcome:
    """The result of one setting, seed and bandwidth. Fields are None if it missed the target."""

    setting: str
    seed: int
    mbit: float | None  # None: loopback
    seconds: float | None  # to the target
    steps: float | None  # to the target
    points: tuple[Point, ...]
    how: str
    num_bytes: float | None = None  # to the target, over all links
    step_s: float | None = None  # time of a steady step, if the time was extrapolated
    host_cores: float = 0.0  # mean cores used per host
    before_s: float = 0.0  # initial measurements, which `seconds` leaves out
    before_bytes: float = 0.0


@dataclass(frozen=True)
class OurRun:
    """The loss curve of a Coterie run, on a clock that stops during evaluations."""

    began_s: float  # Unix time of the first plan
    before_s: float  # from the last agent being ready to the first plan
    points: tuple[Point, ...]
    pauses: tuple[tuple[float, float], ...]  # (training seconds, duration) of each evaluation

    def clock(self, seconds: float) -> float:
        """Convert training seconds to wall-clock seconds since the first plan."""
        return seconds + sum(length for at_s, length in self.pauses if at_s < seconds)


def crossing(line: Sequence[tuple[float, float]], target: float) -> float | None:
    """Find the x at which a curve of (x, loss) first reaches the target, by linear interpolation.

    >>> crossing([(0, 4.0), (10, 3.0), (20, 2.0)], 2.5)
    15.0
    >>> crossing([(0, 4.0), (10, 3.0)], 2.5) is None
    True
    """
    for (x, loss), (next_x, next_loss) in pairwise(line):
        if next_loss <= target:
            part = (loss - target) / (loss - next_loss) if loss > target else 0.0
            return x + (next_x - x) * part
    return None


def at(line: Sequence[tuple[float, float]], x: float) -> float:
    """Interpolate a curve of (x, y) at x. Beyond its ends, the curve is constant.

    >>> at([(0, 0.0), (10, 5.0)], 4), at([(0, 0.0), (10, 5.0)], 11)
    (2.0, 5.0)
    """
    if x <= line[0][0]:
        return line[0][1]
    for (left, y), (right, next_y) in pairwise(line):
        if left < x <= right:
            return y + (next_y - y) * (x - left) / (right - left)
    return line[-1][1]


def likelihood(target: float) -> float:
    """Return the value of exp(−loss) at which a run stops, slightly beyond the target loss.

    >>> likelihood(2.2) > math.exp(-2.2)
    True
    """
    return math.exp(-target * (1 - SLACK))


def ours(events: Sequence[Mapping[str, Any]], first_loss: float, batch: int) -> OurRun:
    """Extract the loss curve of a Coterie run from its events.

    >>> def event(kind, time_s, **fields): return {"kind": kind, "time_s": time_s, **fields}
    >>> run = ours([
    ...     event("agent", 1.0, state="ready"), event("decision", 3.0),
    ...     event("committed", 6.0, last_round=1, leases={"a": [[0, 40]], "b": [[40, 80]]}),
    ...     event("scores", 8.0, round=1, seconds=1.0, metrics={"test_loss": 2.0}),
    ... ], first_loss=4.0, batch=16)
    >>> run.points[1], run.before_s
    (Point(steps=5.0, seconds=4.0, loss=2.0), 2.0)
    """
    began_s = next(e["time_s"] for e in events if e["kind"] == "decision")
    ready = [e["time_s"] for e in events if e["kind"] == "agent" and e.get("state") == "ready"]
    committed = [
        (
            e["last_round"],
            sum(stop - start for lease in e["leases"].values() for start, stop in lease),
        )
        for e in events
        if e["kind"] == "committed"
    ]
    points, pauses, paused_s = [Point(0, 0.0, first_loss)], [], 0.0
    for event in events:
        if event["kind"] != "scores":
            continue
        paused_s += event["seconds"]
        seconds = event["time_s"] - began_s - paused_s
        samples = sum(num for last, num in committed if last <= event["round"])
        points.append(Point(samples / batch, seconds, event["metrics"]["test_loss"]))
        pauses.append((seconds, event["seconds"]))
    before_s = began_s - max((s for s in ready if s <= began_s), default=began_s)
    return OurRun(began_s, before_s, tuple(points), tuple(pauses))


def extrapolated(first: float, per_step: float, num_steps: float) -> float:
    """Add the cost of the first steps and that of `num_steps` steady steps.

    >>> extrapolated(7.0, 5.0, 100)
    507.0
    """
    return first + per_step * num_steps
