"""Predicts the goodput of timed rounds, in which every agent trains at its own speed.

    samples_per_s = Σ bᵢ / (aᵢ + cᵢ · bᵢ)
    delay_s       = exchange_s + the wait for the end of the longest step
    round_s       = max(num_steps · Σ bᵢ / samples_per_s, 3 · exchange_s + a step) + CPU time

A slow link therefore costs no samples per second. It lengthens the rounds, which costs progress.
The exchange's CPU time counts only if an agent also trains on its CPU.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import replace
from typing import NamedTuple

from coterie.planner.cost.communication import (
    CORE_S_PER_BYTE,
    Cohort,
    StrategyProfile,
    codec_s,
    core_wait_s,
    mean_s,
    num_effective_members,
    transfer_times_s,
)
from coterie.planner.cost.local_progress import (
    ASSUMED_EPOCHS,
    FREE_DELAY_STEPS,
    dilution,
    epochs_factor,
    outer_gain,
    planned_steps,
)
from coterie.planner.cost.round_errors import round_kind, time_factor
from coterie.planner.cost.statistical_efficiency import uncertainty_of
from coterie.sync.outer_optimizers import LOW_MOMENTUM_RECOVERY
from coterie.sync.transforms import OVERLAP_COST, EfficiencyPrior, Every
from coterie.world import FIRST_SYNC_OVERHEAD_S, Option, World

MIN_ROUND_S = 0.1  # The coordinator takes part in every round.
MIN_ROUND_DELAYS = 3.0  # A result that is late by most of a round costs much progress.
NUM_TALLIES = 2  # which precede the updates
MIN_ROUNDS = 10  # of a run for which `auto` considers timed rounds
MIN_LONG_RUN_STEPS = 800
MIN_LOCAL_STEPS = 400  # Batches that leave an agent fewer steps end with a much higher loss.


class _Round(NamedTuple):
    """The figures of one round."""

    num_samples: float
    compute_s: float
    cpu_s: float  # of the exchange
    transfer_s: float
    delay_s: float
    num_effective_members: float
    dilution: float
    lost_gain: float  # the factor by which outer momentum falls short of the larger batches
    num_in_run: float


def with_run_length(world: World, until: Mapping[str, float], has_patience: bool) -> World:
    """Return the world with the number of steps that these limits allow."""
    steps_per_s = sum(1 / device.step_s(world.batch) for device in world.devices)
    num_steps = planned_steps(until, world.num_train / world.batch, steps_per_s, has_patience)
    return replace(world, num_steps=num_steps)


def predict_timed(profile: StrategyProfile, cohort: Cohort) -> Option:
    """Predict the performance of a strategy with `Timed` for agents with these batch sizes."""
    one = _predict_round(profile, cohort)
    hidden_s = one.transfer_s * max(0.0, 1 - 1 / one.num_in_run)  # No step follows the last round.
    factor = time_factor(cohort.world, round_kind(profile.strategy, cohort.num_members))
    round_s = factor * (one.compute_s + one.cpu_s + one.transfer_s - hidden_s)
    return Option(
        strategy=profile.text,
        shares=cohort.shares,
        round_s=round_s,
        exchange_s=one.cpu_s + one.transfer_s,
        samples_per_round=one.num_samples,
        efficiency=_efficiency(profile, cohort, one),
        survival=_survival(cohort, round_s),
        hidden_s=hidden_s,
    )


def _survival(cohort: Cohort, round_s: float) -> float:
    """Return the fraction of a round's samples that count. A lost agent costs only its own."""
    pairs = zip(cohort.world.devices, cohort.own_speeds_per_s, strict=True)
    kept_per_s = sum(speed * math.exp(-each.failures_per_s * round_s) for each, speed in pairs)
    return kept_per_s / sum(cohort.own_speeds_per_s)


def suits_run(profile: StrategyProfile, cohort: Cohort) -> bool:
    """Return whether the run is long enough for `auto` to use these timed rounds and batches."""
    one = _predict_round(profile, cohort)
    if cohort.num_members < 2 or one.num_in_run < MIN_ROUNDS:
        return False
    if not profile.strategy.own_batch:
        return True
    return cohort.world.batch < cohort.batch <= max_total_batch(cohort.world)


