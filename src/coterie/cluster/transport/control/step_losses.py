"""Combines the agents' parts of recent steps into the figures that a Trainer logs.

The coordinator keeps all parts, so that a logged figure includes the agents that have left.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, TypedDict

from pydantic import Field

from coterie.cluster.transport.control.message_base import Count, NonNegative, WireMessage

MAX_STEPS = 10_000
MAX_SAVED_STEPS = 1000
MAX_PARTS = 4096  # of one step
TOLERANCE = 1e-9


class StepPart(WireMessage):
    """The figures of the samples from the fraction `start` of a step up to the fraction `stop`."""

    step: Count
    start: NonNegative
    stop: NonNegative
    weight: NonNegative  # in the step's means
    means: dict[str, float] = Field(default_factory=dict)  # such as the loss; all are finite
    sums: dict[str, float] = Field(default_factory=dict)  # such as the number of tokens
    weights: dict[str, NonNegative] = Field(default_factory=dict)  # of means with their own
    group_version: int = 0

    def portion(self, start: float, stop: float, share: float) -> StepPart:
        """Return a part at another place, which holds a share of this one's samples."""
        sums = {name: share * value for name, value in self.sums.items()}
        changes = {"start": start, "stop": stop, "weight": share * self.weight, "sums": sums}
        weights = {name: share * value for name, value in self.weights.items()}
        return self.model_copy(update={**changes, "weights": weights})


class Totals(TypedDict):
    """The figures of several steps. A mean counts once for each step that has it."""

    means: dict[str, float]
    counts: dict[str, int]
    sums: dict[str, float]


class StepLosses:
    """The newest attempt at each sample of recent steps."""

    def __init__(self) -> None:
        self._parts: dict[int, list[StepPart]] = {}

    def __iter__(self) -> Iterator[StepPart]:
        return (part for parts in self._parts.values() for part in parts)

    def add(self, part: StepPart) -> None:
        """Add an agent's part of a step."""
        parts = self._parts.setdefault(part.step, [])
        if part not in parts and len(parts) < MAX_PARTS:
            parts.append(part)
        if len(self._parts) > MAX_STEPS:
            del self._parts[next(iter(self._parts))]

    def forget_before(self, step: int) -> None:
        """Drop the parts of earlier steps."""
        self._parts = {number: parts for number, parts in self._parts.items() if number >= step}

    def totals(self, steps: range) -> Totals | None:
        """Return the figures of some steps, or None if any of their samples is missing."""
        totals = Totals(means={}, counts={}, sums={})
        for step in steps:
            parts = _newest(self._parts.get(step, []))
            if not _is_complete(parts):
                return None
            whole = _joined(parts)
            counts = dict.fromkeys(whole.means, 1)
            add_totals(totals, Totals(means=whole.means, counts=counts, sums=whole.sums))
        return totals

    def to_checkpoint(self) -> dict[str, Any]:
        """Return the entries of a checkpoint's meta, from which a resumed script logs its steps."""
        saved = []
        for step in sorted(self._parts)[-MAX_SAVED_STEPS:]:
            parts = _newest(self._parts[step])
            saved += [_joined(parts)] if _is_complete(parts) else parts
        entries = [part.model_dump(exclude={"group_version"}) for part in saved]
        return {"step_parts": entries} if entries else {}

    def load_checkpoint(self, meta: Mapping[str, Any]) -> None:
        """Take over the parts that `to_checkpoint` has stored."""
        for entry in meta.get("step_parts", ()):
            self.add(StepPart(**entry, group_version=-1))


def add_totals(totals: Totals, other: Totals) -> None:
    """Add the figures of further steps."""
    for kind in ("means", "counts", "sums"):
        values: dict[str, Any] = totals[kind]
        for name, value in other[kind].items():
            values[name] = values.get(name, 0) + value


def _newest(parts: list[StepPart]) -> list[StepPart]:
    """Return parts without overlaps. After a failure, some samples are trained again."""
    kept: list[StepPart] = []
    oldest_first = sorted(parts, key=lambda each: each.group_version)
    for part in reversed(oldest_first):
        for start, stop in [*_gaps(part, kept)]:
            kept.append(part.portion(start, stop, (stop - start) / (part.stop - part.start)))
    return kept


def _gaps(part: StepPart, others: Iterable[StepPart]) -> Iterator[tuple[float, float]]:
    start = part.start
    for other in sorted(others, key=lambda each: each.start):
        if (stop := min(other.start, part.stop)) > start + TOLERANCE:
            yield start, stop
        start = max(start, other.stop)
    if part.stop > start + TOLERANCE:
        yield start, part.stop


def _is_complete(parts: list[StepPart]) -> bool:
    return math.isclose(sum(part.stop - part.start for part in parts), 1, rel_tol=1e-6)


def _joined(parts: list[StepPart]) -> StepPart:
    weighted = defaultdict[str, float](float)
    weights = defaultdict[str, float](float)
    sums = Counter[str]()
    for part in parts:
        sums.update(part.sums)
        for name, value in part.means.items():
            weight = part.weights.get(name, part.weight)
            weighted[name] += weight * value
            weights[name] += weight
    means = {name: weighted[name] / weight for name, weight in weights.items() if weight}
    return StepPart(step=parts[0].step, start=0, stop=1, weight=1, means=means, sums=dict(sums))
