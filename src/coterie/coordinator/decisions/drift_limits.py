"""Keeps scaled timed rounds within the limit of their drift, until the plan has followed it."""

from __future__ import annotations

import math
from collections.abc import Iterable

from coterie.coordinator.state.run_state import Run
from coterie.planner.cost.drift import (
    MIN_ROUND_STEPS,
    full_gain,
    load_of,
    max_job_steps,
)
from coterie.transport.control.messages import RoundReport

MAX_EXCESS = 1.5  # of a plan's load over the limit, which a lower gain absorbs without a new plan
DRIFT_CAUSE = "the agents' weights drift apart faster than this plan allows"


def record_drift(run: Run, reports: Iterable[RoundReport]) -> None:
    """Add a round to the measurements, if all agents that have trained in it know their drift."""
    trained = [report for report in reports if report.num_samples]
    measured = [(report, report.drift) for report in trained if report.drift]
    if len(measured) < max(2, len(trained)):
        return
    num_samples = sum(report.num_samples for report in trained)
    drift = loss = load = 0.0
    for report, (own_drift, own_load) in measured:
        weight = report.num_samples / num_samples
        drift += weight * own_drift
        loss += weight * report.loss
        load += weight * own_load * (len(trained) + 1)
    if math.isfinite(drift + loss + load):
        step = run.progress.ledger.num_steps
        run.measurements.drift.add(drift, loss, load, run.learning_rate, len(trained), step)


def limit_queues(run: Run) -> None:
    """Set the gain of the next steps, and the samples that a round may have."""
    queues = run.progress.queues
    if not run.planning.is_scaled:
        queues.gain = None
        queues.max_round_samples = math.inf
        return
    num_agents = len(queues.shares)
    world = run.with_drift_limit(run.planning.decisions[-1].world)
    allowed_samples = max_job_steps(world, num_agents) * run.job.batch
    queues.max_round_samples = max(allowed_samples, MIN_ROUND_STEPS * sum(queues.shares.values()))
    first_excess = _excess(run, run.measurements.drift.trusted_load)
    excess = max(1.0, first_excess, _excess(run, world.max_load))
    queues.gain = full_gain(num_agents) / math.sqrt(excess)


def exceeds_drift_limit(run: Run) -> bool:
    """Return whether the plan could keep the limit only by learning less from each sample."""
    if run.planning.requested_strategy or not run.planning.is_scaled:
        return False
    world = run.with_drift_limit(run.planning.decisions[-1].world)
    return _excess(run, world.max_load) > MAX_EXCESS


def is_plan_unsafe(run: Run) -> bool:
    """Return whether `auto` has had to keep timed rounds although none would keep the quality."""
    if run.planning.requested_strategy:
        return False
    world = run.planning.decisions[-1].world
    return not run.planning.is_scaled or _excess(run, world.max_load) > MAX_EXCESS


def _excess(run: Run, max_load: float | None) -> float:
    """Return the load of the plan's shortest round, divided by the limit."""
    plan = run.planning.plan
    assert plan is not None
    job_steps = MIN_ROUND_STEPS * sum(plan.shares.values()) / run.job.batch
    return load_of(len(plan.shares), job_steps) / max_load if max_load else 0.0
