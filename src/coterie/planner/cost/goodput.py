"""Predicts the goodput of a strategy, which is its training progress per second.

Agent i has the batch share bᵢ, the overhead aᵢ and the time per sample cᵢ:

    step_s            = max(aᵢ + cᵢ · bᵢ)
    rounds            = ⌈num_train / (steps_per_sync · Σ bᵢ)⌉ per epoch
    samples_per_round = num_train / rounds
    round_s           = samples_per_round / Σ bᵢ · step_s + exchange_s − hidden_s + waiting_s
    survival          = exp(−Σ failures_per_sᵢ · round_s)
    goodput           = samples_per_round / round_s · efficiency · survival

`communication` predicts `exchange_s` and `hidden_s`, and `statistical_efficiency` estimates the
progress per sample. `round_errors` gives the waiting, and a measured correction of `round_s`.
Asynchronous strategies have no common round, and use `predict_asynchronous`. Timed rounds use
`timed_rounds`.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from statistics import fmean
from typing import NamedTuple

from coterie.errors import JobError
from coterie.leases import MIN_MEMBER_SAMPLES
from coterie.planner.cost.communication import (
    SERVER_BYTES_PER_S,
    SERVER_SYNC_S,
    Cohort,
    StrategyProfile,
    codec_s,
    cohort_of,
    core_sharing_s,
    core_wait_s,
    hidden_s,
    mean_s,
    profile_of,
    step_s,
    transfer_times_s,
)
from coterie.planner.cost.memory import with_strategy_memory
from coterie.planner.cost.round_errors import round_kind, time_factor, waiting_fraction
from coterie.planner.cost.statistical_efficiency import conservative_efficiency
from coterie.planner.cost.timed_rounds import predict_timed
from coterie.planner.partition.batch_shares import (
    balanced_shares,
    batch_capacity,
    dynamic_step_shares,
    equal_shares,
    own_batches,
    shares_with_all,
    timed_shares,
    uniform_batch,
    whole_shares,
    without_noise,
)
from coterie.planner.partition.pipelines import pipeline_shares
from coterie.sync.exchange import LinkSpeed
from coterie.sync.groups import Pipeline
from coterie.sync.strategy import Strategy
from coterie.types import Layout
from coterie.world import Device, Link, Option, World


def sizes_to_time(batch: int) -> tuple[int, int]:
    """Return the two batch sizes at which agents time a step to fit its overhead.

    Neither is a single sample, which batch normalisation rejects.

    >>> sizes_to_time(64), sizes_to_time(3), sizes_to_time(1)
    ((8, 64), (2, 3), (2, 3))
    """
    small = max(MIN_MEMBER_SAMPLES, batch // 8)
    return small, max(small + 1, batch)


def fit_device(
    name: str, timings: Sequence[tuple[int, float]], like: Device | None = None
) -> Device:
    """Fit a device's step time t = a + c · b to (batch, seconds) pairs, with a ≥ 0 and c > 0.

    The fit uses the interquartile mean of each batch size. One slow step in three then has no
    effect, and the result stays near the mean under a CPU quota. If only one size was timed, or
    times do not grow with the batch, all time is attributed to c. Given a similar device `like`,
    one size suffices, and a and c keep that device's proportion.

    >>> laptop = fit_device("laptop", [(8, 0.75), (8, 9.0), (8, 0.75), (32, 2.25)])
    >>> laptop.overhead_s, laptop.per_sample_s
    (0.25, 0.0625)
    >>> phone = fit_device("phone", [(8, 3.0)], like=laptop)
    >>> phone.overhead_s, phone.per_sample_s
    (1.0, 0.25)
    """
    _check_timings(name, timings)
    sizes = sorted({batch for batch, _ in timings})
    times_s = [_midmean([time_s for batch, time_s in timings if batch == size]) for size in sizes]
    if len(sizes) == 1 and like is not None:
        factor = times_s[0] / like.step_s(sizes[0])
        return Device(name, factor * like.overhead_s, factor * like.per_sample_s)
    overhead_s, per_sample_s = _fit_line(sizes, times_s)
    return Device(name, overhead_s, per_sample_s)


def predict(world: World, layout: Layout, strategy: Strategy, shares: Mapping[str, int]) -> Option:
    """Predict the performance of a strategy with the given batch shares.

    Devices without a share do not synchronise, and their failures do not affect a round.

    >>> from coterie.sync import recipes
    >>> world = World((Device("a", 0.25, 0.25, 64, failures_per_s=0.0),), (), 11, 1_100)
    >>> option = predict(world, Layout(("w",), ((10,),)), recipes.all_reduce(), {"a": 11})
    >>> option.round_s, option.exchange_s, option.survival
    (3.0, 0.0, 1.0)
    """
    profile = profile_of(strategy, layout)
    world = world_for(world, strategy)
    return predict_for_cohort(
        profile, cohort_of(with_strategy_memory(world, profile), shares, profile.has_dynamic_steps)
    )


def world_for(world: World, strategy: Strategy) -> World:
    """Return the world with the cost that received samples have under a strategy."""
    is_local = strategy.has_local_steps and strategy.worker_grouping is None
    return world.with_kept_samples if is_local else world


def predict_for_cohort(profile: StrategyProfile, cohort: Cohort) -> Option:
    """Predict the performance of a strategy for agents with fixed shares."""
    if profile.exchange.asynchronous:
        return predict_asynchronous(profile, cohort)
    if profile.strategy.is_timed:
        return predict_timed(profile, cohort)
    num_rounds = math.ceil(cohort.world.num_train / (profile.steps_per_sync * cohort.batch))
    samples_per_round = cohort.world.num_train / num_rounds
    one_step_s = step_s(profile, cohort)
    transfer_s = transfer_times_s(profile, cohort)
    sync_overhead_s = cohort.world.meeting_s if cohort.num_members > 1 else 0.0
    packing_s = codec_s(profile, cohort.num_members, cohort.min_cores)
    exchange_s = mean_s(transfer_s) + packing_s + core_wait_s(profile, cohort) + sync_overhead_s
    overlapped_s = hidden_s(profile, transfer_s, one_step_s)
    if profile.overlap_steps:  # an epoch's last synchronisation cannot overlap
        overlapped_s *= 1 - 1 / num_rounds
    compute_s = samples_per_round / cohort.batch * one_step_s
    waiting_s = compute_s * waiting_fraction(cohort.world.fluctuation, cohort.num_members)
    factor = time_factor(cohort.world, round_kind(profile.strategy, cohort.num_members))
    round_s = factor * (compute_s + exchange_s - overlapped_s + waiting_s)
    return Option(
        strategy=profile.text,
        shares=cohort.shares,
        round_s=round_s,
        exchange_s=exchange_s,
        samples_per_round=samples_per_round,
        efficiency=conservative_efficiency(profile, cohort),
        survival=math.exp(-cohort.failures_per_s * round_s),
        hidden_s=overlapped_s,
        waiting_s=waiting_s,
    )


def are_shares_even(world: World, strategy: Strategy) -> bool:
    """Return whether a pipeline processes the whole batch, so that shares do not affect the speed.

    This holds for a pipeline of named devices, and for any pipeline if unsplit models cannot hold
    the batch.
    """
    pipeline = strategy.worker_grouping
    return isinstance(pipeline, Pipeline) and (
        bool(pipeline.crew) or batch_capacity(world.devices) < world.batch
    )


def shares_for(world: World, layout: Layout, strategy: Strategy) -> dict[str, int]:
    """Divide a batch among devices by speed, in samples or, for dynamic steps, in steps.

    No share exceeds what a device can hold beside the strategy's state. Raises JobError if the
    devices cannot hold the batch.

    >>> from coterie.sync import recipes
    >>> devices = (Device("a", 0.0, 0.25, 64), Device("b", 0.0, 1.0, 64))
    >>> shares_for(World(devices, (), 10, 100), Layout(("w",), ((10,),)), recipes.dylu(4))
    {'a': 8, 'b': 2}
    """
    world = with_strategy_memory(world_for(world, strategy), profile_of(strategy, layout))
    if are_shares_even(world, strategy):
        return pipeline_shares(world.batch, tuple(device.name for device in world.devices))
    if strategy.own_batch:
        return own_batches(strategy.own_batch, world.devices)
    if strategy.is_timed and not strategy.has_single_steps:
        shares = timed_shares(world.batch, world.devices)
    elif strategy.has_dynamic_steps:
        shares = dynamic_step_shares(world.batch, world.devices)
    else:
        shares = balanced_shares(world.batch, world.devices, world.share_slack)
        shares = without_noise(shares, world.devices)
    if world.num_whole_parts and strategy.has_common_steps and not world.use_all:
        shares = whole_shares(world.batch, world.num_whole_parts, world.devices)
    needs_all = world.use_all or sum(map(bool, shares.values())) < strategy.min_members
    return _with_main_agent(shares_with_all(shares, world.devices) if needs_all else shares, world)


def _with_main_agent(shares: dict[str, int], world: World) -> dict[str, int]:
    """Give a script's main agent at least one sample, which keeps it in the group."""
    if shares.get(main := world.main_agent) != 0 or world.device(main).max_batch < 1:
        return shares
    largest = max(shares, key=shares.__getitem__)
    return {**shares, main: 1, largest: shares[largest] - 1}


