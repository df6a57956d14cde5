"""Decides when a script's main process should move to another agent.

It leaves an agent only for a large gain, and returns as soon as that costs next to nothing. Either
gain must last, so that noise, a slow step, an evaluation or a checkpoint moves nothing.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

MIN_LEAVING_SPEEDUP, MIN_RETURNING_SPEEDUP = 1.5, 0.95
MIN_LEAD_S, MIN_LEAD_CHECKS = 8.0, 3


class Lead(NamedTuple):
    """The agent that has been the better place for the main process in all recent checks."""

    agent: str = ""
    speedup: float = 1.0
    since_s: float = 0.0
    checked_s: float = 0.0
    num_checks: int = 0

    @property
    def has_lasted(self) -> bool:
        """Whether the lead is old enough to act on."""
        return self.num_checks >= MIN_LEAD_CHECKS and self.checked_s >= self.since_s + MIN_LEAD_S


def follow_lead(
    lead: Lead, speedups: Mapping[str, float], home: str, now_s: float, noise: float = 0.0
) -> Lead:
    """Return the lead after another check.

    Args:
        lead: The result of the previous check.
        speedups: The factor by which the run would be faster with the main process on each agent.
        home: The agent that the main process has left for speed, if any.
        now_s: The time of this check.
        noise: The relative noise of step times. A trial is short, so it may have been lucky.
    """
    if speedups.get(home, 0.0) >= MIN_RETURNING_SPEEDUP:
        best = home
    elif max(speedups.values(), default=0.0) >= MIN_LEAVING_SPEEDUP * (1 + 2 * noise):
        best = max(speedups, key=speedups.__getitem__)
    else:
        return Lead(checked_s=now_s)
    lead = lead if best == lead.agent else Lead(since_s=now_s)
    return Lead(best, speedups[best], lead.since_s, now_s, lead.num_checks + 1)
