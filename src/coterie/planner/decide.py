"""Chooses the strategy, the agents and their batch shares by predicting every option.

The best option has the highest goodput, which is the product of samples per second, progress per
sample and the probability that a round completes.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

from coterie.errors import JobError
from coterie.planner.batch_norm import suits_batch_norm
from coterie.planner.candidates import (
    MAX_ONE_BY_ONE,
    candidate_strategies,
    member_sets,
)
from coterie.planner.cost.communication import Cohort, StrategyProfile, cohort_of, profile_of
from coterie.planner.cost.goodput import are_shares_even, predict_for_cohort, shares_for, world_for
from coterie.planner.cost.memory import displaced_bytes, with_strategy_memory
from coterie.planner.cost.timed_rounds import keeps_quality
from coterie.planner.listing import format_names
from coterie.planner.partition.batch_shares import batch_capacity, check_capacity, check_devices
from coterie.planner.partition.pipelines import fits_in_memory, pipeline_candidates
from coterie.planner.reasons import (
    PricedStrategy,
    highest_goodput,
    highest_throughput,
    reasons,
    rejected_options,
)
from coterie.sync.groups import Pipeline
from coterie.sync.strategy import Strategy
from coterie.types import Layout
from coterie.world import Decision, Option, World

AS_REQUESTED = "As requested, "


@dataclass(frozen=True)
class Refusal:
    """Why some agents cannot use a strategy, and what the user can do about it."""

    reason: str
    remedy: str


def decide(
    world: World,
    layout: Layout,
    number: int,
    cause: str,
    candidates: Sequence[Strategy] | None = None,
    must_wait: bool = False,
) -> Decision:
    """Choose the option with the highest goodput.

    Args:
        world: The devices and links, and the job's batch size and number of samples.
        layout: The names and shapes of the model's parameters.
        number: The number of this decision within its run.
        cause: Why a decision is needed.
        candidates: The strategies to consider instead of the default ones. A single one is treated
            as
            the user's request.
        must_wait: Whether to leave out asynchronous strategies.

    Returns:
        The chosen option, with the rejected ones and the reasons.

    Raises:
        JobError: If the devices cannot hold the batch, are not linked, or fit no strategy.

    >>> from coterie.world import Device, Link
    >>> laptop, phone = Device("laptop", 0.01, 0.001, 512), Device("phone", 0.02, 0.004, 512)
    >>> world = World((laptop, phone), (Link("laptop", "phone", 1e-6, 1e9),), 128, 50_000)
    >>> decision = decide(world, Layout(("w",), ((10_000,),)), 1, "start")
    >>> "scaled=True" in decision.chosen.strategy, decision.chosen.shares
    (True, {'laptop': 128, 'phone': 47})
    """
    _check_world(world)
    strategies = tuple(candidate_strategies(world) if candidates is None else candidates)
    strategies = tuple(s for s in strategies if not (must_wait and s.exchange.asynchronous))
    if not strategies:
        raise JobError("There is no strategy to choose from. Name one, or use 'auto'.")
    priced = _price_member_subsets(world, layout, strategies)
    if candidates is None:
        priced += [
            _price_cohort(profile_of(each, layout), cohort_of(world, shares))
            for each, shares in pipeline_candidates(world, layout).items()
        ]
    if not priced:  # neither whole models nor pipeline stages hold the batch
        check_capacity(world.batch, world.devices)
        raise JobError("None of these strategies keeps the model's quality. Use 'auto'.")
    suitable = [each for each in priced if suits_batch_norm(world, each.option)]
    if any(not each.option.refused for each in suitable):  # Memory may need more agents.
        priced = suitable
    feasible = [each for each in priced if not each.option.refused]
    if not feasible:
        # A smaller set of agents may be faster, but its refusal would only say that it is small.
        max_members = max(len(each.members) for each in priced)
        best = highest_goodput([each for each in priced if len(each.members) == max_members])
        raise JobError(
            f"No strategy fits these devices: {best.option.strategy} {best.option.refused}. "
            f"{best.remedy}"
        )
    is_requested = candidates is not None and len(strategies) == 1
    chosen = (highest_throughput if is_requested else highest_goodput)(feasible)
    _check_makes_progress(chosen.option)
    return Decision(
        number=number,
        cause=cause,
        world=world,
        chosen=chosen.option,
        rejected=rejected_options(priced, feasible, chosen),
        reasons=tuple(reasons(world, priced, chosen, AS_REQUESTED * is_requested)),
    )


def best_on_all_devices(
    world: World, layout: Layout, candidates: Sequence[Strategy] | None = None
) -> Option | None:
    """Return the best option that uses every device, or None if there is none.

    Raises JobError if the devices cannot hold the batch or are not linked.

    >>> from coterie.world import Device
    >>> world = World((Device("laptop", 0.25, 0.25, 64),), (), 3, 300)
    >>> option = best_on_all_devices(world, Layout(("w",), ((10,),)))
    >>> option.shares if option else None
    {'laptop': 3}
    """
    _check_world(world)
    strategies = candidate_strategies(world) if candidates is None else candidates
    profiles = [profile_of(strategy, layout) for strategy in strategies]
    on_all_devices = [
        each
        for each in _price_all(world, profiles)
        if not each.option.refused and len(each.members) == len(world.devices)
        if suits_batch_norm(world, each.option)
    ]
    return highest_goodput(on_all_devices).option if on_all_devices else None


def _check_world(world: World) -> None:
    """Raise JobError if the estimates allow no option at all."""
    check_devices(world.batch, world.devices)
    if world.num_train < 1:
        raise JobError(
            f"The training set has {world.num_train} samples, but needs at least 1. Check the "
            "dataset."
        )
    for device in world.devices:
        if not (math.isfinite(device.failures_per_s) and device.failures_per_s >= 0):
            raise JobError(
                f"The failure rate of {device.name!r} must be finite and at least 0, but is "
                f"{device.failures_per_s}."
            )


def _check_makes_progress(option: Option) -> None:
    if not option.goodput_per_s > 0:
        raise JobError(
            f"Training on {format_names(option.shares)} would make no progress: a round takes "
            f"{option.round_s:.3g} s, and {option.survival:.0%} of the rounds complete. Measure "
            "the devices again."
        )


def _price_member_subsets(
    world: World, layout: Layout, strategies: Sequence[Strategy]
) -> list[PricedStrategy]:
    """Predict all strategies on all sets of agents, or only pipelines if no set holds the batch."""
    profiles = [profile_of(strategy, layout) for strategy in strategies]
    if subsets := [world.subset(members) for members in member_sets(world)]:
        return [each for subset in subsets for each in _price_all(subset, profiles, world)]
    pipelined = [each for each in profiles if isinstance(each.worker_grouping, Pipeline)]
    return [each for profile in pipelined for each in _price_pipelines(world, profile)]


def _price_pipelines(world: World, profile: StrategyProfile) -> Iterator[PricedStrategy]:
    """Predict a pipeline on all devices, and then without those that have the least memory."""
    memory_bytes = {d.name: d.memory_bytes for d in world.devices if d.memory_bytes is not None}
    names = sorted(
        (d.name for d in world.devices), key=lambda name: memory_bytes.get(name, math.inf)
    )
    num_per_removal = -(-len(names) // MAX_ONE_BY_ONE)
    max_left_out = 0 if world.use_all else max(0, len(names) - profile.min_members)
    for num_left_out in range(0, max_left_out + 1, num_per_removal):
        yield from _price_all(world.subset(tuple(names[num_left_out:])), [profile])


def _price_all(
    world: World, profiles: Sequence[StrategyProfile], whole: World | None = None
) -> Iterator[PricedStrategy]:
    """Predict all strategies on all devices of `world`, which is a subset of `whole`.

    Strategies with the same rule for shares and the same memory reuse one cohort.
    """
    cohorts: dict[tuple[object, ...], tuple[Cohort, Refusal | None]] = {}

    def cohort_for(each: StrategyProfile) -> tuple[Cohort, Refusal | None]:
        seen = world_for(world, each.strategy)
        is_even = are_shares_even(world, each.strategy)
        rule = (
            seen is world,
            each.has_dynamic_steps,
            is_even,
            each.min_members,
            (each.strategy.is_timed, each.strategy.own_batch, each.strategy.has_single_steps),
        )
        key = (*rule, displaced_bytes(world, each))
        if (*rule, 0) not in cohorts:
            cohorts[*rule, 0] = _unconstrained_cohort(seen, each), None
        if key not in cohorts:
            cohorts[key] = _constrained_cohort(seen, each, cohorts[*rule, 0][0])
        cohort, refusal = cohorts[key]
        if each.exchange.asynchronous and whole is not None:
            cohort = replace(cohort, known_links=whole.links)
        return cohort, refusal

    for each in profiles:
        cohort, refusal = cohort_for(each)
        if len(profiles) == 1 or not each.strategy.is_scaled or keeps_quality(each, cohort):
            yield _price_cohort(each, cohort, refusal)


def _unconstrained_cohort(world: World, profile: StrategyProfile) -> Cohort:
    """Return the cohort that would result if the strategy needed no memory."""
    if displaced_bytes(world, profile):
        unlimited_devices = tuple(replace(device, spare_bytes=None) for device in world.devices)
        world = replace(world, devices=unlimited_devices)
    shares = shares_for(world, profile.layout, profile.strategy)
    return cohort_of(world, shares, profile.has_dynamic_steps)


def _constrained_cohort(
    world: World, profile: StrategyProfile, unconstrained: Cohort
) -> tuple[Cohort, Refusal | None]:
    """Return the cohort that fits beside the strategy's memory, with a refusal if none does."""
    constrained = with_strategy_memory(world, profile)
    max_batches = {device.name: device.max_batch for device in constrained.devices}
    if (capacity := batch_capacity(constrained.devices)) < world.batch:
        return unconstrained, Refusal(
            f"needs {displaced_bytes(world, profile) / 1e6:,.1f} MB beside the model, which leaves "
            f"memory for {capacity} of {world.batch} samples",
            "Lower the batch size, or leave out the agent with the least memory.",
        )
    if not profile.has_dynamic_steps and all(
        max_batches[name] >= share for name, share in unconstrained.shares.items()
    ):
        return unconstrained, None  # shares that are optimal with more memory are so here too
    shares = shares_for(world, profile.layout, profile.strategy)
    return cohort_of(constrained, shares, profile.has_dynamic_steps), None