def predict_equal_shares(world: World, layout: Layout, strategy: Strategy) -> Option:
    """Predict the performance of a strategy with equal batch shares.

    >>> from coterie.sync import recipes
    >>> from coterie.world import Link
    >>> fast, slow = Device("fast", 0.0, 0.25, 64), Device("slow", 0.0, 1.0, 64)
    >>> world = World((fast, slow), (Link("fast", "slow", 0.0, 1e12),), 8, 1_000)
    >>> option = predict_equal_shares(world, Layout(("w",), ((10,),)), recipes.all_reduce())
    >>> round(option.round_s, 6)
    4.0
    """
    constrained = with_strategy_memory(world, profile_of(strategy, layout))
    return predict(world, layout, strategy, equal_shares_for(constrained, strategy))


def equal_shares_for(world: World, strategy: Strategy) -> dict[str, int]:
    """Divide a batch as equally as memory allows.

    >>> from coterie.sync.parser import parse
    >>> devices = (Device("a", 0.0, 0.25, 1), Device("b", 0.0, 0.25, 5))
    >>> equal_shares_for(World(devices, (), 6, 100), parse("all-reduce"))
    {'a': 1, 'b': 5}
    >>> equal_shares_for(World(devices, (), 8, 100), parse("pipeline(2, ('1',))"))
    {'a': 4, 'b': 4}
    """
    if are_shares_even(world, strategy):
        return pipeline_shares(world.batch, tuple(device.name for device in world.devices))
    if strategy.own_batch:
        return {each.name: min(strategy.own_batch, each.max_batch) for each in world.devices}
    return equal_shares(world.batch, world.devices)


