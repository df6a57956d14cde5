"""Decides whether a run may measure its devices and links only briefly before it trains."""

from __future__ import annotations

import math

from coterie.coordinator.decisions.timed_support import timed_refusal
from coterie.coordinator.state.run_state import Run
from coterie.planner.cost.local_progress import planned_steps
from coterie.planner.cost.timed_rounds import MIN_LONG_RUN_STEPS


def expects_timed_rounds(run: Run) -> bool:
    """Return whether a group would use timed rounds, in which a wrong estimate stops nobody."""
    job = run.job
    planning = run.planning
    if planning.requested_strategy is not None:
        return planning.requested_strategy.is_timed
    if planning.plan is not None and len(planning.plan.shares) > 1:
        return planning.is_timed
    if run.layout is None or job.exact or job.deterministic or job.script is not None:
        return False
    epoch_steps = run.progress.ledger.num_train / job.batch
    if planned_steps(job.until, epoch_steps, math.inf, job.has_patience) < MIN_LONG_RUN_STEPS:
        return False
    members = run.membership.members.values()
    return not (timed_refusal(run) or any(m.ready and m.ready.needs_closure for m in members))
