"""Measures the limits of scaled timed rounds, and keeps them until the plan has followed."""

from __future__ import annotations

import math
from collections.abc import Iterable

from coterie.coordinator.state.run_state import Run
from coterie.planner.cost.drift import MIN_ROUND_STEPS, full_gain, load_of, max_job_steps
from coterie.planner.cost.member_trust import UpdateNorms
from coterie.planner.cost.noise_scale import signal_to_noise
from coterie.planner.cost.timed_rounds import max_total_batch
from coterie.transport.control.messages import RoundReport
from coterie.world import World

MAX_LOAD_EXCESS, MAX_BATCH_EXCESS = 1.5, 1.2  # A lower gain absorbs these without a new plan.
MIN_RELAXATION = 1.2  # of a limit, for it to be named as the cause of a new plan


def record_round(run: Run, reports: Iterable[RoundReport]) -> None:
    """Add a round to the measurements, if all agents that have trained in it know their drift."""
    trained = [report for report in reports if report.num_samples]
    num_samples = sum(report.num_samples for report in trained)
    drift = loss = load = num_steps = num_gradients = 0.0
    updates = []
    for report in trained:
        if report.drift is None or report.norms is None:
            return
        weight = report.num_samples / num_samples
        drift += weight * report.drift.drift
        loss += weight * report.loss
        load += weight * report.drift.load * (len(trained) + 1)
        num_steps += weight * report.num_steps
        num_gradients += weight * report.drift.num_gradients
        updates.append(UpdateNorms(*report.norms))
    is_valid = math.isfinite(drift + loss + load) and min(num_steps, num_gradients) > 0
    if len(trained) < 2 or not is_valid:
        return
    step = run.progress.ledger.num_steps
    run.measurements.drift.add(drift, loss, load, run.learning_rate, len(trained), step)
    if (signal := signal_to_noise(updates)) is not None:
        batch_factor = num_samples / num_steps / run.job.batch
        run.measurements.noise.add(signal / num_gradients, batch_factor, step)


def limit_queues(run: Run) -> None:
    """Set the gain of the next steps, and the samples that a round may have."""
    queues = run.progress.queues
    if not run.planning.is_scaled:
        queues.gain = None
        queues.max_round_samples = math.inf
        return
    num_agents = len(queues.shares)
    batch = sum(queues.shares.values())
    world = _with_current_limits(run)
    allowed_samples = max_job_steps(world, num_agents) * world.batch
    queues.max_round_samples = max(allowed_samples, MIN_ROUND_STEPS * batch)

    gain = full_gain(num_agents)
    load = _shortest_load(run)
    max_load = min(run.measurements.drift.trusted_load, world.max_load or math.inf)
    for_drift = gain * math.sqrt(max_load / load)
    for_noise = gain * (world.max_batch_factor or 1.0) * world.batch / batch
    # A part of the margin remains, which makes up for the low gain of the first rounds.
    for_noise = max(for_noise, math.sqrt(gain))
    queues.gain = min(gain, for_drift, for_noise)


def exceeded_limit(run: Run) -> str:
    """Return why `auto` must give up its plan to keep the quality, or ""."""
    if run.planning.requested_strategy or not run.planning.is_scaled:
        return ""
    return _exceeded_in(run, _with_current_limits(run))


def relaxed_limit(run: Run) -> str:
    """Return which limit has risen since the last decision, as the cause of a new one, or ""."""
    before = run.planning.decisions[-1].world
    now = _with_current_limits(run)
    if not (run.planning.is_approximate and now.max_load):
        return ""
    num_agents = len(before.devices)
    if max_job_steps(now, num_agents) > MIN_RELAXATION * max_job_steps(before, num_agents):
        return "the agents' weights drift apart more slowly"
    useful_batch = min(max_total_batch(now), num_agents * now.batch)
    if useful_batch > MIN_RELAXATION * max_total_batch(before):
        return "the gradient noise allows a larger batch"
    return ""


def is_plan_unsafe(run: Run) -> bool:
    """Return whether `auto` has had to keep timed rounds although none would keep the quality."""
    planning = run.planning
    if planning.requested_strategy:
        return False
    return not planning.is_scaled or bool(_exceeded_in(run, planning.decisions[-1].world))


def _exceeded_in(run: Run, world: World) -> str:
    assert run.planning.plan is not None
    if world.max_load and _shortest_load(run) > MAX_LOAD_EXCESS * world.max_load:
        return "the agents' weights drift apart too fast"
    shares = run.planning.plan.shares
    if sum(shares.values()) - len(shares) > MAX_BATCH_EXCESS * max_total_batch(world):
        return "the gradients have too little noise for this batch"
    return ""


def _with_current_limits(run: Run) -> World:
    return run.with_quality_limits(run.planning.decisions[-1].world)


def _shortest_load(run: Run) -> float:
    """Return the load of the shortest round that the plan's batches allow."""
    plan = run.planning.plan
    assert plan is not None
    return load_of(len(plan.shares), MIN_ROUND_STEPS * sum(plan.shares.values()) / run.job.batch)
