"""Computes the memory that a strategy needs, and how many samples still fit beside it."""

from __future__ import annotations

from dataclasses import replace

from coterie.planner.cost.communication import StrategyProfile
from coterie.sync.codecs import ErrorFeedback
from coterie.sync.fragments import is_large
from coterie.sync.groups import Pipeline
from coterie.sync.large_vectors import applies_in_place, reduces_whole
from coterie.types import BYTES_PER_VALUE
from coterie.world import World

SLICE_VECTORS = 1.25  # measured for temporary slices, including heap fragmentation
LANDING_VECTORS = 4.0  # temporaries of an outer step with momentum that is not in place


def extra_bytes(profile: StrategyProfile, num_members: int) -> int:
    """Estimate the peak memory that a strategy needs on one agent beyond plain training.

    For a large model, the parameter-sized vectors are counted exactly. For a small one, a rough
    count suffices: two vectors, one more for local steps, and for compression another one plus
    every agent's payload. A single agent without local steps or compression needs nothing extra.

    >>> from coterie.planner.cost.communication import profile_of
    >>> from coterie.sync import recipes
    >>> from coterie.types import Layout
    >>> layout = Layout(("w",), ((1_000,),))
    >>> extra_bytes(profile_of(recipes.diloco(32), layout), num_members=2)
    12000
    >>> [extra_bytes(profile_of(recipes.all_reduce(), layout), num_members=n) for n in (1, 2)]
    [0, 8000]
    >>> extra_bytes(profile_of(recipes.all_reduce(), Layout(("w",), ((10_000_000,),))), 2)
    40000000
    """
    strategy = profile.strategy
    is_packed = profile.strategy.pack is not None
    if num_members == 1 and not strategy.has_local_steps and not is_packed:
        return 0
    if is_large(profile.layout.size):
        num_counted = _kept_vectors(profile, num_members) + _passing_vectors(profile, num_members)
        return int(BYTES_PER_VALUE * profile.layout.size * num_counted)
    num_vectors = 2 + strategy.has_local_steps + is_packed
    payload_bytes = max(payload.num_bytes for payload in profile.payloads) if is_packed else 0
    return BYTES_PER_VALUE * profile.layout.size * num_vectors + num_members * payload_bytes


def _kept_vectors(profile: StrategyProfile, num_members: int) -> float:
    """Count the persistent vectors: global parameters, outer state and residuals."""
    strategy = profile.strategy
    num_moments = (
        2 if any(hasattr(each, "b2") for each in strategy.transforms) else strategy.momentum > 0
    )
    return strategy.has_local_steps + num_moments + _num_residuals(profile, num_members)


def _num_residuals(profile: StrategyProfile, num_members: int) -> int:
    """Count the residuals of error feedback and of encoding a reduced part again."""
    strategy = profile.strategy
    repacks = strategy.codec is not None and profile.payloads[0].in_parts(num_members)
    return isinstance(strategy.pack, ErrorFeedback) + repacks


def _passing_vectors(profile: StrategyProfile, num_members: int) -> float:
    """Count the temporary vectors at the peak of a synchronisation, beyond the gradients' own."""
    strategy = profile.strategy
    layout = profile.layout
    packet = max(each.num_bytes for each in profile.payloads) / (BYTES_PER_VALUE * layout.size)
    residuals = _num_residuals(profile, num_members)  # old and new ones exist until the commit
    if not strategy.has_local_steps or applies_in_place(strategy, layout):
        landing = 0.0
    else:
        landing = LANDING_VECTORS if strategy.momentum else LANDING_VECTORS / 2
    # With overlap, training continues while the synchronisation's result is held.
    overlapping = 1 + 1 / strategy.num_fragments if strategy.overlap else 0.0
    overlapping += strategy.is_timed  # the parameters that were sent
    overlapping += strategy.is_scaled  # the gradient that measures the drift
    if reduces_whole(strategy, layout):
        exchanging = 1.0 if strategy.codec is None else packet + residuals + SLICE_VECTORS
        return max(1.0, exchanging, landing) + overlapping
    payload = profile.payloads[0]
    num_rows = 1 if payload.summable or payload.in_parts(num_members) else num_members
    part = (residuals + max(2 + num_rows, 1 + landing)) / strategy.num_fragments
    return part + packet * (strategy.pack is not None) + (strategy.num_fragments > 1) + overlapping


def displaced_bytes(world: World, profile: StrategyProfile) -> int:
    """Return the strategy's memory if it reduces some device's batch capacity, and otherwise 0.

    Pipelines always return 0, because `pipelines.fits_in_memory` checks their stages.
    """
    if isinstance(profile.worker_grouping, Pipeline):
        return 0
    needed_bytes = extra_bytes(profile, len(world.devices))
    return needed_bytes if needed_bytes > world.min_spare_bytes else 0


def with_strategy_memory(world: World, profile: StrategyProfile) -> World:
    """Reduce each device's maximum batch size by the memory that a strategy needs.

    >>> from coterie.planner.cost.communication import profile_of
    >>> from coterie.sync import recipes
    >>> from coterie.types import Layout
    >>> from coterie.world import Device
    >>> small = Device("small", 0.0, 0.1, max_batch=64, spare_bytes=16_000)
    >>> diloco = profile_of(recipes.diloco(32), Layout(("w",), ((1_000,),)))
    >>> with_strategy_memory(World((small,), (), 32, 1_000), diloco).device("small").max_batch
    16
    """
    reserved_bytes = displaced_bytes(world, profile)
    if not reserved_bytes:
        return world
    return replace(
        world, devices=tuple(each.with_reserved_bytes(reserved_bytes) for each in world.devices)
    )