def ideal_samples_per_s(world: World) -> float:
    """Return the total throughput if every device trained alone, without communication.

    Each device uses the job's batch size, or the largest batch that it can hold.

    >>> devices = Device("a", 0.0, 0.25, 64), Device("b", 1.0, 0.25, 4)
    >>> ideal_samples_per_s(World(devices, (), 8, 100))
    6.0
    """
    usable = (device for device in world.devices if device.max_batch > 0)
    return sum(solo_samples_per_s(device, world.batch) for device in usable)


def solo_samples_per_s(device: Device, batch: int) -> float:
    """Return one device's throughput on `batch` samples, or on as many as it can hold.

    >>> solo_samples_per_s(Device("a", 1.0, 0.25, max_batch=4), batch=100)
    2.0
    """
    return device.samples_per_s(max(1, min(batch, device.max_batch)))


def _fit_line(sizes: Sequence[int], times_s: Sequence[float]) -> tuple[float, float]:
    """Return (a, c) of the least-squares fit t = a + c · b, with a ≥ 0 and c > 0."""
    mean_b = sum(sizes) / len(sizes)
    mean_s = sum(times_s) / len(times_s)
    variation = sum((b - mean_b) ** 2 for b in sizes)
    covariation = sum((b - mean_b) * (t - mean_s) for b, t in zip(sizes, times_s, strict=True))
    if covariation <= 0:
        return 0.0, times_s[-1] / sizes[-1]
    slope = covariation / variation
    if mean_s >= slope * mean_b:
        return mean_s - slope * mean_b, slope
    through_zero = sum(b * t for b, t in zip(sizes, times_s, strict=True))
    return 0.0, through_zero / sum(b * b for b in sizes)


