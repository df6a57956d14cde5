"""Predicts how a job would run on a described cluster and on variants of it."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from coterie.capacity.variants import MIN_NOTABLE_GAIN, Variant, evaluate_variants
from coterie.config.cluster import Cluster
from coterie.planner import explain
from coterie.planner.decide import decide
from coterie.planner.exact import exact_strategies
from coterie.rounds.coordinator.decisions.preferences import refine_first_decision
from coterie.rounds.coordinator.decisions.replanning import with_reachable_quorum
from coterie.rounds.coordinator.state.run_report import decision_to_event
from coterie.runs.log.event_text import format_duration, format_number
from coterie.runs.log.plan_text import capitalize
from coterie.sync.parser import parse
from coterie.sync.strategy import Strategy
from coterie.types import Layout
from coterie.world import Decision, Option, World

LINK_SPEEDUP = 10.0
DEFAULT_CAUSE = "a described cluster"

MakeWorld = Callable[[Cluster], World]


@dataclass(frozen=True)
class JobOutline:
    """The properties of a job that planning needs."""

    layout: Layout
    until: Mapping[str, float]
    requested_strategy: Strategy | None  # None leaves the choice to the planner
    is_exact: bool = False

    def candidates(self, world: World) -> tuple[Strategy, ...] | None:
        """Return the strategies that the job allows, or None if it allows all."""
        if self.requested_strategy:
            return (self.requested_strategy,)
        return exact_strategies(world) if self.is_exact else None


@dataclass(frozen=True)
class Forecast:
    """The plan for a cluster, its predicted times, and the results for its variants."""

    decision: Decision
    epoch_s: float
    until_s: Mapping[str, float | None]  # by key of `until`; None for a metric
    machine_variants: tuple[Variant, ...] = ()  # with one machine more or less of each kind
    link_variants: tuple[Variant, ...] = ()  # with each link, or all of them, sped up

    @property
    def bottleneck(self) -> Variant | None:
        """The link whose speed-up would gain the most, or None if no gain is notable."""
        notable = [each for each in self.link_variants if (each.gain or 0.0) >= MIN_NOTABLE_GAIN]
        return max(notable, key=lambda variant: variant.gain or 0.0, default=None)

    def as_dict(self) -> dict[str, Any]:
        """Return the fields of the JSON output."""
        return {
            "decision": decision_to_event(self.decision),
            "epoch_s": self.epoch_s,
            "until_s": dict(self.until_s),
            "machines": [_variant_fields(variant) for variant in self.machine_variants],
            "roads": [_variant_fields(variant) for variant in self.link_variants],
            "bottleneck": self.bottleneck.what if self.bottleneck else None,
        }


def _variant_fields(variant: Variant) -> dict[str, Any]:
    return {**variant.as_dict("goodput_per_s"), "epoch_s": variant.epoch_s}


def forecast(cluster: Cluster, make_world: MakeWorld, outline: JobOutline) -> Forecast:
    """Plan a job on a described cluster and on its variants.

    `make_world` estimates the job's devices and links on a cluster. Raises JobError if the job
    cannot run on the described one.

    >>> from coterie.config.cluster import ClusterLinks, LinkSpec, MachineSpec
    >>> pc = MachineSpec(name="pc", count=2, overhead_ms=10, per_sample_ms=1)
    >>> cluster = Cluster(machines=[pc], links=ClusterLinks(default=LinkSpec(mbit_per_s=1000)))
    >>> result = forecast(cluster, lambda c: c.world(64, 6_400, 10), JobOutline(
    ...     Layout(("w",), ((10,),)), {"epochs": 3.0}, parse("all-reduce")))
    >>> round(result.epoch_s, 3), round(result.until_s["epochs"], 3)
    (4.6, 13.8)
    >>> [f"{variant.what}: {variant.gain:+.0%}" for variant in result.machine_variants]
    ['one more pc: +28%', 'one pc less: -38%']
    """
    base = forecast_world(make_world(cluster), outline)
    current = base.decision.chosen
    world = base.decision.world

    def evaluate(what: str, other: Cluster) -> Variant:
        option = _decide_at_start(make_world(other), outline).chosen
        gain = option.goodput_per_s / current.goodput_per_s - 1
        return Variant(what, option.goodput_per_s, gain, epoch_s=_epoch_s(option, world))

    has_links = len(current.shares) > 1 or cluster.num_machines > 1
    faster_clusters = cluster.with_faster_links(LINK_SPEEDUP) if has_links else ()
    build_faster = [(what, partial(lambda other: other, other)) for what, other in faster_clusters]
    return replace(
        base,
        machine_variants=evaluate_variants(cluster.one_more_or_less(), evaluate),
        link_variants=evaluate_variants(build_faster, evaluate),
    )


def forecast_world(
    world: World, outline: JobOutline, number: int = 1, cause: str = DEFAULT_CAUSE
) -> Forecast:
    """Plan a job and predict its times, without variants."""
    decision = _decide_at_start(world, outline, number, cause)
    chosen = decision.chosen
    return Forecast(
        decision,
        _epoch_s(chosen, world),
        {key: _until_s(key, limit, chosen, world) for key, limit in outline.until.items()},
    )


def describe_forecast(result: Forecast) -> Iterator[str]:
    """Yield the lines that `coterie plan` prints for one job."""
    event = {"kind": "decision", **decision_to_event(result.decision)}
    lines = explain.describe_decisions(explain.explain([event]))
    yield from lines[:-1]  # without the outcome
    num_train = result.decision.world.num_train
    yield f"Time: {format_duration(result.epoch_s)} per epoch of {num_train:,} samples."
    yield _describe_failures(result.decision)
    for key, seconds in result.until_s.items():
        if seconds is None:
            yield f"Until {key}: this cannot be predicted. Use `coterie simulate` to find out."
        else:
            yield f"Until {key}: {format_duration(seconds)}."
    for variant in result.machine_variants:
        yield f"{capitalize(variant.what)}: {variant.describe(_describe_gain)}."
    yield from _describe_bottleneck(result)


def _decide_at_start(
    world: World, outline: JobOutline, number: int = 1, cause: str = DEFAULT_CAUSE
) -> Decision:
    """Make the decision that a real run would make first."""
    strategy = outline.requested_strategy
    candidates = (with_reachable_quorum(strategy, len(world.devices)),) if strategy else None
    best = decide(world, outline.layout, number, cause, candidates or outline.candidates(world))
    return refine_first_decision(best, outline.layout, strategy)


def _epoch_s(option: Option, world: World) -> float:
    return world.num_train / option.throughput_per_s


def _until_s(key: str, limit: float, option: Option, world: World) -> float | None:
    match key:
        case "epochs":
            return limit * _epoch_s(option, world)
        case "steps":
            return limit / parse(option.strategy).steps_per_sync * option.round_s
        case "minutes":
            return limit * 60
    return None


def _describe_failures(decision: Decision) -> str:
    members = decision.world.subset(tuple(decision.chosen.shares)).devices
    interval_s = 1 / sum(device.failures_per_s for device in members)
    return (
        f"Failures: an agent fails every {format_duration(interval_s)} on average, and the others "
        "take over its samples."
    )


def _describe_gain(variant: Variant) -> str:
    """Describe a variant's goodput, and its time for the same training progress."""
    assert variant.gain is not None
    speedup = max(0.0, 1 + variant.gain)
    duration = f"{1 / speedup:.2f} times as long" if speedup > 1e-3 else "over 1,000 times as long"
    return (
        f"goodput {format_number(variant.value)} samples/s ({variant.gain:+.0%}), so training "
        f"takes {duration}"
    )


def _describe_bottleneck(result: Forecast) -> Iterator[str]:
    bottleneck = result.bottleneck
    if bottleneck is not None:
        yield (
            f"Bottleneck: {bottleneck.what}. With {LINK_SPEEDUP:g} times the speed: "
            f"{_describe_gain(bottleneck)}."
        )
    elif result.link_variants:
        yield (
            f"Bottleneck: not the network. Links {LINK_SPEEDUP:g} times as fast would change "
            "nothing."
        )
