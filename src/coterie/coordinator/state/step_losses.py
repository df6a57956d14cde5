"""Keeps each agent's part of recent losses, so that a logged mean includes agents that left."""

from __future__ import annotations

import math
from collections import OrderedDict

from coterie.transport.control.messages import StepLoss

MAX_STEPS = 10_000


class StepLosses:
    """The losses of the newest attempt at each step."""

    def __init__(self) -> None:
        self._parts = OrderedDict[int, dict[str, StepLoss]]()

    def add(self, name: str, part: StepLoss) -> None:
        """Add an agent's part of a step."""
        self._parts.setdefault(part.step, {})[name] = part
        if len(self._parts) > MAX_STEPS:
            self._parts.popitem(last=False)

    def mean(self, steps: range) -> float | None:
        """Return the mean of the steps' finite losses, or None if a part is unknown."""
        means = []
        for step in steps:
            known = self._parts.get(step, {}).values()
            version = max((part.group_version for part in known), default=0)
            parts = [part for part in known if part.group_version == version]
            if not math.isclose(sum(part.fraction for part in parts), 1):
                return None
            if finite := [p for p in parts if math.isfinite(p.loss) and p.weight > 0]:
                means.append(sum(p.loss * p.weight for p in finite) / sum(p.weight for p in finite))
        return sum(means) / max(1, len(means))