def _midmean(values: Sequence[float]) -> float:
    """Return the interquartile mean."""
    cut = min(-(-(len(values) - 1) // 4), (len(values) - 1) // 2)
    return fmean(sorted(values)[cut : len(values) - cut])


def _check_timings(name: str, timings: Sequence[tuple[int, float]]) -> None:
    if not timings:
        raise JobError(f"{name!r} has no timed steps. Time two batch sizes.")
    for batch, time_s in timings:
        if batch < 1 or not (math.isfinite(time_s) and time_s > 0):
            raise JobError(
                f"The step time of {name!r} is invalid: {time_s} s for {batch} samples. It must "
                "be finite and positive, for at least 1 sample. Time its steps again."
            )


# -- asynchronous strategies ----------------------------------------------------------------------


class MemberCycle(NamedTuple):
    """The interval between two pushes of an asynchronous agent."""

    num_samples: float
    compute_s: float
    exchange_s: float  # including the part that overlaps with computation
    seconds: float


def predict_asynchronous(profile: StrategyProfile, cohort: Cohort) -> Option:
    """Predict the performance of a strategy whose agents each sync with a server at their own pace.

        trip_s  = upload + download + the server's work
        cycle_s = local steps + encoding + trip_s                            for Push
                  max(local steps + encoding, trip_s / fragments, transfer)  for Merge

    The server's link is assumed to match the best agent's. If it cannot carry all pushes, all
    cycles grow by the same factor. A round is one push from each agent, and a lost agent costs only
    its own push.
    """
    world = cohort.world
    speeds = speeds_to_server(cohort.known_links, cohort.shares)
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
    """Estimate each agent's link to the server as its best link to any device.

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
    """Return each agent's samples per push, and their mean fill. An epoch's last one is shorter."""
    num_train = cohort.world.num_train
    full = {n: min(num_train, profile.steps_per_sync * share) for n, share in cohort.shares.items()}
    num_pushes = num_train / fmean(full.values())
    return {name: (num, num_pushes / math.ceil(num_pushes)) for name, num in full.items()}


def _answer_bytes(profile: StrategyProfile) -> list[float]:
    """Return the response size of each fragment. Only a dense codec compresses responses."""
    if profile.strategy.downlink_codec is not None:
        return [payload.num_bytes for payload in profile.payloads]
    return [profile.full_payload.num_bytes / len(profile.payloads)] * len(profile.payloads)


def _exchange_and_cycle_s(
    profile: StrategyProfile, device: Device, speed: LinkSpeed, compute_s: float, cohort: Cohort
) -> tuple[float, float]:
    up = [payload.num_bytes for payload in profile.payloads]
    down = _answer_bytes(profile)
    own_s = codec_s(profile, 2, device.cores) + core_sharing_s(fmean(up), device.cores)
    own_s += cohort.world.meeting_s
    fixed_s = 2 * speed.latency_s + SERVER_SYNC_S + codec_s(profile, 2)
    trips_s = [fixed_s + sum(pair) / speed.bytes_per_s for pair in zip(up, down, strict=True)]
    exchange_s = own_s + fmean(trips_s)
    if not profile.exchange.merges_fragments:
        return exchange_s, compute_s + exchange_s
    link_s = max(max(trips_s) / len(trips_s), fmean(down) / speed.bytes_per_s)
    return exchange_s, max(compute_s + own_s, link_s)
