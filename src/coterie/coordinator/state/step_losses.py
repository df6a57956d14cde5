"""Keeps each agent's part of recent losses, so that a logged mean includes agents that left."""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Mapping
from typing import Any

from coterie.transport.control.messages import StepLoss

MAX_STEPS = 10_000
MAX_SAVED_STEPS = 2000  # Trainer logs every 500 steps by default.


class StepLosses:
    """The losses of the newest attempt at each step."""

    def __init__(self) -> None:
        self._parts = OrderedDict[int, dict[str, StepLoss]]()
        self._saved: dict[int, float] = {}  # by the run that this one resumes

    def add(self, name: str, part: StepLoss) -> None:
        """Add an agent's part of a step."""
        self._parts.setdefault(part.step, {})[name] = part
        if len(self._parts) > MAX_STEPS:
            self._parts.popitem(last=False)

    def mean(self, steps: range) -> float | None:
        """Return the mean of the steps' finite losses, or None if a part is unknown."""
        losses = []
        for step in steps:
            loss = self._loss(step)
            if loss is None:
                return None
            if math.isfinite(loss):
                losses.append(loss)
        return sum(losses) / max(1, len(losses))

    def to_checkpoint(self) -> dict[str, Any]:
        """Return the entries of a checkpoint's meta, from which a resumed script logs its mean."""
        saved = {}
        for step in sorted({*self._saved, *self._parts})[-MAX_SAVED_STEPS:]:
            loss = self._loss(step)
            if loss is not None:
                saved[str(step)] = loss if math.isfinite(loss) else None  # JSON has no NaN.
        return {"step_losses": saved} if saved else {}

    def load_checkpoint(self, meta: Mapping[str, Any]) -> None:
        """Take over the losses that `to_checkpoint` has stored."""
        for step, loss in meta.get("step_losses", {}).items():
            self._saved[int(step)] = math.nan if loss is None else loss

    def _loss(self, step: int) -> float | None:
        """Return the loss of a step, NaN if no part is finite, or None if a part is unknown."""
        if step not in self._parts:
            return self._saved.get(step)
        known = self._parts[step].values()
        version = max(part.group_version for part in known)
        parts = [part for part in known if part.group_version == version]
        if not math.isclose(sum(part.fraction for part in parts), 1):
            return None
        finite = [part for part in parts if math.isfinite(part.loss) and part.weight > 0]
        if not finite:
            return math.nan
        return sum(part.loss * part.weight for part in finite) / sum(part.weight for part in finite)
