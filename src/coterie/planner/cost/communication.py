"""Predicts how long a synchronisation takes.

    exchange_s = transfer + encoding and decoding + waiting for a CPU core + meeting_s
    hidden_s   = min(transfer, overlap · step_s)                        with local steps
                 (1 − 1/k) · min(transfer, BACKWARD_FRACTION · step_s)  with k gradient buckets

`meeting_s` is the measured remainder, and `hidden_s` is the part of the transfer that overlaps with
computation. The first bucket is ready after a k-th of the backward pass, and the last one is
reduced after it, so a k-th always stays visible. Fast-link groups average their gradients within
each step. Between groups, their first members synchronise and broadcast the result.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property, lru_cache

from coterie.all_reduce_cost import LOCAL_BYTES_PER_S, LOCAL_ROUND_TRIP_S
from coterie.planner.partition import batch_shares
from coterie.planner.partition.pipelines import pipeline_step_s
from coterie.sync.exchange import Exchange, LinkSpeed, Payload, Reduce, bottleneck_speed
from coterie.sync.fragments import buckets, split
from coterie.sync.groups import Islands
from coterie.sync.strategy import Strategy
from coterie.sync.transforms import EfficiencyPrior, Every, Transform
from coterie.types import BYTES_PER_VALUE, Layout
from coterie.world import Device, Link, World

BACKWARD_FRACTION = 2 / 3  # the backward pass costs twice as much as the forward pass
# CPU time of a synchronisation and of each byte. An agent with part of a core waits for it.
SYNC_CORE_S = 9e-3
CORE_S_PER_BYTE = 1.5e-9
# This replaces the former after local steps on one machine. If agents meet in every step, the
# pauses of their quotas cost as much as shared memory saves.
LOCAL_SYNC_CORE_S = 3e-3
GROUP_REDUCE = Reduce()  # how a fast-link group averages each gradient
SERVER_SYNC_S, SERVER_BYTES_PER_S = 5e-3, 2e8  # a server's time per round, and its total bandwidth


@dataclass(frozen=True)
class StrategyProfile:
    """The properties of a strategy that determine its cost for one model, computed once."""

    strategy: Strategy
    layout: Layout
    text: str
    kind: str  # equal for strategies that differ only in their number of local steps
    exchange: Exchange
    worker_grouping: Transform | None
    steps_per_sync: int
    overlap_steps: int
    has_dynamic_steps: bool
    efficiency_prior: EfficiencyPrior
    min_members: int
    payloads: tuple[Payload, ...]  # of each fragment
    codec_times_s: tuple[tuple[float, float], ...]  # to compress and decompress each fragment once
    num_buckets: int  # in which gradients are summed during the backward pass
    full_payload: Payload  # all gradients, uncompressed
    shared_payload: Payload  # the shared parameters, uncompressed

    @cached_property
    def is_all_reduce(self) -> bool:
        """Whether a synchronisation is an all-reduce among all agents, without packets."""
        is_direct = isinstance(self.exchange, Reduce) and self.exchange.transport == "peer-to-peer"
        are_summable = all(payload.summable for payload in self.payloads)
        return is_direct and are_summable and self.worker_grouping is None

    @property
    def fast_link_groups(self) -> Islands | None:
        """The strategy's fast-link groups, if it has any."""
        return self.worker_grouping if isinstance(self.worker_grouping, Islands) else None


@dataclass(frozen=True)
class Cohort:
    """A set of agents with their batch shares, and the properties that no strategy changes."""

    world: World  # reduced to devices with a share
    shares: Mapping[str, int]
    batch: int
    step_s: float
    link_speed: LinkSpeed  # of the slowest link among them
    failures_per_s: float  # of all members together
    min_cores: float  # the smallest CPU quota
    num_effective_members: float
    known_links: tuple[Link, ...] = ()  # all links, for estimating those to a server

    @property
    def num_members(self) -> int:
        return len(self.shares)

    @cached_property
    def own_speeds_per_s(self) -> tuple[float, ...]:
        """Each agent's samples per second if it waits for nobody."""
        return tuple(each.samples_per_s(self.shares[each.name]) for each in self.world.devices)