def _price_cohort(
    profile: StrategyProfile, cohort: Cohort, refusal: Refusal | None = None
) -> PricedStrategy:
    refusal = refusal or find_refusal(profile, cohort)
    option = predict_for_cohort(profile, cohort)
    if refusal is None:
        return PricedStrategy(profile, option)
    return PricedStrategy(profile, replace(option, refused=refusal.reason), refusal.remedy)


def find_refusal(profile: StrategyProfile, cohort: Cohort) -> Refusal | None:
    """Return why a cohort cannot use a strategy, or None if it can."""
    min_members = profile.min_members
    num_members = cohort.num_members
    if num_members < min_members:
        return Refusal(
            f"needs {min_members} agents, but has {num_members}",
            "Start more agents, or choose another strategy.",
        )
    if num_members > 1 and profile.exchange.transport == "peer-to-peer" and cohort.world.cut_off:
        a, b = cohort.world.cut_off[0]
        return Refusal(
            f"needs agents that can connect to each other, but {a} and {b} cannot",
            "Use `strategy: auto`, or a strategy with a parameter server.",
        )
    capacity = batch_capacity(cohort.world.devices)
    if capacity >= cohort.batch:
        return None
    if isinstance(profile.worker_grouping, Pipeline):
        if fits_in_memory(profile.worker_grouping, cohort.shares, cohort.world, profile.layout):
            return None
        return Refusal(
            "has stages that may not fit into the memory of their agents",
            "Lower the batch size, or leave out the agent with the least memory.",
        )
    # With dynamic steps a slow device may get no step, and the others hold too few samples.
    return Refusal(
        f"gives no steps to the slowest agents, and the others can hold only {capacity} samples",
        "Leave the slowest agents out, or choose another strategy.",
    )