def is_long_run(world: World) -> bool:
    """Return whether timed rounds replace fixed ones. In a short run, late results cost more."""
    return _run_steps(world) >= MIN_LONG_RUN_STEPS


def max_total_batch(world: World) -> float:
    """Return the largest sum of the agents' batch sizes that `auto` considers."""
    min_steps = MIN_LOCAL_STEPS / 2 if world.can_limit_momentum else MIN_LOCAL_STEPS
    return world.batch * _run_steps(world) / min_steps


def _run_steps(world: World) -> float:
    return world.num_steps or ASSUMED_EPOCHS * world.num_train / world.batch


def _predict_round(profile: StrategyProfile, cohort: Cohort) -> _Round:
    world = cohort.world
    samples_per_s = sum(cohort.own_speeds_per_s)
    step_s = cohort.batch / samples_per_s
    cpu_s = FIRST_SYNC_OVERHEAD_S + CORE_S_PER_BYTE * profile.shared_payload.num_bytes
    cpu_s += codec_s(profile, cohort.num_members, cohort.min_cores) + core_wait_s(profile, cohort)
    transfer_s = mean_s(transfer_times_s(profile, cohort))
    transfer_s += NUM_TALLIES * cohort.link_speed.latency_s
    delay_s = cpu_s + transfer_s + cohort.step_s
    shortest_s = MIN_ROUND_DELAYS * (cpu_s + transfer_s) + cohort.step_s
    compute_s = max(profile.steps_per_sync * step_s, shortest_s, MIN_ROUND_S)
    if world.has_only_gpus:
        transfer_s += cpu_s - FIRST_SYNC_OVERHEAD_S
        cpu_s = FIRST_SYNC_OVERHEAD_S
    delay_steps = delay_s / step_s
    if world.can_limit_momentum and profile.strategy.own_batch:
        delay_steps = max(0.0, delay_steps - FREE_DELAY_STEPS)
    num_samples = compute_s * samples_per_s
    run_steps = _run_steps(world)
    fractions = (speed / samples_per_s for speed in cohort.own_speeds_per_s)
    num_members = max(1.0, num_effective_members(fractions))
    num_batches = cohort.batch / world.batch
    num_in_run = run_steps * world.batch / num_samples
    fresh_steps = min(profile.steps_per_sync, (compute_s - transfer_s) / step_s)
    gain = outer_gain(num_batches, fresh_steps, num_in_run, world.can_limit_momentum)
    return _Round(
        num_samples=num_samples,
        compute_s=compute_s,
        cpu_s=cpu_s,
        transfer_s=transfer_s,
        delay_s=delay_s,
        num_effective_members=num_members,
        dilution=dilution(num_members, num_batches, compute_s / step_s, delay_steps, run_steps),
        lost_gain=num_batches / gain if profile.strategy.own_batch else 1.0,
        num_in_run=num_in_run,
    )


def _efficiency(profile: StrategyProfile, cohort: Cohort, one: _Round) -> float:
    """Estimate the progress per sample with a divided batch, and then the cost of larger batches.

    The dilution was fitted to long runs, and the prior of all local steps to short ones. Each is
    too pessimistic where the other applies, so the higher estimate counts.
    """
    num_steps = math.ceil(one.num_samples / cohort.batch)
    local_steps = EfficiencyPrior(Every(num_steps).progress_cost, LOW_MOMENTUM_RECOVERY, 1.0)
    prior = local_steps.efficiency(one.num_effective_members)
    prior /= 1 + OVERLAP_COST * one.delay_s / one.compute_s
    divided_factor = epochs_factor(one.dilution / max(1.0, cohort.batch / cohort.world.batch))
    divided = max(prior * math.exp(-uncertainty_of(prior)), 1 / divided_factor)
    pack = profile.strategy.pack
    compression = pack.efficiency() if pack else 1.0
    factor = max(epochs_factor(one.dilution), math.sqrt(one.lost_gain))
    return compression * divided * divided_factor / factor