@lru_cache(maxsize=1024)
def profile_of(strategy: Strategy, layout: Layout) -> StrategyProfile:
    """Compute the properties of a strategy that determine its cost.

    >>> from coterie.sync import recipes
    >>> profile = profile_of(recipes.streaming_diloco(16, 4, 1), Layout(("w",), ((8,),)))
    >>> profile.steps_per_sync, profile.overlap_steps, len(profile.payloads)
    (4, 1, 4)
    """
    local_steps = strategy.local_steps
    sizes = [
        strategy.narrowed(part).size
        for part in split(layout, local_steps.fragments if local_steps else 1)
    ]
    pack_ns, unpack_ns = strategy.pack.codec_time_ns() if strategy.pack else (0.0, 0.0)
    sums_in_buckets = strategy.is_plain_average and not local_steps
    return StrategyProfile(
        strategy=strategy,
        layout=layout,
        text=repr(strategy),
        kind=str([_kind_key(transform) for transform in strategy.transforms]),
        exchange=strategy.exchange,
        worker_grouping=strategy.worker_grouping,
        steps_per_sync=strategy.steps_per_sync,
        overlap_steps=strategy.overlap,
        has_dynamic_steps=strategy.has_dynamic_steps,
        efficiency_prior=strategy.efficiency_prior,
        min_members=strategy.min_members,
        payloads=strategy.payloads(layout),
        codec_times_s=tuple((1e-9 * size * pack_ns, 1e-9 * size * unpack_ns) for size in sizes),
        num_buckets=len(buckets(layout, BYTES_PER_VALUE)) if sums_in_buckets else 1,
        full_payload=Payload(BYTES_PER_VALUE * layout.size, summable=True),
        shared_payload=Payload(BYTES_PER_VALUE * sum(sizes), summable=True),
    )


def _kind_key(transform: object) -> object:
    if not isinstance(transform, Every):
        return transform
    return type(transform).__name__, transform.fragments, transform.overlap > 0


def cohort_of(world: World, shares: Mapping[str, int], has_dynamic_steps: bool = False) -> Cohort:
    """Build the cohort of the devices that have a share of the batch.

    With dynamic steps, `step_s` is the mean time for one batch's worth of samples. Raises JobError
    if one of several agents has no link.

    >>> devices = (Device("a", 0.25, 0.25, 64), Device("b", 9.0, 1.0, 64))
    >>> cohort_of(World(devices, (), 3, 100), {"a": 3, "b": 0}).step_s
    1.0
    """
    members = {name: share for name, share in shares.items() if share > 0}
    subset = world.subset(tuple(members))
    is_alone = len(members) == 1
    if has_dynamic_steps:
        one_step_s = _uniform_batch_step_s(members, world.devices)
    else:
        one_step_s = batch_shares.balanced_step_s(members, world.devices, world.share_slack)
    return Cohort(
        world=subset,
        shares=members,
        batch=sum(members.values()),
        step_s=one_step_s,
        link_speed=LinkSpeed(0.0, 1.0)
        if is_alone
        else bottleneck_speed(subset.links, len(members)),
        failures_per_s=sum(device.failures_per_s for device in subset.devices),
        min_cores=min(device.cores for device in subset.devices),
        num_effective_members=num_effective_members(members.values()),
        known_links=world.links,
    )


def num_effective_members(shares: Iterable[float]) -> float:
    """Return the number of equal agents that would average out as much noise, 1 / Σ pᵢ².

    >>> num_effective_members((8, 8)), num_effective_members((16, 0))
    (2.0, 1.0)
    """
    counts = list(shares)
    return sum(counts) ** 2 / sum(share * share for share in counts)


def _uniform_batch_step_s(shares: Mapping[str, int], devices: Sequence[Device]) -> float:
    batch = batch_shares.uniform_batch(sum(shares.values()), devices)
    return max(shares.get(d.name, 0) / batch * d.step_s(batch) for d in devices)


