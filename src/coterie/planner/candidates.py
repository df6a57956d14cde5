"""Lists the strategies to consider: few enough to price each of them for many sets of members.

Strategies that cannot win are left out: DyLU if the speeds are similar, fast-link groups if there
are none, gossip with few members, and PowerSGD and sign compression, which made less progress than
local steps with fewer bytes. So are single asynchronous updates, which lose too much progress. If
some members cannot connect to each other, or latencies are high, each strategy that a server can
run is offered with server transport as well, and so is Decoupled DiLoCo.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import replace
from functools import lru_cache
from typing import TYPE_CHECKING

from coterie.planner.partition.fast_link_groups import Groups, find_fast_link_groups
from coterie.sync import recipes
from coterie.sync.codecs import ChunkTopK, ErrorFeedback, Int4, Int8
from coterie.sync.exchange import Reduce
from coterie.sync.groups import Islands
from coterie.sync.outer_optimizers import Outer
from coterie.sync.strategy import chain
from coterie.sync.transforms import DyLU, Every
from coterie.world import World

if TYPE_CHECKING:
    from coterie.sync.strategy import Strategy

MAX_LOCAL_STEPS = 512  # the priors of efficiency are not measured beyond
MIN_DILOCO_STEPS = 65  # with fewer local steps Nesterov momentum of the outer optimizer has no use
MIN_STREAMING_STEPS = 16
UNEQUAL_SPEED_RATIO = 2.0  # of the fastest to the slowest device, from which on DyLU is offered
MIN_SERVER_GAIN_S = 0.1  # of a synchronisation
MIN_GOSSIP_MEMBERS = 16  # for whom exchanging with one partner is much cheaper than an all-reduce
NUM_FRAGMENTS = 4
CODECS = (ErrorFeedback(Int8()), ErrorFeedback(Int4()))
LOW_MOMENTUM, HIGH_MOMENTUM = Outer(0.7, 0.5, nesterov=True), Outer(0.7, 0.9, nesterov=True)
MAX_OVERLAP_FRACTION = 0.5  # of the steps between synchronisations; later updates are too stale


def candidate_strategies(world: World, needs_local_steps: bool = False) -> tuple[Strategy, ...]:
    """Strategies that synchronise every step or after 2, 4, 8, ... 512 steps, simpler ones first.

    Members synchronise at least once in a data epoch. With `needs_local_steps`, each member's own
    optimizer steps on its own gradients, even where an epoch is a single step.

    >>> strategies = candidate_strategies(World((), (), batch=64, num_train=160))
    >>> sorted({strategy.steps_per_sync for strategy in strategies})
    [1, 2, 3]
    >>> candidate_strategies(World((), (), batch=64, num_train=64), needs_local_steps=True)[0]
    chain(Every(1), Reduce(), Outer(1.0))
    """
    step_counts = tuple(_local_step_counts(world))
    if needs_local_steps:
        strategies = _strategies_for(world, step_counts or (1,))
        return tuple(filter(steps_on_own_gradients, strategies))
    return _strategies_for(world, step_counts)


def steps_on_own_gradients(strategy: Strategy) -> bool:
    """Whether each member takes whole steps by itself, which those of a worker group do not."""
    return strategy.has_local_steps and strategy.worker_grouping is None


def _strategies_for(world: World, step_counts: tuple[int, ...]) -> tuple[Strategy, ...]:
    return _all_strategies(
        step_counts,
        _has_unequal_speeds(world),
        is_large=len(world.devices) >= MIN_GOSSIP_MEMBERS,
        groups=find_fast_link_groups(world),
        needs_server=bool(world.cut_off) or _server_saves_time(world),
    )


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
    """The same strategy with server transport; None if a server cannot run it.

    >>> with_server_transport(recipes.local_sgd(8))
    chain(Every(8), Reduce(transport='server'), Outer(1.0))
    >>> with_server_transport(recipes.noloco(8)) is None
    True
    """
    local_steps, exchange = strategy.local_steps, strategy.exchange
    is_streaming = local_steps is not None and (
        local_steps.fragments > 1 or local_steps.overlap > 0
    )
    if is_streaming or strategy.worker_grouping is not None or not isinstance(exchange, Reduce):
        return None
    server_exchange = replace(exchange, transport="server")
    return chain(
        *(server_exchange if transform is exchange else transform for transform in strategy.pieces)
    )


def _peer_to_peer_strategies(
    step_counts: tuple[int, ...], has_unequal_speeds: bool, is_large: bool, groups: Groups
) -> Iterator[Strategy]:
    yield recipes.all_reduce()
    yield recipes.all_reduce_fp16()
    yield recipes.all_reduce_int8()
    yield chain(CODECS[1], Reduce())
    for num_steps in step_counts:
        yield recipes.local_sgd(num_steps)
        yield chain(Every(num_steps), Reduce(), LOW_MOMENTUM)
        for codec in CODECS:
            yield chain(Every(num_steps), codec, Reduce(), LOW_MOMENTUM)
        yield chain(Every(num_steps), ErrorFeedback(ChunkTopK()), Reduce(), LOW_MOMENTUM)
        yield from _overlapping(num_steps)
        if num_steps >= MIN_STREAMING_STEPS:
            yield from _streaming(num_steps)
        if num_steps >= MIN_DILOCO_STEPS:
            yield recipes.diloco(num_steps)
            yield recipes.diloco_int8(num_steps)
        if has_unequal_speeds:
            yield recipes.dylu(num_steps)
            yield chain(DyLU(num_steps), CODECS[0], Reduce(), LOW_MOMENTUM)
        if is_large:
            yield recipes.noloco(num_steps)
        if groups:
            yield from _hierarchical(num_steps, groups)


def _local_step_counts(world: World) -> list[int]:
    """2, 4, 8, ..., and the number of steps in a data epoch."""
    steps_per_epoch = math.ceil(world.num_train / world.batch)
    step_counts = [2**k for k in range(1, MAX_LOCAL_STEPS.bit_length()) if 2**k <= steps_per_epoch]
    if step_counts and step_counts[-1] < steps_per_epoch < MAX_LOCAL_STEPS:
        step_counts.append(steps_per_epoch)
    return step_counts


def _overlapping(num_steps: int) -> Iterator[Strategy]:
    """Members continue with local steps during the synchronisation."""
    for overlap in sorted({1, int(MAX_OVERLAP_FRACTION * num_steps)}) if num_steps > 2 else ():
        local_steps = Every(num_steps, overlap=overlap)
        yield chain(local_steps, CODECS[0], Reduce(), LOW_MOMENTUM)


def _streaming(num_steps: int) -> Iterator[Strategy]:
    steps_per_fragment = num_steps // NUM_FRAGMENTS
    if num_steps % NUM_FRAGMENTS == 0:
        for overlap in sorted({1, int(MAX_OVERLAP_FRACTION * steps_per_fragment)}):
            yield recipes.streaming_diloco(num_steps, NUM_FRAGMENTS, overlap)


def _hierarchical(num_steps: int, groups: Groups) -> Iterator[Strategy]:
    outer = HIGH_MOMENTUM if num_steps >= MIN_DILOCO_STEPS else LOW_MOMENTUM
    for codec in CODECS:
        yield chain(Every(num_steps), Islands(groups), codec, Reduce(), outer)


def _has_unequal_speeds(world: World) -> bool:
    step_times_s = [d.step_s(max(1, world.batch // len(world.devices))) for d in world.devices]
    return max(step_times_s, default=0.0) > UNEQUAL_SPEED_RATIO * min(step_times_s, default=0.0)


def _server_saves_time(world: World) -> bool:
    """Whether a server would clearly save time: 2 instead of 2(n − 1) times the latency.

    The link to a server is not measured before it runs, so the gain has to be large.
    """
    max_latency_s = max((link.latency_s for link in world.links), default=0.0)
    return 2 * (len(world.devices) - 2) * max_latency_s > MIN_SERVER_GAIN_S
