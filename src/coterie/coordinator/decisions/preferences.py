"""Prefers a simple or unchanged plan to one that is predicted to be only slightly better."""

from __future__ import annotations

import math
from dataclasses import replace

from coterie.errors import JobError
from coterie.planner.candidates import candidate_strategies, has_equal_steps
from coterie.planner.cost.communication import cohort_of, profile_of
from coterie.planner.cost.goodput import predict, shares_for
from coterie.planner.cost.memory import with_strategy_memory
from coterie.planner.decide import best_on_all_devices, find_refusal
from coterie.planner.listing import format_names
from coterie.sync.parser import parse
from coterie.sync.strategy import Strategy
from coterie.types import Layout
from coterie.world import Decision, Option, World

MIN_CHANGE_GAIN = 0.05  # relative goodput that a change of strategy or agents must gain
MIN_TIMED_GAIN = 0.01  # Noisy speeds are the reason for timed rounds, not a reason to doubt them.
UNMEASURED_SYNC_FACTOR = 1.5  # safety factor until a synchronisation is measured
FIRST_SPEED_ERROR = 0.1  # the relative error of speeds that come from a few timed steps
MIN_TIMED_START_ROUND_S = 1.0  # Shorter rounds soon bring the reports that correct the shares.


def refine_first_decision(
    decision: Decision, layout: Layout, requested: Strategy | None = None
) -> Decision:
    """Prefer one agent if a group gains little, and otherwise all agents if that costs little.

    A single agent needs no synchronisation, whose cost is still uncertain at the start. A strategy
    that the user requested is always used.
    """
    with_all = prefer_current(decision, layout, None)
    options = (decision.chosen, *decision.rejected)
    solo_options = [option for option in options if len(option.shares) == 1 and not option.refused]
    if requested is not None or not solo_options:
        return with_all
    best_solo = max(solo_options, key=lambda option: option.goodput_per_s)
    for each in (with_all, decision):
        if cautious_goodput_per_s(each.chosen) >= (1 + MIN_CHANGE_GAIN) * best_solo.goodput_per_s:
            return each
    return _choose_instead(decision, best_solo)


def prefer_timed_start(decision: Decision, layout: Layout) -> Decision:
    """Start with timed rounds instead of long fixed ones, if that gains under uncertain speeds.

    Two rounds are issued before the first reports arrive. With fixed rounds, all agents would wait
    in both of them for the one whose speed was overestimated most.
    """
    chosen = decision.chosen
    fixed = parse(chosen.strategy)
    is_plain = has_equal_steps(fixed) and fixed.exchange.transport == "peer-to-peer"
    if not (fixed.has_local_steps and is_plain) or chosen.round_s < MIN_TIMED_START_ROUND_S:
        return decision
    world = replace(decision.world.subset(tuple(chosen.shares)), fluctuation=FIRST_SPEED_ERROR)
    # The job may rule out outer momentum.
    allowed = (each for each in candidate_strategies(world) if each.momentum <= fixed.momentum)
    timed = best_on_all_devices(world, layout, [each for each in allowed if each.is_timed])
    fixed_per_s = predict(world, layout, fixed, chosen.shares).goodput_per_s
    if timed is None or timed.goodput_per_s < (1 + MIN_TIMED_GAIN) * fixed_per_s:
        return decision
    reason = (
        f"{timed.strategy} is chosen instead of {chosen.strategy}, because the speeds come from a "
        f"few steps. If they are {FIRST_SPEED_ERROR:.0%} off, timed rounds gain "
        f"{timed.goodput_per_s / fixed_per_s - 1:.1%}."
    )
    reasons = reason, _speed_reason(timed)
    return replace(decision, chosen=timed, rejected=(chosen, *decision.rejected), reasons=reasons)


def cautious_goodput_per_s(option: Option) -> float:
    """Return the goodput if synchronisations take 50% longer than predicted.

    >>> cautious_goodput_per_s(Option("", {"a": 1, "b": 1}, 3.0, 2.0, 12, 1.0, 1.0))
    3.0
    """
    longer_s = (UNMEASURED_SYNC_FACTOR - 1) * option.exchange_s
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
    min_gain = MIN_TIMED_GAIN if begins_timed_rounds(unchanged, best) else MIN_CHANGE_GAIN
    if gain >= min_gain or unchanged == best:
        return decision
    if not _is_usable(unchanged, layout, decision.world):
        return decision
    return _choose_instead(decision, unchanged)


def begins_timed_rounds(current: Option, other: Option) -> bool:
    """Return whether a change moves the same agents from fixed to timed rounds."""
    before = parse(current.strategy)
    after = parse(other.strategy)
    is_same_group = current.shares.keys() == other.shares.keys()
    return is_same_group and after.is_timed and not before.is_timed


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
    if find_refusal(profile, cohort) is not None:
        return False
    return does_server_help or profile.exchange.transport == "peer-to-peer"


def _choose_instead(decision: Decision, other: Option) -> Decision:
    """Switch a decision to another option, and explain that the best one is hardly better."""
    best = decision.chosen
    if other == best:
        return decision
    gain = best.goodput_per_s / other.goodput_per_s - 1
    doubt = ""
    if gain >= MIN_CHANGE_GAIN:
        doubt = ", which would shrink if synchronising is slower than predicted"
    reason = (
        f"{other.strategy} on {format_names(other.shares)} is chosen. {best.strategy} on "
        f"{format_names(best.shares)} is predicted to gain {gain:.1%}{doubt}, and a change must "
        f"gain at least {MIN_CHANGE_GAIN:.0%}."
    )
    rest = tuple(option for option in decision.rejected if option != other)
    reasons = reason, _speed_reason(other)
    return replace(decision, chosen=other, rejected=(best, *rest), reasons=reasons)


def _speed_reason(option: Option) -> str:
    return (
        f"A round takes {1e3 * option.round_s:.1f} ms, which gives {option.throughput_per_s:,.0f} "
        "samples/s."
    )