def step_s(profile: StrategyProfile, cohort: Cohort) -> float:
    """Predict the seconds of a step, including pipeline stages and all-reduces within a group."""
    pipeline_s = pipeline_step_s(profile.worker_grouping, cohort.shares, cohort.world)
    if pipeline_s is not None:
        return pipeline_s
    if profile.fast_link_groups is None:
        return cohort.step_s + _gathering_s(cohort)
    return max(
        batch_shares.step_s({name: cohort.shares[name] for name in group}, cohort.world.devices)
        + _within_group_s(profile.full_payload, group, cohort)
        + _group_overhead_s(profile.full_payload.num_bytes, group, cohort)
        for group in profile.fast_link_groups.worker_groups(tuple(cohort.shares))
    )


def _gathering_s(cohort: Cohort) -> float:
    """Predict the seconds of a step in which agents gather the outputs of a script's model."""
    num = cohort.world.num_step_exchanges
    if not num or cohort.num_members < 2:
        return 0.0
    payload = Payload(cohort.world.step_exchange_bytes // num, summable=True)
    return num * _within_group_s(payload, tuple(cohort.shares), cohort)


def _group_overhead_s(num_bytes: int, group: tuple[str, ...], cohort: Cohort) -> float:
    if len(group) == 1:
        return 0.0
    cores = min(device.cores for device in cohort.world.subset(group).devices)
    return cohort.world.meeting_s + core_sharing_s(num_bytes, cores)


def transfer_times_s(profile: StrategyProfile, cohort: Cohort) -> list[float]:
    """Predict the transfer time of each fragment. A single agent sends only to a server."""
    if cohort.num_members == 1:
        return [_alone_s(profile, each, cohort.world.devices[0]) for each in profile.payloads]
    if profile.fast_link_groups is not None:
        return [_between_groups_s(profile, profile.fast_link_groups, cohort)]
    price_at = profile.exchange.price_at
    num_members = cohort.num_members
    link_speed = cohort.link_speed
    if profile.exchange.transport == "server" and not cohort.world.cut_off:
        link_speed = speed_via_server(link_speed, num_members)
    if sums_in_shared_memory(profile, cohort.world.links):
        link_speed = LinkSpeed(LOCAL_ROUND_TRIP_S / 2, LOCAL_BYTES_PER_S)
    return [price_at(payload, num_members, link_speed) for payload in profile.payloads]


def sums_in_shared_memory(profile: StrategyProfile, links: Sequence[Link]) -> bool:
    """Return whether a synchronisation bypasses these links, so that their speed is irrelevant."""
    return profile.is_all_reduce and all(link.is_local for link in links)


def _alone_s(profile: StrategyProfile, payload: Payload, device: Device) -> float:
    if profile.exchange.transport != "server" or device.server_bytes_per_s is None:
        return 0.0
    link_speed = LinkSpeed(device.server_latency_s, device.server_bytes_per_s)
    return profile.exchange.price_at(payload, 1, link_speed)


def speed_via_server(link_speed: LinkSpeed, num_members: int) -> LinkSpeed:
    """Estimate each agent's link to a server from the links between the agents.

    The latency is assumed to be that of the slowest link. The agents share the server's bandwidth,
    which is assumed to be no higher than their own.

    >>> speed_via_server(LinkSpeed(latency_s=0.0, bytes_per_s=4e6), num_members=4)
    LinkSpeed(latency_s=0.0025, bytes_per_s=1000000.0)
    """
    bytes_per_s = min(link_speed.bytes_per_s, SERVER_BYTES_PER_S)
    return LinkSpeed(link_speed.latency_s + SERVER_SYNC_S / 2, bytes_per_s / num_members)


def _between_groups_s(profile: StrategyProfile, fast_link_groups: Islands, cohort: Cohort) -> float:
    """Predict the time for group leaders to synchronise and broadcast, plus a status exchange."""
    groups = fast_link_groups.worker_groups(tuple(cohort.shares))
    leaders = tuple(group[0] for group in groups)
    (payload,) = profile.payloads
    sync_s = profile.exchange.price(payload, len(leaders), cohort.world.subset(leaders).links)
    broadcast_s = max(_within_group_s(profile.shared_payload, group, cohort) for group in groups)
    status = Payload(BYTES_PER_VALUE * cohort.num_members, summable=True)
    status_s = GROUP_REDUCE.price_at(status, cohort.num_members, cohort.link_speed)
    return sync_s + broadcast_s + status_s


def _within_group_s(payload: Payload, group: tuple[str, ...], cohort: Cohort) -> float:
    return GROUP_REDUCE.price(payload, len(group), cohort.world.subset(group).links)


def codec_s(profile: StrategyProfile, num_members: int, cores: float = 1.0) -> float:
    """Predict the seconds that an agent spends encoding and decoding in one synchronisation.

    This runs on one CPU core, or on the agent's fraction of a core.

    >>> from coterie.sync import recipes
    >>> million = profile_of(recipes.all_reduce_fp16(), Layout(("w",), ((1_000_000,),)))
    >>> round(codec_s(million, num_members=2), 6), round(codec_s(million, 2, cores=0.25), 6)
    (0.0042, 0.0168)
    """
    times_s = []
    for payload, (pack_s, unpack_s) in zip(profile.payloads, profile.codec_times_s, strict=True):
        num_packed, num_unpacked = profile.exchange.codec_passes(payload, num_members)
        times_s.append(num_packed * pack_s + num_unpacked * unpack_s)
    return mean_s(times_s) / min(1.0, cores)


def core_wait_s(profile: StrategyProfile, cohort: Cohort) -> float:
    """Predict how long the agent with the smallest CPU quota is throttled in a synchronisation.

    The result is 0 for a single agent, or if every agent has a whole core.

    >>> from coterie.sync import recipes
    >>> from coterie.world import Link
    >>> pair = World((Device("a", 0, 1, 8), Device("b", 0, 1, 8, cores=0.2)), (), 2, 9)
    >>> pair = pair.with_links((Link("a", "b", 0.0, 1e9),))
    >>> tiny = profile_of(recipes.local_sgd(8), Layout(("w",), ((1,),)))
    >>> round(core_wait_s(tiny, cohort_of(pair, {"a": 1, "b": 1})), 4)
    0.036
    """
    num_bytes = mean_s([float(payload.num_bytes) for payload in profile.payloads])
    is_cheap = profile.steps_per_sync > 1 and sums_in_shared_memory(profile, cohort.world.links)
    fixed_s = LOCAL_SYNC_CORE_S if is_cheap else SYNC_CORE_S
    return core_sharing_s(num_bytes, cohort.min_cores, fixed_s) if cohort.num_members > 1 else 0.0


def core_sharing_s(num_bytes: float, cores: float, fixed_s: float = SYNC_CORE_S) -> float:
    """Predict how long an agent with a fraction of a core is throttled while it exchanges data."""
    return (fixed_s + CORE_S_PER_BYTE * num_bytes) * (1 / min(1.0, cores) - 1)


def hidden_s(profile: StrategyProfile, transfer_s: Sequence[float], one_step_s: float) -> float:
    """Return the mean seconds of a transfer that overlap with computation.

    >>> from coterie.sync import recipes
    >>> profile = profile_of(recipes.streaming_diloco(16, 4, 2), Layout(("w",), ((8,),)))
    >>> hidden_s(profile, [0.5, 3.0], one_step_s=1.0)
    1.25
    """
    if profile.num_buckets > 1:
        return overlapped_reduce_s(profile.num_buckets, mean_s(transfer_s), one_step_s)
    return mean_s([min(each, profile.overlap_steps * one_step_s) for each in transfer_s])


def overlapped_reduce_s(num_parts: int, reduce_s: float, step_s: float) -> float:
    """Return the seconds of a bucketed all-reduce that overlap with the backward pass.

    >>> overlapped_reduce_s(4, reduce_s=2.0, step_s=1.5)
    0.75
    """
    return (1 - 1 / num_parts) * min(reduce_s, BACKWARD_FRACTION * step_s)


def mean_s(seconds: Sequence[float]) -> float:
    """Return the mean over all fragments.

    >>> mean_s([1.0, 2.0])
    1.5
    """
    return sum(seconds) / len(seconds)
