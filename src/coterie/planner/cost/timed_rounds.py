"""Predicts the goodput of timed rounds, in which every agent trains at its own speed.

    samples_per_s = Σ bᵢ / (aᵢ + cᵢ · bᵢ)
    round_s       = max(num_steps · Σ bᵢ / samples_per_s, exchange_s + a step) + CPU time

A slow link therefore only lengthens the rounds, until `drift` limits their samples and the agents
have to wait. The exchange's CPU time counts only if an agent also trains on its CPU.
"""

from __future__ import annotations

import math

from coterie.planner.cost.communication import (
    CORE_S_PER_BYTE,
    Cohort,
    StrategyProfile,
    codec_s,
    core_wait_s,
    mean_s,
    transfer_times_s,
)
from coterie.planner.cost.drift import (
    MIN_ROUND_STEPS,
    NUM_NEEDED_PROBES,
    first_probe_step,
    max_job_steps,
)
from coterie.planner.cost.round_errors import round_kind, time_factor, waiting_fraction
from coterie.planner.cost.statistical_efficiency import conservative_efficiency
from coterie.sync.codecs import RotatedSign
from coterie.world import FIRST_SYNC_OVERHEAD_S, GPU_ROUND_MEMORY_FACTOR, Option, World

MIN_ROUND_S = 0.1  # The coordinator takes part in every round.
SENDING_S_PER_BYTE = 3.5e-9  # of a core, to encrypt, send and receive an update
GPU_SPEEDUP = 30  # of passes over vectors: the memory bandwidth of a T4 over that of one core
NUM_TALLIES = 2  # which precede the updates
NUM_ORDER_MESSAGES = 2  # between a single step and its exchange
MIN_RUN_STEPS = 120  # The limits are measured only during the first rounds.
PROGRESS_COST_AT_LIMIT = 0.02  # Among plans that are about as fast, this favours less drift.
MIN_BATCH_LIMIT = 1.4  # Unequal agents' batches cannot add up to exactly the job's.
AGENTS_COST = 0.01  # This leaves out an agent that would add drift, but hardly any speed.


def predict_timed(profile: StrategyProfile, cohort: Cohort) -> Option:
    """Predict the performance of a strategy with `Timed` for agents with these batch sizes."""
    world = cohort.world
    samples_per_s = sum(cohort.own_speeds_per_s)
    vectors_s = CORE_S_PER_BYTE * profile.shared_payload.num_bytes
    vectors_s += codec_s(profile, cohort.num_members, cohort.min_cores)
    if _is_computed_on_gpus(profile, world):
        vectors_s /= GPU_SPEEDUP
    cpu_s = FIRST_SYNC_OVERHEAD_S + vectors_s + core_wait_s(profile, cohort)
    if not world.has_only_gpus and not all(link.is_local for link in world.links):
        cpu_s += SENDING_S_PER_BYTE * profile.payloads[0].num_bytes
    transfer_s = mean_s(transfer_times_s(profile, cohort))
    transfer_s += NUM_TALLIES * cohort.link_speed.latency_s
    if world.has_only_gpus:
        transfer_s += cpu_s - FIRST_SYNC_OVERHEAD_S
        cpu_s = FIRST_SYNC_OVERHEAD_S

    shortest_s = transfer_s + cohort.step_s  # An exchange begins after the longest step.
    num_samples = max(shortest_s, MIN_ROUND_S) * samples_per_s
    num_samples = max(num_samples, profile.steps_per_sync * cohort.batch)
    if profile.strategy.has_single_steps:
        num_samples = cohort.batch
        pack = profile.strategy.pack
        efficiency = (1 - PROGRESS_COST_AT_LIMIT) * (pack.efficiency() if pack else 1.0)
    elif profile.strategy.is_scaled:
        max_samples = max(_max_samples(cohort), MIN_ROUND_STEPS * cohort.batch)
        num_samples = min(num_samples, max_samples)
        efficiency = 1 - PROGRESS_COST_AT_LIMIT * num_samples / max_samples
        efficiency /= 1 + AGENTS_COST * math.log(cohort.num_members)
    else:
        batch_factor = max(1.0, cohort.batch / world.batch)
        efficiency = conservative_efficiency(profile, cohort) / math.sqrt(batch_factor)

    compute_s = num_samples / samples_per_s
    if profile.strategy.has_single_steps:
        compute_s = cohort.step_s + NUM_ORDER_MESSAGES * cohort.link_speed.latency_s
        compute_s *= 1 + waiting_fraction(world.fluctuation, cohort.num_members)
        shortest_s = transfer_s + compute_s
    waiting_s = max(0.0, shortest_s - compute_s)
    num_rounds = world.run_steps * world.batch / num_samples
    # No step follows the last round.
    hidden_s = (transfer_s - waiting_s) * max(0.0, 1 - 1 / num_rounds)
    if profile.strategy.is_scaled and world.max_load is None:  # The run begins with single steps.
        num_single = first_probe_step(world) + NUM_NEEDED_PROBES
        hidden_s *= max(0.0, 1 - num_single / num_rounds)
    factor = time_factor(world, round_kind(profile.strategy, cohort.num_members))
    round_s = factor * (compute_s + cpu_s + transfer_s - hidden_s)
    return Option(
        strategy=profile.text,
        shares=cohort.shares,
        round_s=round_s,
        exchange_s=cpu_s + transfer_s,
        samples_per_round=num_samples,
        efficiency=efficiency,
        survival=_survival(cohort, round_s),
        hidden_s=hidden_s,
    )


