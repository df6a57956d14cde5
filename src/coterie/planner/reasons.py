"""Selects the alternatives that a decision is compared with, and explains the decision."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, KeysView, Sequence
from dataclasses import dataclass, replace

from coterie.planner.batch_norm import MIN_NORMALISED_SAMPLES
from coterie.planner.cost.communication import StrategyProfile
from coterie.planner.cost.drift import full_gain, is_drift_binding, max_job_steps
from coterie.planner.cost.goodput import ideal_samples_per_s, world_for
from coterie.planner.cost.memory import with_strategy_memory
from coterie.planner.cost.round_errors import round_kind, time_factor, waiting_fraction
from coterie.planner.cost.timed_rounds import max_total_batch
from coterie.planner.listing import format_names, format_shares
from coterie.planner.partition.batch_shares import (
    balanced_step_s,
    equal_shares,
    step_s,
    uniform_batch,
)
from coterie.planner.partition.pipelines import explain_stages
from coterie.runs.log.event_text import format_duration
from coterie.runs.log.plan_text import capitalize, communication_time, relative_speed, strategy_name
from coterie.sync.groups import Pipeline
from coterie.sync.strategy import Strategy
from coterie.world import Option, World

MIN_EXPLAINED_WAITING = 0.005
MAX_LISTED_PAIRS = 3
UNMEASURED_LOCAL_STEPS = (
    "Local steps are not used, because only timed rounds measure their cost in quality. To accept "
    "a higher loss, set trade_quality=true."
)


def reasons(
    world: World, priced: Sequence[PricedStrategy], chosen: PricedStrategy, lead: str
) -> Iterator[str]:
    """Yield the reasons for the chosen option. `lead` is put in front of the first."""
    feasible = [each for each in priced if not each.option.refused]
    strategy = chosen.profile.strategy
    yield _describe_choice(world, chosen, lead)
    if len(chosen.members) > 1 and (strategy.has_local_steps or strategy.pack is not None):
        yield from _compare_every_step(feasible, chosen)
    yield _explain_shares(world, chosen)
    yield from _explain_limits(world, strategy)
    yield from _explain_data(world, chosen)
    yield from _explain_errors(world, chosen)
    yield from _explain_server(world, chosen)
    yield from _explain_fast_link_groups(chosen)
    yield from _compare_longer_rounds(world, feasible, chosen)
    if len(chosen.members) < len(world.devices):
        yield _explain_left_out(world, priced, chosen)
    elif len(chosen.members) > 1:
        yield from _compare_single_device(feasible, chosen)
    if world.main_agent in chosen.members and len(world.devices) > 1:
        yield f"Every plan includes {world.main_agent}, because it writes the script's files."


def _describe_choice(world: World, chosen: PricedStrategy, lead: str) -> str:
    option = chosen.option
    ideal = ideal_samples_per_s(world)
    subject = "one agent" if len(option.shares) == 1 else strategy_name(option.strategy)
    spends = f" It spends {_describe_round(option)}." if len(option.shares) > 1 else ""
    form = ",.0f" if option.throughput_per_s >= 1 else ".2g"
    return capitalize(
        f"{lead}{subject} should reach {option.throughput_per_s:{form}} samples/s, which is "
        f"{option.throughput_per_s / ideal:.0%} of the {ideal:{form}} that all agents would reach "
        f"without communication.{spends}"
    )


def _explain_limits(world: World, strategy: Strategy) -> Iterator[str]:
    num_agents = len(world.devices)
    if num_agents < 2:
        return
    can_measure = world.allows_timed and world.can_scale_steps and not world.cut_off
    if not can_measure and (world.trades_quality or strategy.has_local_steps):
        return
    if world.cut_off or not world.allows_timed:
        yield UNMEASURED_LOCAL_STEPS
    elif not world.can_scale_steps:
        yield "Local steps are not used, because they keep the quality only with SGD and Adam."
    elif is_drift_binding(world):
        num_samples = max_job_steps(world, num_agents) * world.batch
        yield (
            "To keep the quality, the measured drift limits a round of local steps on "
            f"{num_agents} agents to {num_samples:,.0f} samples."
        )
    elif max_total_batch(world) < num_agents * world.batch:
        yield (
            "To keep the quality, the gradient noise that is known so far limits the sum of the "
            f"batch sizes to {max_total_batch(world):,.0f}."
        )


def _explain_data(world: World, chosen: PricedStrategy) -> Iterator[str]:
    is_kept = world_for(world, chosen.profile.strategy) is not world
    for device in [each for each in world.devices if each.data_s][:MAX_LISTED_PAIRS]:
        assert device.data_s is not None
        is_limited = device.per_sample_s <= device.data_s - device.overhead_s / world.batch
        effect = (
            "limits its speed. A local copy of the data would avoid that"
            if is_limited
            else "overlaps with its training"
        )
        if is_kept and device.kept_factor < 1:
            effect = "limits its speed only until it holds its part of the samples"
        yield (
            f"{device.name} receives its data from the first machine, which takes "
            f"{format_duration(device.data_s)} per sample and {effect}."
        )


def _explain_errors(world: World, chosen: PricedStrategy) -> Iterator[str]:
    strategy = chosen.profile.strategy
    option = chosen.option
    num_members = len(chosen.members)
    waiting = waiting_fraction(world.fluctuation, num_members)
    if waiting >= MIN_EXPLAINED_WAITING and option.waiting_s:
        effect = f"they wait for each other for {option.waiting_s / option.round_s:.0%} of the time"
        yield f"The agents' speeds fluctuate by {world.fluctuation:.0%}, so {effect}."
    if (factor := time_factor(world, round_kind(strategy, num_members))) != 1:
        yield (
            f"Earlier rounds took {factor:.2f} times as long as predicted, and this prediction is "
            "corrected for that."
        )


def _describe_round(option: Option) -> str:
    hidden = f", and overlaps {format_duration(option.hidden_s)} of communication with computing"
    return communication_time(option.exchange_s, option.round_s) + hidden * (option.hidden_s > 0)


def _compare_every_step(
    feasible: Sequence[PricedStrategy], chosen: PricedStrategy
) -> Iterator[str]:
    plain = averaging_every_step(feasible, chosen)
    if plain is not None:
        yield (
            f"{capitalize(strategy_name(plain.option.strategy))} would be "
            f"{_relative_goodput(plain.option, chosen)}: it spends "
            f"{_describe_round(plain.option)}."
        )


def _explain_shares(world: World, chosen: PricedStrategy) -> str:
    shares = chosen.option.shares
    listed = format_shares(shares)
    devices = with_strategy_memory(world.subset(tuple(shares)), chosen.profile).devices
    pipeline = chosen.profile.worker_grouping
    if isinstance(pipeline, Pipeline) and world.chain:
        crew = pipeline.worker_groups(tuple(shares))[0]
        return explain_stages(replace(pipeline, crew=crew), world)
    if len(devices) == 1 and chosen.profile.exchange.transport == "server":
        return f"{next(iter(shares))} trains alone, and communicates only with the server."
    if len(devices) == 1:
        return f"{next(iter(shares))} trains alone, so there is no communication."
    if chosen.profile.strategy.has_single_steps:
        return (
            f"The batch sizes ({listed}) add up to the job's {world.batch}, and the agents average "
            "their weights after every step."
        )
    if chosen.profile.strategy.is_scaled:
        factor = sum(shares.values()) / world.batch
        return (
            f"The batch sizes ({listed}) add up to {factor:.2g} times the job's {world.batch}, and "
            f"each step goes up to {factor * full_gain(factor):.2g} times as far as the job's, "
            "with a shorter momentum."
        )
    if chosen.profile.strategy.is_timed:
        return f"With these batch sizes ({listed}), each agent takes steps at its own pace."
    if chosen.profile.has_dynamic_steps:
        return (
            f"All agents use batch size {uniform_batch(world.batch, devices)}, and faster agents "
            f"take more steps. Their shares of {world.batch} samples are: {listed}."
        )
    equal = equal_shares(world.batch, devices)
    own_s, equal_s = (balanced_step_s(each, devices, world.share_slack) for each in (shares, equal))
    return (
        f"With these batch sizes ({listed}), a step takes {format_duration(own_s)}. With equal "
        f"batch sizes it would take {format_duration(equal_s)}."
    )


def _explain_server(world: World, chosen: PricedStrategy) -> Iterator[str]:
    if chosen.profile.exchange.transport == "peer-to-peer" or len(chosen.members) == 1:
        return
    if chosen.profile.exchange.merges_fragments:
        yield (
            "Agents send fragments of the model to a server and continue to train, so none "
            f"waits for another. Each sample gives {chosen.option.efficiency:.0%} of the "
            "progress that it gives with all-reduce."
        )
    subset = world.subset(tuple(chosen.members))
    if pairs := subset.cut_off:
        listed = "; ".join(f"{a} and {b}" for a, b in pairs[:MAX_LISTED_PAIRS])
        num_more = len(pairs) - MAX_LISTED_PAIRS
        more = f" and {num_more} more pairs" if num_more > 0 else ""
        yield (
            "The agents use a parameter server, because some cannot connect to each other "
            f"({listed}{more})."
        )
        return
    max_latency_s = max(link.latency_s for link in subset.links)
    yield (
        f"The highest latency is {format_duration(max_latency_s)}. A synchronisation pays it "
        f"twice through a parameter server, and {2 * (len(chosen.members) - 1)} times peer to "
        "peer."
    )


def _explain_fast_link_groups(chosen: PricedStrategy) -> Iterator[str]:
    fast_link_groups = chosen.profile.fast_link_groups
    if fast_link_groups is not None and len(chosen.members) > 1:
        groups = fast_link_groups.worker_groups(tuple(chosen.members))
        listed = "; ".join(map(format_names, groups))
        yield (
            f"The agents form {len(groups)} groups with fast links ({listed}). Each group "
            "averages gradients at every step, and the groups average parameters after several "
            "local steps."
        )


def _compare_longer_rounds(
    world: World, feasible: Sequence[PricedStrategy], chosen: PricedStrategy
) -> Iterator[str]:
    if len(chosen.members) == 1:
        return
    longer = with_more_local_steps(feasible, chosen)
    num_steps = 2 * chosen.profile.steps_per_sync
    if longer is not None:
        is_same_kind = longer.profile.kind == chosen.profile.kind
        steps_text = f"{longer.profile.steps_per_sync} local steps"
        subject = steps_text if is_same_kind else capitalize(strategy_name(longer.option.strategy))
        yield f"{subject} {_describe_tradeoff(chosen.option, longer.option)}."
    elif num_steps * world.batch > world.num_train and not chosen.profile.strategy.is_timed:
        yield (
            f"{num_steps} local steps are too many, because the agents must synchronise at least "
            f"once in an epoch of {world.num_train:,} samples."
        )


def _describe_tradeoff(current: Option, alternative: Option) -> str:
    saved = 1 - current.throughput_per_s / alternative.throughput_per_s
    cost = 1 - alternative.efficiency * alternative.survival / (
        current.efficiency * current.survival
    )
    if saved <= 0:
        return "would save no time"
    return f"would save {saved:.1%} of the time, but lose {cost:.1%} of the progress per sample"


def _explain_left_out(
    world: World, priced: Sequence[PricedStrategy], chosen: PricedStrategy
) -> str:
    shares = chosen.option.shares
    names = [device.name for device in world.devices if device.name not in shares]
    lead = f"{format_names(names)} {'is' if len(names) == 1 else 'are'} left out: "
    if all(world.device(name).max_batch < 1 for name in names):
        return f"{lead}there is not enough memory for the model and one sample."
    feasible = [each for each in priced if not each.option.refused]
    larger = with_more_members(feasible, chosen) or with_more_members(priced, chosen)
    if larger is not None:
        outcome = larger.option.refused or f"would be {_relative_goodput(larger.option, chosen)}"
        return (
            f"{lead}the best plan with more agents, {strategy_name(larger.option.strategy)} on "
            f"{format_names(larger.option.shares)}, {outcome}."
        )
    if world.has_batch_norm and world.batch < MIN_NORMALISED_SAMPLES * (len(shares) + 1):
        return f"{lead}BatchNorm needs about {MIN_NORMALISED_SAMPLES} samples on each agent."
    fastest = min((world.device(name) for name in names), key=lambda device: device.step_s(1))
    others_s = step_s(shares, world.subset(tuple(shares)).devices)
    return (
        f"{lead}{fastest.name} needs {format_duration(fastest.step_s(1))} for a single sample, "
        f"while the others finish their whole step in {format_duration(others_s)}."
    )


def _compare_single_device(
    feasible: Sequence[PricedStrategy], chosen: PricedStrategy
) -> Iterator[str]:
    single = best_single_device(feasible)
    if single is not None:
        (name,) = single.option.shares
        yield f"Training on {name} alone would be {_relative_goodput(single.option, chosen)}."


def _relative_goodput(option: Option, chosen: PricedStrategy) -> str:
    return relative_speed(option.goodput_per_s / chosen.option.goodput_per_s)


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


def _timed_on_most_members(
    feasible: Sequence[PricedStrategy], chosen: PricedStrategy
) -> PricedStrategy | None:
    if not chosen.profile.strategy.is_timed:
        return None
    timed = [each for each in feasible if each.profile.strategy.is_timed]
    return max(timed, key=lambda each: (len(each.members), each.option.goodput_per_s))


def _neighbours(feasible: Sequence[PricedStrategy], chosen: PricedStrategy) -> list[PricedStrategy]:
    neighbours = (
        averaging_every_step(feasible, chosen),
        _with_fewer_local_steps(feasible, chosen),
        with_more_local_steps(feasible, chosen),
        best_single_device(feasible),
        with_more_members(feasible, chosen),
        _timed_on_most_members(feasible, chosen),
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
    nearest = [each for each in same_kind if each.profile.steps_per_sync == next_steps]
    return _best_or_none(nearest or longer_rounds)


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
