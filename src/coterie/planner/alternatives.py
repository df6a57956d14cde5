"""Selects the alternatives that a decision is compared with."""

from __future__ import annotations

from collections.abc import Iterable, KeysView, Sequence
from dataclasses import dataclass

from coterie.planner.cost.communication import StrategyProfile
from coterie.world import Option

MAX_REJECTED = 16
MAX_REFUSED = 4


@dataclass(frozen=True)
class PricedStrategy:
    """A strategy on a set of agents, with its predicted performance."""

    profile: StrategyProfile
    option: Option
    remedy: str = ""  # What the user can do if the option is impossible.

    @property
    def members(self) -> KeysView[str]:
        """The names of the agents that take part."""
        return self.option.shares.keys()


def highest_goodput(priced: Sequence[PricedStrategy]) -> PricedStrategy:
    """Return the option with the highest goodput. Ties go to the first, which is simpler."""
    return max(priced, key=lambda each: each.option.goodput_per_s)


def highest_throughput(priced: Sequence[PricedStrategy]) -> PricedStrategy:
    """Return the option with the most samples per second, for a strategy that the user chose."""
    return max(priced, key=lambda each: each.option.throughput_per_s * each.option.survival)


def rejected_options(
    priced: Sequence[PricedStrategy], feasible: Sequence[PricedStrategy], chosen: PricedStrategy
) -> tuple[Option, ...]:
    """Select the alternatives to log: similar options, the best of each kind, impossible ones."""
    others = _best_of_each_kind(
        each for each in feasible if each.profile.kind != chosen.profile.kind
    )
    refused = _best_of_each_kind(each for each in priced if each.option.refused)[:MAX_REFUSED]
    relevant = (each.option for each in (*_neighbours(feasible, chosen), *others))
    unique = {(option.strategy, tuple(option.shares)): option for option in relevant}
    unique.pop((chosen.option.strategy, tuple(chosen.option.shares)), None)
    kept = list(unique.values())[: MAX_REJECTED - len(refused)]
    by_goodput = sorted(kept, key=lambda option: -option.goodput_per_s)
    return (*by_goodput, *(each.option for each in refused))


def _best_of_each_kind(priced: Iterable[PricedStrategy]) -> list[PricedStrategy]:
    best_by_kind: dict[str, PricedStrategy] = {}
    for each in sorted(priced, key=lambda each: -each.option.goodput_per_s):
        best_by_kind.setdefault(each.profile.kind, each)
    return list(best_by_kind.values())


def _neighbours(feasible: Sequence[PricedStrategy], chosen: PricedStrategy) -> list[PricedStrategy]:
    neighbours = (
        averaging_every_step(feasible, chosen),
        _with_fewer_local_steps(feasible, chosen),
        with_more_local_steps(feasible, chosen),
        best_single_device(feasible),
        with_more_members(feasible, chosen),
    )
    return [each for each in neighbours if each is not None]


def averaging_every_step(
    feasible: Sequence[PricedStrategy], chosen: PricedStrategy
) -> PricedStrategy | None:
    """Find the option in which the same agents use uncompressed all-reduce."""
    plain = (
        each
        for each in feasible
        if each.profile.strategy.is_plain_average and not each.profile.strategy.has_local_steps
    )
    return next((each for each in plain if each.members == chosen.members), None)


def with_more_local_steps(
    feasible: Sequence[PricedStrategy], chosen: PricedStrategy
) -> PricedStrategy | None:
    """Find the option with the same agents and the next higher number of local steps.

    An option of the same kind is preferred. Without one, the best of any kind is returned.
    """
    longer_rounds = [
        each
        for each in feasible
        if each.profile.steps_per_sync > chosen.profile.steps_per_sync
        and each.members == chosen.members
    ]
    same_kind = [each for each in longer_rounds if each.profile.kind == chosen.profile.kind]
    next_steps = min((each.profile.steps_per_sync for each in same_kind), default=0)
    return _best_or_none(
        [each for each in same_kind if each.profile.steps_per_sync == next_steps] or longer_rounds
    )


def _with_fewer_local_steps(
    feasible: Sequence[PricedStrategy], chosen: PricedStrategy
) -> PricedStrategy | None:
    """Find the option of the same agents and kind with the next lower number of local steps."""
    shorter_rounds = [
        each
        for each in feasible
        if each.profile.steps_per_sync < chosen.profile.steps_per_sync
        and each.profile.kind == chosen.profile.kind
        and each.members == chosen.members
    ]
    return max(shorter_rounds, key=lambda each: each.profile.steps_per_sync, default=None)


def best_single_device(feasible: Sequence[PricedStrategy]) -> PricedStrategy | None:
    """Find the best option in which one agent trains alone."""
    return _best_or_none([each for each in feasible if len(each.members) == 1])


def with_more_members(
    feasible: Sequence[PricedStrategy], chosen: PricedStrategy
) -> PricedStrategy | None:
    """Find the best option that uses more agents than the chosen one."""
    return _best_or_none([each for each in feasible if len(each.members) > len(chosen.members)])


def _best_or_none(priced: Sequence[PricedStrategy]) -> PricedStrategy | None:
    return highest_goodput(priced) if priced else None