def keeps_quality(profile: StrategyProfile, cohort: Cohort) -> bool:
    """Return whether these scaled rounds and batches stay within the measured limits."""
    world = cohort.world
    rounding = cohort.num_members - 1
    if cohort.num_members < 2 or cohort.batch + rounding < world.batch:
        return False  # A smaller batch than the job's would add noise to every step.
    if world.run_steps < MIN_RUN_STEPS:
        return False
    if world.has_padding_row and isinstance(profile.strategy.codec, RotatedSign):
        return False
    if profile.strategy.has_single_steps:
        return cohort.batch <= world.batch and cohort.step_s >= MIN_ROUND_S / 2
    if cohort.batch - rounding > max_total_batch(world):
        return False
    # Faster agents take more steps during those of the slowest.
    shortest = round(MIN_ROUND_STEPS * cohort.step_s * sum(cohort.own_speeds_per_s), 0)
    return max(shortest, profile.steps_per_sync * cohort.batch) <= _max_samples(cohort)


def max_total_batch(world: World) -> float:
    """Return the largest sum of the agents' batch sizes that the gradient's noise allows."""
    if world.max_batch_factor is None:
        return math.inf
    return max(MIN_BATCH_LIMIT, world.max_batch_factor) * world.batch


def _is_computed_on_gpus(profile: StrategyProfile, world: World) -> bool:
    """Return whether all agents encode and average on their GPUs, as `RoundVectors` decides."""
    if not world.has_only_gpus or world.main_agent or not profile.strategy.is_scaled:
        return False
    needed_bytes = GPU_ROUND_MEMORY_FACTOR * profile.shared_payload.num_bytes
    has_room = all(needed_bytes <= (each.spare_bytes or 0) for each in world.devices)
    return has_room and profile.strategy.codec is not None


def _max_samples(cohort: Cohort) -> float:
    return max_job_steps(cohort.world, cohort.num_members) * cohort.world.batch


def _survival(cohort: Cohort, round_s: float) -> float:
    """Return the fraction of a round's samples that count. A lost agent costs only its own."""
    pairs = zip(cohort.world.devices, cohort.own_speeds_per_s, strict=True)
    kept_per_s = sum(speed * math.exp(-each.failures_per_s * round_s) for each, speed in pairs)
    return kept_per_s / sum(cohort.own_speeds_per_s)
