"""Prefers a simple or unchanged plan to one that is predicted to be only slightly better."""

from __future__ import annotations

import math
from dataclasses import replace

from coterie.errors import JobError, StrategyError
from coterie.planner.batch_norm import suits_batch_norm
from coterie.planner.candidates import candidate_strategies
from coterie.planner.cost.communication import cohort_of, profile_of
from coterie.planner.cost.drift import is_drift_binding
from coterie.planner.cost.goodput import predict, shares_for
from coterie.planner.cost.memory import with_strategy_memory
from coterie.planner.cost.timed_rounds import keeps_quality, max_total_batch
from coterie.planner.decide import best_on_all_devices, decide, find_refusal
from coterie.planner.listing import format_names
from coterie.planner.partition.batch_shares import batch_capacity
from coterie.planner.reasons import UNMEASURED_LOCAL_STEPS
from coterie.sync.parser import parse
from coterie.sync.recipes import all_reduce
from coterie.sync.strategy import Strategy
from coterie.types import Layout
from coterie.world import Decision, Option, World

MIN_CHANGE_GAIN = 0.05  # relative goodput that a change of strategy or agents must gain
MIN_DROPPING_GAIN, MIN_ADDED_SPEED = 0.2, 0.02  # see `prefer_all_timed`
MIN_LOCAL_GAIN = 0.5  # see `prefer_common_steps`
MIN_REGROUPING_GAIN = 0.3  # see `prefer_same_agents`
UNMEASURED_SYNC_FACTOR = 1.5  # safety factor until a synchronisation is measured
CLOSURE_ALONE = (
    "An optimizer that needs a closure trains on one agent, because it cannot step on a shared "
    "gradient, and the cost of its local steps in quality is not measured. To accept a higher "
    "loss on more agents, set trade_quality=true."
)


def refine_first_decision(
    decision: Decision, layout: Layout, requested: Strategy | None = None
) -> Decision:
    """Prefer one agent if a group gains little, and otherwise all agents if that costs little.

    A single agent needs no synchronisation, whose cost is still uncertain at the start. A strategy
    that the user requested is always used.
    """
    with_all = prefer_current(decision, layout, None)
    if requested is None and parse(with_all.chosen.strategy).is_timed:
        with_all = prefer_current(with_all, layout, all_reduce())  # It is exact.
    options = (decision.chosen, *decision.rejected)
    solo_options = [option for option in options if len(option.shares) == 1 and not option.refused]
    if requested is not None or not solo_options:
        return with_all
    best_solo = max(solo_options, key=lambda option: option.goodput_per_s)
    for each in (with_all, decision):
        if cautious_goodput_per_s(each.chosen) >= (1 + MIN_CHANGE_GAIN) * best_solo.goodput_per_s:
            return each
    return _choose_instead(decision, best_solo)


def prefer_all_timed(decision: Decision) -> Decision:
    """Keep all agents in timed rounds if they add speed, unless fewer are predicted to gain much.

    One bad probe makes a link look slow, and under timed rounds a slow link stops nobody.
    """
    best = decision.chosen
    with_all = [
        option
        for option in decision.rejected
        if len(option.shares) == len(decision.world.devices) > len(best.shares) > 1
        and parse(option.strategy).is_timed
        and not option.refused
        and option.throughput_per_s > (1 + MIN_ADDED_SPEED) * best.throughput_per_s
        and (1 + MIN_DROPPING_GAIN) * option.goodput_per_s > best.goodput_per_s
    ]
    if not (with_all and parse(best.strategy).is_timed):
        return decision
    other = max(with_all, key=lambda option: option.goodput_per_s)
    return _choose_instead(decision, other, MIN_DROPPING_GAIN)


def prefer_common_steps(decision: Decision) -> Decision:
    """Prefer more agents that synchronise after every step to fewer that take local steps.

    The latter must gain `MIN_LOCAL_GAIN`, because they are at the limit of their drift, and agents
    that return have to receive the state.
    """
    best = decision.chosen
    common = [
        option
        for option in decision.rejected
        if len(option.shares) > len(best.shares)
        and not option.refused
        and parse(option.strategy).steps_per_sync == 1
        and (1 + MIN_LOCAL_GAIN) * option.goodput_per_s > best.goodput_per_s
    ]
    if not (common and parse(best.strategy).steps_per_sync > 1 and decision.world.max_load):
        return decision
    other = max(common, key=lambda option: option.goodput_per_s)
    return _choose_instead(decision, other, MIN_LOCAL_GAIN)


def prefer_same_agents(decision: Decision, layout: Layout, current: Option) -> Decision:
    """Keep the agents of a plan that its quality limits, unless another part of them gains much.

    The limits are noisy, and the group would wait for every returning agent to receive the state.
    """
    world = decision.world
    best = decision.chosen
    names = {device.name for device in world.devices}
    is_other_part = best.shares.keys() not in (names, current.shares.keys())
    is_limited = is_drift_binding(world) or max_total_batch(world) < len(names) * world.batch
    if not (is_other_part and is_limited and names >= current.shares.keys()):
        return decision
    same = best_on_all_devices(world.subset(tuple(current.shares)), layout)
    if same is None or best.goodput_per_s >= (1 + MIN_REGROUPING_GAIN) * same.goodput_per_s:
        return decision
    return _choose_instead(decision, same, MIN_REGROUPING_GAIN)


