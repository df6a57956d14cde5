"""What the synchronisation benchmark makes of its measurements: crossings, ratios, the page."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any, NamedTuple

SLACK = 1e-3  # of the target loss: a run of ours that stops stands strictly below it


class Point(NamedTuple):
    """A held-out loss: after how many steps of the global batch, after how many seconds."""

    steps: float
    seconds: float
    loss: float


@dataclass(frozen=True)
class Outcome:
    """What one setting came to with one seed at one rate; None where the target was not reached."""

    setting: str
    seed: int
    mbit: float | None  # None: loopback
    seconds: float | None  # to the target
    steps: float | None  # to the target, of the global batch
    points: tuple[Point, ...]
    how: str
    num_bytes: float | None = None  # to the target, over all links
    step_s: float | None = None  # of a steady step
    host_cores: float = 0.0  # used by one host, on the mean
    before_s: float = 0.0  # of measuring before the first decision, outside `seconds`
    before_bytes: float = 0.0


@dataclass(frozen=True)
class OurRun:
    """A run of ours as its events tell it; its clock rests while a model is scored."""

    began_s: float  # time of day of the first decision
    before_s: float  # from the moment all agents were ready to then
    points: tuple[Point, ...]
    pauses: tuple[tuple[float, float], ...]  # seconds of the clock, length

    def clock(self, seconds: float) -> float:
        """Seconds of the wall since the beginning, at a moment of the resting clock."""
        return seconds + sum(length for at_s, length in self.pauses if at_s < seconds)


def crossing(line: Sequence[tuple[float, float]], target: float) -> float | None:
    """Where a falling line of (x, loss) first meets the target; straight between its points.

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
    """The value of a line of (x, y) at x; beyond its ends, that of the end.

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
    """The metric at which a run of ours stops: exp(−loss), a little beyond the target.

    >>> likelihood(2.2) > math.exp(-2.2)
    True
    """
    return math.exp(-target * (1 - SLACK))


def ours(events: Sequence[Mapping[str, Any]], first_loss: float, batch: int) -> OurRun:
    """A run of ours from its events.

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
    """The sum over a run: what the first steps took, then the same for each of the others.

    >>> extrapolated(7.0, 5.0, 100)
    507.0
    """
    return first + per_step * num_steps
