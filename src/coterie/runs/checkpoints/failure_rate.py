"""Estimates how often agents fail, and derives the checkpoint interval from that.

failures_per_s = (1 + failures) / (1/prior + observed agent-seconds)        for one agent
interval_s     = sqrt(2 · cost of a checkpoint / (agents · failures_per_s)) for the run
"""

from __future__ import annotations

import math

from coterie.world import DEFAULT_FAILURES_PER_S

MIN_INTERVAL_S, MAX_INTERVAL_S = 5.0, 600.0  # between two checkpoints
MAX_PAUSED_FRACTION = 0.01  # the largest share of time for checkpoints; overrides MAX_INTERVAL_S


def failures_per_s(num_losses: int, member_s: float) -> float:
    """Estimate the failure rate of one agent, with a prior of one failure per day.

    This is the posterior mean of a gamma distribution that starts with one failure in 1/prior s.

    >>> round(1 / failures_per_s(0, 0.0)), round(1 / failures_per_s(3, 3600.0))
    (86400, 22500)
    """
    return (1 + num_losses) / (1 / DEFAULT_FAILURES_PER_S + member_s)


def checkpoint_interval_s(cost_s: float, num_members: int, rate_per_s: float) -> float:
    """Return the checkpoint interval that loses the least time (Young 1974, Daly 2006).

    `cost_s` is how long a checkpoint pauses the agents. Any failure is assumed to end the run,
    because machines that share a room or a power supply fail together.

    >>> day_s = 86_400
    >>> [round(checkpoint_interval_s(cost_s, 3, 1 / day_s)) for cost_s in (0.0, 0.05, 1.0, 30.0)]
    [5, 54, 240, 3000]
    """
    best_s = math.sqrt(2 * cost_s / (max(1, num_members) * rate_per_s))
    return max(cost_s / MAX_PAUSED_FRACTION, min(MAX_INTERVAL_S, max(MIN_INTERVAL_S, best_s)))
