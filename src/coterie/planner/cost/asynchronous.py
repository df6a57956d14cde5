"""Predicts strategies whose members each synchronise with a server at their own pace.

trip_s  = up and down over the member's own link, and the server's work
cycle_s = local steps + packing + trip_s                            Push: the member waits
          max(local steps + packing, trip_s / fragments, transfer)  Merge: it trains on

The server is taken to be as well connected as the best member; where its link cannot carry all
pushes, all cycles grow alike. A round is one push of each member, so throughput is
Σ samplesᵢ / cycleᵢ, and a lost member costs only its own push.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable
from statistics import fmean
from typing import NamedTuple

from coterie.planner.cost.communication import (
    SERVER_BYTES_PER_S,
    SERVER_SYNC_S,
    Cohort,
    StrategyProfile,
    codec_s,
    core_sharing_s,
)
from coterie.planner.cost.statistical_efficiency import conservative_efficiency
from coterie.planner.partition.batch_shares import uniform_batch
from coterie.sync.exchange import LinkSpeed
from coterie.world import Device, Link, Option


class MemberCycle(NamedTuple):
    """From one push of a member to its next."""

    num_samples: float
    compute_s: float
    exchange_s: float  # hidden or not
    seconds: float


def predict_asynchronous(profile: StrategyProfile, cohort: Cohort) -> Option:
    """Predict the performance of an asynchronous strategy for members whose shares are fixed."""
    world, speeds = cohort.world, speeds_to_server(cohort.known_links, cohort.shares)
    leases = _mean_leases(profile, cohort)
    batch = uniform_batch(cohort.batch, world.devices) if profile.has_dynamic_steps else 0
    cycles = []
    for device in world.devices:
        num_samples, fill = leases[device.name]
        num_steps = math.ceil(num_samples / (batch or cohort.shares[device.name]))
        compute_s = fill * (num_steps * device.overhead_s + num_samples * device.per_sample_s)
        times_s = _exchange_and_cycle_s(profile, device, speeds[device.name], compute_s, cohort)
        cycles.append(MemberCycle(fill * num_samples, compute_s, *times_s))
    needed_bytes_per_s = fmean(_answer_bytes(profile)) * sum(1 / each.seconds for each in cycles)
    server_bytes_per_s = max(speed.bytes_per_s for speed in speeds.values())
    stretch = max(1.0, needed_bytes_per_s / server_bytes_per_s)
    samples_per_round = sum(each.num_samples for each in cycles)
    round_s = stretch * samples_per_round / sum(each.num_samples / each.seconds for each in cycles)
    visible_s = fmean(stretch * each.seconds - each.compute_s for each in cycles)
    exchange_s = max(visible_s, fmean(each.exchange_s for each in cycles))
    return Option(
        strategy=profile.text,
        shares=cohort.shares,
        round_s=round_s,
        exchange_s=exchange_s,
        samples_per_round=samples_per_round,
        efficiency=conservative_efficiency(profile, cohort),
        survival=math.exp(-cohort.failures_per_s / cohort.num_members * round_s),
        hidden_s=exchange_s - visible_s if profile.exchange.merges_fragments else 0.0,
    )


def speeds_to_server(links: Iterable[Link], members: Collection[str]) -> dict[str, LinkSpeed]:
    """Each member's speed to the server: that of its best link, even to a device left out.

    >>> links = [Link("a", "b", 0.5, 8.0), Link("a", "c", 0.25, 2.0)]
    >>> speeds_to_server(links, ["a"])
    {'a': LinkSpeed(latency_s=0.25, bytes_per_s=8.0)}
    """
    best: dict[str, LinkSpeed] = {}
    for link in links:
        speed = LinkSpeed(link.latency_s, min(link.bytes_per_s, SERVER_BYTES_PER_S))
        for end in (link.a, link.b):
            other = best.get(end, speed)
            best[end] = LinkSpeed(min(speed[0], other[0]), max(speed[1], other[1]))
    return {name: best.get(name, LinkSpeed(0.0, SERVER_BYTES_PER_S)) for name in members}


def _mean_leases(profile: StrategyProfile, cohort: Cohort) -> dict[str, tuple[int, float]]:
    """Each member's samples of a push, and their mean part: an epoch's last push is shorter."""
    num_train = cohort.world.num_train
    full = {n: min(num_train, profile.steps_per_sync * share) for n, share in cohort.shares.items()}
    num_pushes = num_train / fmean(full.values())
    return {name: (num, num_pushes / math.ceil(num_pushes)) for name, num in full.items()}


def _answer_bytes(profile: StrategyProfile) -> list[float]:
    """Of each fragment: a server compresses its answers only by a codec that keeps every value."""
    if profile.strategy.downlink_codec is not None:
        return [payload.num_bytes for payload in profile.payloads]
    return [profile.full_payload.num_bytes / len(profile.payloads)] * len(profile.payloads)


def _exchange_and_cycle_s(
    profile: StrategyProfile, device: Device, speed: LinkSpeed, compute_s: float, cohort: Cohort
) -> tuple[float, float]:
    up, down = [payload.num_bytes for payload in profile.payloads], _answer_bytes(profile)
    own_s = codec_s(profile, 2, device.cores) + core_sharing_s(fmean(up), device.cores)
    own_s += cohort.world.meeting_s
    fixed_s = 2 * speed.latency_s + SERVER_SYNC_S + codec_s(profile, 2)
    trips_s = [fixed_s + sum(pair) / speed.bytes_per_s for pair in zip(up, down, strict=True)]
    exchange_s = own_s + fmean(trips_s)
    if not profile.exchange.merges_fragments:
        return exchange_s, compute_s + exchange_s
    link_s = max(max(trips_s) / len(trips_s), fmean(down) / speed.bytes_per_s)
    return exchange_s, max(compute_s + own_s, link_s)
