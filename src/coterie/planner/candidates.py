"""Lists the strategies and sets of agents to consider, few enough to predict every combination.

By default, a job gets only all-reduce and scaled timed rounds, whose cost in quality the run
measures. If it trades quality for time and cannot use timed rounds, it gets fixed rounds of local
steps, apart from those that cannot win: DyLU for similar speeds, fast-link groups if there are
none, and gossip for few agents.
PowerSGD, sign compression, 4-bit gradients and single asynchronous updates are never offered,
because they cost too much progress. If some agents cannot reach each other or latencies are high,
the strategies are also offered with a server, together with Decoupled DiLoCo.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import lru_cache
from itertools import islice, product

from coterie.leases import MIN_MEMBER_SAMPLES
from coterie.planner.cost.drift import MIN_ROUND_STEPS, max_job_steps
from coterie.planner.cost.goodput import solo_samples_per_s
from coterie.planner.cost.timed_rounds import max_total_batch
from coterie.planner.partition.fast_link_groups import Groups, find_fast_link_groups, probe_time_s
from coterie.sync import recipes
from coterie.sync.codecs import ChunkTopK, ErrorFeedback, Int4, Int8, RotatedSign
from coterie.sync.exchange import Reduce
from coterie.sync.groups import Islands
from coterie.sync.outer_optimizers import Outer
from coterie.sync.strategy import Strategy, chain
from coterie.sync.transforms import DyLU, Every, Timed, Transform
from coterie.world import Link, World

MAX_LOCAL_STEPS = 512  # the efficiency priors were not measured beyond this
MIN_DILOCO_STEPS = 65  # high outer momentum does not help with fewer local steps
MIN_STREAMING_STEPS = 16
UNEQUAL_SPEED_RATIO = 2.0  # DyLU is offered above this ratio of fastest to slowest
MIN_SERVER_GAIN_S = 0.1  # per synchronisation
MIN_GOSSIP_MEMBERS = 16  # from here on, gossip is much cheaper than an all-reduce
TIMED_STEP_COUNTS = (MIN_ROUND_STEPS, 4, 8, 16, 32, 64, 128, 256, 512)
BATCH_EIGHTHS = (1, 1.5, 2, 3, 4, 6, 8)  # of the job's batch, for the fastest agent
NUM_FRAGMENTS = 4
CODECS = (ErrorFeedback(Int8()), ErrorFeedback(Int4()))
# Single steps beat all-reduce only because an update, unlike a gradient, tolerates so few bits.
SINGLE_STEP_CODECS = (ErrorFeedback(Int4()), ErrorFeedback(RotatedSign()))
SPARSE_CODEC = ErrorFeedback(ChunkTopK())
LOW_MOMENTUM, HIGH_MOMENTUM = Outer(0.7, 0.5, nesterov=True), Outer(0.7, 0.9, nesterov=True)
MAX_OVERLAP_FRACTION = 0.5  # more overlap makes updates too stale
MAX_ONE_BY_ONE = 12  # with more devices, similar ones are dropped together
SIMILARITY_TOLERANCE = 0.05  # relative difference of speeds or link times
FAILURE_PENALTY_S = 60  # a device that fails once in this time counts as half as fast

Members = tuple[str, ...]


def candidate_strategies(world: World, needs_local_steps: bool = False) -> tuple[Strategy, ...]:
    """List strategies that synchronise after 1, 2, 4, ... 512 steps, simplest first.

    Fixed rounds last at most an epoch. With `needs_local_steps`, only strategies in which
    each agent's optimizer steps on its own gradients are listed, even if an epoch is a single step.

    >>> strategies = candidate_strategies(World((), (), 64, 160, trades_quality=True))
    >>> sorted({strategy.steps_per_sync for strategy in strategies})
    [1, 2, 3]
    >>> candidate_strategies(World((), (), batch=64, num_train=64), needs_local_steps=True)[0]
    chain(Every(1), Reduce(), Outer(1.0))
    """
    step_counts = tuple(_local_step_counts(world))
    if needs_local_steps:
        strategies = _strategies_for(world, step_counts or (1,))
        return tuple(filter(steps_on_own_gradients, strategies))
    is_timed = world.allows_timed and world.can_scale_steps and len(world.devices) > 1
    # Timed rounds need agents that can reach each other.
    has_fixed_local_steps = world.trades_quality and (bool(world.cut_off) or not is_timed)
    fixed = _strategies_for(world, step_counts if has_fixed_local_steps else ())
    if is_timed:
        return fixed + _timed_strategies(_own_batches(world))
    return fixed


def steps_on_own_gradients(strategy: Strategy) -> bool:
    """Return whether each agent takes whole steps by itself, outside any worker group."""
    return strategy.has_local_steps and strategy.worker_grouping is None


def has_equal_steps(strategy: Strategy) -> bool:
    """Return whether all agents take the same steps, and none are undone after a failure."""
    may_lag = strategy.exchange.asynchronous or strategy.exchange.quorum
    return not (may_lag or strategy.has_dynamic_steps) and strategy.worker_grouping is None


def _strategies_for(world: World, step_counts: tuple[int, ...]) -> tuple[Strategy, ...]:
    return _all_strategies(
        step_counts,
        _has_unequal_speeds(world),
        is_large=len(world.devices) >= MIN_GOSSIP_MEMBERS,
        groups=find_fast_link_groups(world),
        needs_server=bool(world.cut_off) or _server_saves_time(world),
    )


def _own_batches(world: World) -> tuple[int, ...]:
    """Return the batch sizes of the fastest agent, from an equal share up to the job's batch."""
    sizes = {world.batch * eighths // 8 for eighths in BATCH_EIGHTHS}
    sizes.add(world.batch // len(world.devices))
    for_drift = max_job_steps(world, len(world.devices)) * world.batch / MIN_ROUND_STEPS
    sizes.add(min(world.batch, min(max_total_batch(world), for_drift) / len(world.devices)))
    smallest = min(MIN_MEMBER_SAMPLES, world.batch)
    return tuple(sorted({max(smallest, int(size)) for size in sizes}))


@lru_cache(maxsize=16)
def _timed_strategies(own_batches: tuple[int, ...]) -> tuple[Strategy, ...]:
    packs: list[tuple[Transform, ...]] = [(), *((codec,) for codec in CODECS)]
    single_steps = [
        chain(Timed(1, scaled=True), codec, Reduce(), Outer(1.0)) for codec in SINGLE_STEP_CODECS
    ]
    local_steps = [
        chain(Timed(num_steps, batch=own_batch, scaled=True), *pack, Reduce(), Outer(1.0))
        for num_steps, pack, own_batch in product(TIMED_STEP_COUNTS, packs, own_batches)
    ]
    return (*single_steps, *local_steps)


@lru_cache(maxsize=64)  # estimates change all the time, these arguments rarely
def _all_strategies(
    step_counts: tuple[int, ...],
    has_unequal_speeds: bool,
    is_large: bool,
    groups: Groups,
    needs_server: bool,
) -> tuple[Strategy, ...]:
    peer_to_peer = tuple(
        dict.fromkeys(_peer_to_peer_strategies(step_counts, has_unequal_speeds, is_large, groups))
    )
    via_server = (
        [with_server_transport(strategy) for strategy in peer_to_peer] if needs_server else ()
    )
    decoupled = [
        recipes.decoupled_diloco(num_steps, NUM_FRAGMENTS)
        for num_steps in step_counts
        if needs_server and num_steps >= MIN_STREAMING_STEPS and num_steps % NUM_FRAGMENTS == 0
    ]
    return (*peer_to_peer, *filter(None, via_server), *decoupled)


def with_server_transport(strategy: Strategy) -> Strategy | None:
    """Return the strategy with server transport, or None if a server cannot run it.

    >>> with_server_transport(recipes.local_sgd(8))
    chain(Every(8), Reduce(transport='server'), Outer(1.0))
    >>> with_server_transport(recipes.noloco(8)) is None
    True
    """
    exchange = strategy.exchange
    is_streaming = strategy.num_fragments > 1 or strategy.overlap > 0
    if is_streaming or strategy.worker_grouping is not None or not isinstance(exchange, Reduce):
        return None
    server_exchange = replace(exchange, transport="server")
    return chain(*(server_exchange if each is exchange else each for each in strategy.transforms))


def _peer_to_peer_strategies(
    step_counts: tuple[int, ...], has_unequal_speeds: bool, is_large: bool, groups: Groups
) -> Iterator[Strategy]:
    yield recipes.all_reduce()
    yield recipes.all_reduce_fp16()
    yield recipes.all_reduce_int8()
    for num_steps in step_counts:
        yield recipes.local_sgd(num_steps)
        yield chain(Every(num_steps), Reduce(), LOW_MOMENTUM)
        for codec in CODECS:
            yield chain(Every(num_steps), codec, Reduce(), LOW_MOMENTUM)
        yield chain(Every(num_steps), SPARSE_CODEC, Reduce(), LOW_MOMENTUM)
        for overlap in _overlaps(num_steps) if num_steps > 2 else ():
            yield chain(Every(num_steps, overlap=overlap), CODECS[0], Reduce(), LOW_MOMENTUM)
        if num_steps >= MIN_STREAMING_STEPS and num_steps % NUM_FRAGMENTS == 0:
            for overlap in _overlaps(num_steps // NUM_FRAGMENTS):
                yield recipes.streaming_diloco(num_steps, NUM_FRAGMENTS, overlap)
        if num_steps >= MIN_DILOCO_STEPS:
            yield recipes.diloco(num_steps)
            yield recipes.diloco_int8(num_steps)
        if has_unequal_speeds:
            yield recipes.dylu(num_steps)
            yield chain(DyLU(num_steps), CODECS[0], Reduce(), LOW_MOMENTUM)
        if is_large:
            yield recipes.noloco(num_steps)
        if groups:
            outer = HIGH_MOMENTUM if num_steps >= MIN_DILOCO_STEPS else LOW_MOMENTUM
            for codec in CODECS:
                yield chain(Every(num_steps), Islands(groups), codec, Reduce(), outer)


def _local_step_counts(world: World) -> list[int]:
    """Return the powers of two up to an epoch's steps, and that number itself."""
    steps_per_epoch = math.ceil(world.num_train / world.batch)
    step_counts = [2**k for k in range(1, MAX_LOCAL_STEPS.bit_length()) if 2**k <= steps_per_epoch]
    if step_counts and step_counts[-1] < steps_per_epoch < MAX_LOCAL_STEPS:
        step_counts.append(steps_per_epoch)
    return step_counts


def _overlaps(num_steps: int) -> list[int]:
    """Return the numbers of steps that may overlap with a synchronisation."""
    return sorted({1, int(MAX_OVERLAP_FRACTION * num_steps)})


def _has_unequal_speeds(world: World) -> bool:
    step_times_s = [d.step_s(max(1, world.batch // len(world.devices))) for d in world.devices]
    return max(step_times_s, default=0.0) > UNEQUAL_SPEED_RATIO * min(step_times_s, default=0.0)


def _server_saves_time(world: World) -> bool:
    """Return whether a server clearly saves time, with 2 latencies instead of 2(n − 1).

    The link to a server cannot be measured before it runs, so the gain must be large.
    """
    max_latency_s = max((link.latency_s for link in world.links), default=0.0)
    return 2 * (len(world.devices) - 2) * max_latency_s > MIN_SERVER_GAIN_S


# -- sets of agents -------------------------------------------------------------------------------


def member_sets(world: World) -> Iterable[Members]:
    """List the sets of agents to consider, dropping the worst links and then the slowest devices.

    That gives at most n(n+1)/2 sets instead of 2ⁿ. A slow device does not delay a step, because its
    share is small. It costs time only in the synchronisation, or by failing. With more than 12
    devices, at least an eighth is dropped at a time, which gives at most 36 sets. Devices that
    cannot hold one sample are never used, and with `use_all` no other device is dropped.

    >>> from coterie.world import Device
    >>> pc, pi = Device("pc", 0.01, 0.001, 512), Device("pi", 0.02, 0.004, 512)
    >>> list(member_sets(World((pc, pi), (Link("pc", "pi", 0.0, 1e6),), 64, 1_000)))
    [('pc', 'pi'), ('pc',)]
    """
    everyone = tuple(device.name for device in world.devices if device.max_batch > 0)
    is_large = len(everyone) > MAX_ONE_BY_ONE
    speeds = {
        device.name: solo_samples_per_s(device, world.batch)
        / (1 + FAILURE_PENALTY_S * device.failures_per_s)
        for device in world.devices
    }

    def slowest(members: Members) -> Members:
        if is_large:
            return _worst_of_many(members, {n: 1 / speeds[n] for n in members}, len(everyone))
        return (min(members, key=speeds.__getitem__),)

    def farthest(members: Members) -> Members:
        links = world.subset(members).links
        if is_large:
            return _worst_of_many(members, _fastest_link_s(members, links), len(everyone))
        return (max(members, key=lambda name: (_total_link_s(name, links), -speeds[name])),)

    if world.use_all:
        return islice(_drop_worst(world, everyone, slowest), 1)
    nearby_sets = _drop_worst(world, everyone, farthest)
    sets = [each for nearby in nearby_sets for each in _drop_worst(world, nearby, slowest)]
    served = [d for d in world.devices if d.server_bytes_per_s and d.max_batch > 0]
    if nearest := max(served, key=lambda d: d.server_bytes_per_s or 0.0, default=None):
        sets += _drop_worst(world, (nearest.name,), slowest)
    if (main := world.main_agent) in everyone:
        sets += _drop_worst(world, (main,), slowest)
        sets = [tuple(filter({main, *each}.__contains__, everyone)) for each in sets]
    return dict.fromkeys(sets)


def _drop_worst(
    world: World, members: Members, worst: Callable[[Members], Members]
) -> Iterator[Members]:
    """Drop the worst devices repeatedly, for as long as the others can hold the batch."""
    capacity = {device.name: max(0, device.max_batch) for device in world.devices}
    while members and sum(capacity[name] for name in members) >= world.batch:
        yield members
        left_out = set(worst(members))
        members = tuple(name for name in members if name not in left_out)


def _worst_of_many(members: Members, cost: Mapping[str, float], num_all: int) -> Members:
    """Return the worst eighth of all devices, and any that are about as bad."""
    threshold = sorted((cost[name] for name in members), reverse=True)[: -(-num_all // 8)][-1]
    return tuple(name for name in members if cost[name] * (1 + SIMILARITY_TOLERANCE) >= threshold)


def _fastest_link_s(members: Members, links: Sequence[Link]) -> dict[str, float]:
    """Return the seconds to send 1 MiB over each agent's fastest link."""
    fastest = dict.fromkeys(members, math.inf)
    for link in links:
        seconds = probe_time_s(link)
        for end in (link.a, link.b):
            fastest[end] = min(fastest[end], seconds)
    return fastest


def _total_link_s(name: str, links: Sequence[Link]) -> float:
    """Return the seconds to send 1 MiB over each of an agent's links in turn."""
    return sum(probe_time_s(link) for link in links if name in (link.a, link.b))
