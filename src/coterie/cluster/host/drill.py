"""Decides when a job's `drill` kills its agent."""

from __future__ import annotations

import random
from dataclasses import dataclass

from coterie.config.job import Drill

LATE_WARNING = "The run ended before `drill` had killed an agent. Lower `drill.at`."
ENDLESS_WARNING = (
    "`drill` kills no agent, because the length of this run is unknown. Set `until.steps`, "
    "`until.epochs` or `until.minutes`."
)


@dataclass
class DrillTimer:
    """Picks a moment within a second after the drill's point in the run.

    The random delay lets the kill fall into any part of a step.

    >>> timer = DrillTimer(Drill(kill="agent-1", at=0.5), seed=0)
    >>> timer.is_due(0.4, now_s=10.0), timer.is_due(0.5, now_s=20.0), timer.is_due(0.6, now_s=21.0)
    (False, False, True)
    """

    drill: Drill
    seed: int
    kill_at_s: float | None = None

    def is_due(self, fraction: float, now_s: float) -> bool:
        """Return whether to kill the agent now, given the fraction of the run that is done."""
        if self.kill_at_s is None and fraction >= self.drill.at:
            self.kill_at_s = now_s + random.Random(self.seed).random()
        return self.kill_at_s is not None and now_s >= self.kill_at_s
