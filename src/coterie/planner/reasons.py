"""Explains a decision in a few sentences with numbers."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace

from coterie.planner import alternatives
from coterie.planner.alternatives import PricedStrategy
from coterie.planner.cost.goodput import ideal_samples_per_s
from coterie.planner.cost.memory import with_strategy_memory
from coterie.planner.listing import format_names, format_shares
from coterie.planner.partition.batch_shares import equal_shares, step_s, uniform_batch
from coterie.planner.partition.pipelines import explain_stages
from coterie.runs.event_text import format_duration
from coterie.sync.groups import Pipeline
from coterie.world import Option, World

MAX_LISTED_PAIRS = 3


def reasons(
    world: World, priced: Sequence[PricedStrategy], chosen: PricedStrategy, lead: str
) -> Iterator[str]:
    """Three to six sentences; fewer if there is only one device."""
    feasible = [each for each in priced if not each.option.refused]
    strategy = chosen.profile.strategy
    yield _describe_choice(world, chosen, lead)
    if strategy.has_local_steps or strategy.pack is not None:
        yield from _compare_every_step(feasible, chosen)
    yield _explain_shares(world, chosen)
    yield from _explain_server(world, chosen)
    yield from _explain_fast_link_groups(chosen)
    yield from _compare_longer_rounds(world, feasible, chosen)
    if len(chosen.members) < len(world.devices):
        yield _explain_left_out(world, priced, chosen)
    elif len(chosen.members) > 1:
        yield from _compare_single_device(feasible, chosen)


def _describe_choice(world: World, chosen: PricedStrategy, lead: str) -> str:
    option, ideal = chosen.option, ideal_samples_per_s(world)
    return (
        f"{lead}{option.strategy} takes {_describe_round(option)}: {option.throughput_per_s:,.0f} "
        f"samples/s, {option.throughput_per_s / ideal:.2f} of the {ideal:,.0f} that all devices "
        "would reach without communication."
    )


def _describe_round(option: Option) -> str:
    overlap = f" ({format_duration(option.hidden_s)} overlapped)" if option.hidden_s > 0 else ""
    return (
        f"{format_duration(option.round_s)} a round, of which {format_duration(option.exchange_s)} "
        f"synchronisation{overlap}"
    )


def _compare_every_step(
    feasible: Sequence[PricedStrategy], chosen: PricedStrategy
) -> Iterator[str]:
    plain = alternatives.averaging_every_step(feasible, chosen)
    if plain is not None:
        yield (
            f"{plain.option.strategy} would synchronise at every step: "
            f"{_describe_round(plain.option)}, and {_relative_goodput(plain.option, chosen)}."
        )


def _explain_shares(world: World, chosen: PricedStrategy) -> str:
    shares = chosen.option.shares
    listed = format_shares(shares)
    devices = with_strategy_memory(world.subset(tuple(shares)), chosen.profile).devices
    pipeline = chosen.profile.worker_grouping
    if isinstance(pipeline, Pipeline) and world.chain:
        crew = pipeline.worker_groups(tuple(shares))[0]
        return explain_stages(replace(pipeline, crew=crew), world)
    if len(devices) == 1:
        return f"One device trains alone ({listed} samples a step), so there is no communication."
    if chosen.profile.has_dynamic_steps:
        return (
            f"All take steps on {uniform_batch(world.batch, devices)} samples, faster devices more "
            f"of them: of {world.batch} samples {listed}."
        )
    equal = equal_shares(world.batch, devices)
    return (
        f"Shares of {listed} samples let all devices finish a step within "
        f"{format_duration(step_s(shares, devices))}; equal shares would take "
        f"{format_duration(step_s(equal, devices))}."
    )


def _explain_server(world: World, chosen: PricedStrategy) -> Iterator[str]:
    if chosen.profile.exchange.transport == "peer-to-peer" or len(chosen.members) == 1:
        return
    if chosen.profile.exchange.merges_fragments:
        yield (
            "Members send fragments to a server and train on, so that none waits for another; "
            f"this strategy keeps {chosen.option.efficiency:.2f} of the progress per sample."
        )
    subset = world.subset(tuple(chosen.members))
    if pairs := subset.cut_off:
        listed = "; ".join(f"{a} and {b}" for a, b in pairs[:MAX_LISTED_PAIRS])
        num_more = len(pairs) - MAX_LISTED_PAIRS
        more = f" and {num_more} more pairs" if num_more > 0 else ""
        yield f"Some members cannot connect to each other ({listed}{more}): they use a server."
        return
    max_latency_s = max(link.latency_s for link in subset.links)
    yield (
        f"The highest latency is {format_duration(max_latency_s)}: a synchronisation takes it "
        f"twice through a server, and {2 * (len(chosen.members) - 1)} times from peer to peer."
    )


def _explain_fast_link_groups(chosen: PricedStrategy) -> Iterator[str]:
    fast_link_groups = chosen.profile.fast_link_groups
    if fast_link_groups is not None and len(chosen.members) > 1:
        groups = fast_link_groups.worker_groups(tuple(chosen.members))
        listed = "; ".join(map(format_names, groups))
        yield (
            f"There are {len(groups)} groups with fast links ({listed}): "
            "gradients are averaged inside a group at every step, parameters between groups after "
            "several local steps."
        )


def _compare_longer_rounds(
    world: World, feasible: Sequence[PricedStrategy], chosen: PricedStrategy
) -> Iterator[str]:
    if len(chosen.members) == 1:
        return
    longer = alternatives.with_more_local_steps(feasible, chosen)
    num_steps = 2 * chosen.profile.steps_per_sync
    if longer is not None:
        is_same_kind = longer.profile.kind == chosen.profile.kind
        steps_text = f"{longer.profile.steps_per_sync} local steps"
        subject = steps_text if is_same_kind else longer.option.strategy
        yield f"{subject} {_describe_tradeoff(chosen.option, longer.option)}."
    elif num_steps * world.batch > world.num_train:
        yield (
            f"{num_steps} local steps would exceed a data epoch of {world.num_train:,} samples: "
            "members would not synchronise in it."
        )


def _describe_tradeoff(current: Option, alternative: Option) -> str:
    saved = 1 - current.throughput_per_s / alternative.throughput_per_s
    cost = 1 - alternative.efficiency * alternative.survival / (
        current.efficiency * current.survival
    )
    if saved <= 0:
        return "would save no time"
    return (
        f"would save {100 * saved:.1f} % of the time, but cost {100 * cost:.1f} % of the progress"
    )


def _explain_left_out(
    world: World, priced: Sequence[PricedStrategy], chosen: PricedStrategy
) -> str:
    shares = chosen.option.shares
    names = [device.name for device in world.devices if device.name not in shares]
    lead = f"{format_names(names)} {'is' if len(names) == 1 else 'are'} left out: "
    if all(world.device(name).max_batch < 1 for name in names):
        return f"{lead}the model and a sample do not fit into the memory there."
    feasible = [each for each in priced if not each.option.refused]
    larger = alternatives.with_more_members(feasible, chosen) or alternatives.with_more_members(
        priced, chosen
    )
    if larger is not None:
        outcome = larger.option.refused or f"would reach {_relative_goodput(larger.option, chosen)}"
        return (
            f"{lead}the best option with more devices, {larger.option.strategy} on "
            f"{format_names(larger.option.shares)}, {outcome}."
        )
    fastest = min((world.device(name) for name in names), key=lambda device: device.step_s(1))
    others_s = step_s(shares, world.subset(tuple(shares)).devices)
    return (
        f"{lead}a step on a single sample takes {fastest.name} "
        f"{format_duration(fastest.step_s(1))}, the others finish theirs within "
        f"{format_duration(others_s)}."
    )


def _compare_single_device(
    feasible: Sequence[PricedStrategy], chosen: PricedStrategy
) -> Iterator[str]:
    single = alternatives.best_single_device(feasible)
    if single is not None:
        (name,) = single.option.shares
        yield f"{name} alone would reach {_relative_goodput(single.option, chosen)}."


def _relative_goodput(option: Option, chosen: PricedStrategy) -> str:
    return f"{option.goodput_per_s / chosen.option.goodput_per_s:.2f} of the chosen goodput"
