"""Predicts the goodput of timed rounds, in which every agent trains at its own speed.

    samples_per_s = Σ bᵢ / (aᵢ + cᵢ · bᵢ)
    delay_s       = exchange_s + the wait for the end of a step, before and after it
    round_s       = max(num_steps · Σ bᵢ / samples_per_s, delay_s) + the exchange's CPU time

A slow link therefore costs no samples per second. It lengthens the rounds, which costs progress.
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
from coterie.planner.cost.round_errors import round_kind, time_factor
from coterie.planner.cost.statistical_efficiency import conservative_efficiency
from coterie.world import FIRST_SYNC_OVERHEAD_S, Option

MIN_ROUND_S = 0.1  # The coordinator takes part in every round.
NUM_LATENCIES = 4  # for the order, the two tallies and the report


def predict_timed(profile: StrategyProfile, cohort: Cohort) -> Option:
    """Predict the performance of a strategy with `Timed` for agents with these batch sizes."""
    world = cohort.world
    steps_s = {each.name: each.step_s(cohort.shares[each.name]) for each in world.devices}
    samples_per_s = sum(cohort.shares[name] / step_s for name, step_s in steps_s.items())
    step_s = cohort.batch / samples_per_s
    cpu_s = FIRST_SYNC_OVERHEAD_S + CORE_S_PER_BYTE * profile.shared_payload.num_bytes
    cpu_s += codec_s(profile, cohort.num_members, cohort.min_cores) + core_wait_s(profile, cohort)
    transfer_s = mean_s(transfer_times_s(profile, cohort))
    transfer_s += NUM_LATENCIES * cohort.link_speed.latency_s
    delay_s = transfer_s + 2 * max(steps_s.values())
    compute_s = max(profile.steps_per_sync * step_s, delay_s, MIN_ROUND_S)
    hidden_s = transfer_s
    factor = time_factor(world, round_kind(profile.strategy, cohort.num_members))
    round_s = factor * (compute_s + cpu_s + transfer_s - hidden_s)
    return Option(
        strategy=profile.text,
        shares=cohort.shares,
        round_s=round_s,
        exchange_s=cpu_s + transfer_s,
        samples_per_round=compute_s * samples_per_s,
        efficiency=conservative_efficiency(profile, cohort),
        # A lost agent costs only its own steps.
        survival=math.exp(-cohort.failures_per_s / cohort.num_members * round_s),
        hidden_s=hidden_s,
    )
