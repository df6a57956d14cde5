"""Measures the limits of scaled timed rounds, and keeps them until the plan has followed."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from statistics import fmean

from coterie.cluster.transport.control.messages import RoundReport
from coterie.cluster.transport.control.timed_messages import LeaseScaling
from coterie.leases import MIN_MEMBER_SAMPLES
from coterie.planner.cost.drift import (
    MIN_ROUND_STEPS,
    ROUND_GROWTH,
    SINGLE_STEP_FACTOR,
    full_gain,
    load_of,
    max_job_steps,
    suits_sparse_model,
)
from coterie.planner.cost.member_trust import UpdateNorms
from coterie.planner.cost.noise_scale import signal_to_noise
from coterie.planner.cost.timed_rounds import max_total_batch
from coterie.rounds.coordinator.decisions.timed_support import queue_batches
from coterie.rounds.coordinator.state.run_state import Run
from coterie.runs.log import events
from coterie.world import World

MAX_LOAD_EXCESS, MAX_BATCH_EXCESS = 1.5, 1.2  # The limits are noisy, so a plan may exceed them.
HARMS_EMBEDDINGS = "local steps at this learning rate would harm the embeddings"
MIN_RELAXATION = 1.2  # of a limit, for it to be named as the cause of a new plan


def record_round(run: Run, reports: Iterable[RoundReport]) -> None:
    """Add a scaled round of several agents to the measurements."""
    trained = [(each, each.scaled) for each in reports if each.scaled and each.num_samples]
    if len(trained) < 2:
        return
    step = run.progress.ledger.num_steps
    samples = [report.num_samples for report, _ in trained]
    is_single = all(report.num_steps == 1 for report, _ in trained) and _agents_wait(run)
    meter = run.measurements.drift
    meter.count_round(is_single)

    # An agent that had no batch during the exchange has not measured its drift.
    known = [(each.drift, report.num_samples) for report, each in trained if each.drift is not None]
    if known:
        drift = fmean([value for value, _ in known], [num for _, num in known])
        loss = fmean([report.loss for report, _ in trained], samples)
        load = fmean([each.load for _, each in trained], samples) * (len(trained) + 1)
        if is_single:
            load /= SINGLE_STEP_FACTOR
        if math.isfinite(drift + loss + load):
            meter.add(drift, loss, load, run.learning_rate, len(trained), step)
    is_sparse = meter.is_known and all(each.is_sparse for _, each in trained)
    if is_sparse and not suits_sparse_model(_with_current_limits(run), len(trained), step):
        protect_embeddings(run)

    updates = [UpdateNorms(*report.norms) for report, _ in trained if report.norms]
    if len(updates) > 1 and (signal := signal_to_noise(updates)) is not None:
        num_steps = fmean([max(1, report.num_steps) for report, _ in trained], samples)
        num_gradients = fmean([max(1.0, each.num_gradients) for _, each in trained], samples)
        batch_factor = sum(samples) / num_steps / run.job.batch
        run.measurements.noise.add(signal / num_gradients, batch_factor, step)


def protect_embeddings(run: Run) -> None:
    """Switch `auto` to all-reduce for good, because local steps would harm the model."""
    planning = run.planning
    if planning.requested_strategy or planning.is_unstable or run.job.trade_quality:
        return
    planning.is_unstable = True
    if planning.plan is not None:
        planning.replan_cause = HARMS_EMBEDDINGS
    elif not run.job.exact:
        run.outbox.log(events.Note(text=f"`auto` takes exact steps, because {HARMS_EMBEDDINGS}."))


def limit_queues(run: Run) -> None:
    """Set the gain of the next steps and the samples of a round, or fall back to single steps."""
    queues = run.progress.queues
    if not run.planning.is_scaled:
        queues.scaling = None
        queues.max_round_samples = math.inf
        return
    world = _with_current_limits(run)
    meter = run.measurements.drift
    meter.forget_if_old(run.progress.ledger.num_steps, world.run_steps)
    num_agents = len(queues.shares)
    is_unsafe = num_agents > 1 and (not meter.is_known or _drifts_too_fast(run, world))
    if is_unsafe or _has_single_steps(run):
        queues.shares = queue_batches(run, _within_batch(queues.shares, world.batch))
        queues.max_round_samples = batch = sum(queues.shares.values())
        queues.scaling = LeaseScaling(1.0, batch / world.batch, world.batch, waits=True)
        return
    batch = sum(queues.shares.values())
    allowed_samples = max_job_steps(world, num_agents) * world.batch
    allowed_samples = min(allowed_samples, meter.trusted_steps * batch)
    queues.max_round_samples = max(allowed_samples, MIN_ROUND_STEPS * batch)

    # The gain makes up for a larger batch. With the job's own, it would only raise the user's rate.
    gain = full_gain(min(num_agents, max(1.0, batch / world.batch)))
    for_drift = gain * math.sqrt((world.max_load or math.inf) / _shortest_load(run))
    for_noise = gain * (world.max_batch_factor or 1.0) * world.batch / batch
    # A gain below 1 would skip a part of the user's schedule, such as its warm-up.
    gain = max(1.0, min(gain, for_drift, for_noise))
    queues.scaling = LeaseScaling(gain, queues.samples_per_step / world.batch, world.batch)


def is_probe_due(run: Run) -> bool:
    """Return whether agents that wait for their exchanges should measure the drift in this one."""
    if not _agents_wait(run):
        return False
    step = run.progress.ledger.num_steps
    return run.measurements.drift.is_probe_due(_with_current_limits(run), step)


def is_plan_held_back(run: Run) -> bool:
    """Return whether rounds are still growing to the plan's length, so it cannot be timed yet."""
    strategy = run.planning.strategy
    if strategy is None or not strategy.is_scaled or strategy.has_single_steps:
        return False
    return run.measurements.drift.trusted_steps <= ROUND_GROWTH * strategy.steps_per_sync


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
    if planning.is_unstable:
        return True
    return not planning.is_scaled or bool(_exceeded_in(run, planning.decisions[-1].world))


def _exceeded_in(run: Run, world: World) -> str:
    assert run.planning.plan is not None
    if _has_single_steps(run):
        return ""
    if _drifts_too_fast(run, world):
        return "the agents' weights drift apart too fast"
    shares = run.planning.plan.shares
    if sum(shares.values()) - len(shares) > MAX_BATCH_EXCESS * max_total_batch(world):
        return "the gradients have too little noise for this batch"
    return ""


def _drifts_too_fast(run: Run, world: World) -> bool:
    return _shortest_load(run) > MAX_LOAD_EXCESS * (world.max_load or math.inf)


def _within_batch(shares: Mapping[str, int], batch: int) -> dict[str, int]:
    """Shrink the agents' batch sizes in proportion, until they add up to about `batch`."""
    factor = batch / max(batch, sum(shares.values()))
    return {n: max(min(s, MIN_MEMBER_SAMPLES), round(factor * s)) for n, s in shares.items()}


def _agents_wait(run: Run) -> bool:
    scaling = run.progress.queues.scaling
    return scaling is not None and scaling.waits


def _has_single_steps(run: Run) -> bool:
    return run.planning.strategy is not None and run.planning.strategy.has_single_steps


def _with_current_limits(run: Run) -> World:
    return run.with_quality_limits(run.planning.decisions[-1].world)


def _shortest_load(run: Run) -> float:
    """Return the load of the shortest round that the plan's batches allow."""
    plan = run.planning.plan
    assert plan is not None
    return load_of(len(plan.shares), MIN_ROUND_STEPS * sum(plan.shares.values()) / run.job.batch)