def decide_alone(world: World, layout: Layout, number: int, cause: str) -> Decision:
    """Choose the fastest agent for an optimizer that needs a closure, and leave the others idle."""
    if world.use_all:
        raise StrategyError(f"{CLOSURE_ALONE} Otherwise, remove agents.use_all.")
    fitting = [each for each in world.devices if batch_capacity([each]) >= world.batch]
    fastest = min(fitting or world.devices, key=lambda device: device.step_s(world.batch))
    strategies = candidate_strategies(world, needs_local_steps=True)
    strategies = tuple(each for each in strategies if not (each.momentum or each.pack))
    alone = decide(world.subset((fastest.name,)), layout, number, cause, strategies)
    return replace(alone, world=world, reasons=(CLOSURE_ALONE,))


def without_trade_advice(decision: Decision) -> Decision:
    """Remove the advice to set `trade_quality` from a plan that it would not change."""
    reasons = tuple(each for each in decision.reasons if each != UNMEASURED_LOCAL_STEPS)
    return replace(decision, reasons=reasons)


def cautious_goodput_per_s(option: Option) -> float:
    """Return the goodput if synchronisations take 50% longer than predicted.

    >>> cautious_goodput_per_s(Option("", {"a": 1, "b": 1}, 3.0, 2.0, 12, 1.0, 1.0))
    3.0
    """
    longer_s = (UNMEASURED_SYNC_FACTOR - 1) * option.exchange_s
    if option.hidden_s and parse(option.strategy).is_timed:  # A longer transfer stops no step.
        longer_s *= 1 - option.hidden_s / option.exchange_s
    return option.goodput_per_s * option.round_s / (option.round_s + longer_s)


def prefer_current(decision: Decision, layout: Layout, current: Strategy | None) -> Decision:
    """Keep the current strategy on all agents, unless a change gains at least 5%.

    Measurements are too noisy to give up a strategy or an agent for less.
    """
    best = decision.chosen
    try:
        unchanged = _option_with_all(decision, layout, current)
    except JobError:  # a newcomer belongs to none of the strategy's worker groups
        return decision
    gain = best.goodput_per_s / unchanged.goodput_per_s - 1 if unchanged.goodput_per_s else math.inf
    if gain >= MIN_CHANGE_GAIN or unchanged == best:
        return decision
    if not _is_usable(unchanged, layout, decision.world):
        return decision
    return _choose_instead(decision, unchanged)


def _option_with_all(decision: Decision, layout: Layout, current: Strategy | None) -> Option:
    """Return the option that uses all agents with the current strategy, or with the best one."""
    best = decision.chosen
    world = decision.world
    if current is None:
        allowed = [option for option in (best, *decision.rejected) if not option.refused]
        with_all = [option for option in allowed if len(option.shares) == len(world.devices)]
        if with_all:
            return max(with_all, key=lambda option: option.goodput_per_s)
    strategy = current or parse(best.strategy)
    return predict(world, layout, strategy, shares_for(world, layout, strategy))


def _is_usable(option: Option, layout: Layout, world: World) -> bool:
    """Return whether the agents can run an option, and benefit from its server if it has one."""
    profile = profile_of(parse(option.strategy), layout)
    world = with_strategy_memory(world, profile)
    cohort = cohort_of(world, option.shares, profile.has_dynamic_steps)
    does_server_help = cohort.num_members > 2 or bool(cohort.world.cut_off)
    if find_refusal(profile, cohort) is not None or not suits_batch_norm(world, option):
        return False
    if profile.strategy.is_scaled and not keeps_quality(profile, cohort):
        return False
    return does_server_help or profile.exchange.transport == "peer-to-peer"


def _choose_instead(
    decision: Decision, other: Option, min_gain: float = MIN_CHANGE_GAIN
) -> Decision:
    """Switch a decision to another option, and explain that the best one is hardly better."""
    best = decision.chosen
    if other == best:
        return decision
    gain = best.goodput_per_s / other.goodput_per_s - 1
    doubt = ""
    if gain >= min_gain:
        doubt = ", which would shrink if synchronising is slower than predicted"
    reason = (
        f"{other.strategy} on {format_names(other.shares)} is chosen. {best.strategy} on "
        f"{format_names(best.shares)} is predicted to gain {gain:.1%}{doubt}, and a change must "
        f"gain at least {min_gain:.0%}."
    )
    rest = tuple(option for option in decision.rejected if option != other)
    reasons = reason, _speed_reason(other)
    return replace(decision, chosen=other, rejected=(best, *rest), reasons=reasons)


def _speed_reason(option: Option) -> str:
    return (
        f"A round takes {1e3 * option.round_s:.1f} ms, which gives {option.throughput_per_s:,.0f} "
        "samples/s."
    )
