"""Makes plans that do not depend on measurements, and checks whether a strategy suits a job."""

from __future__ import annotations

from collections.abc import Sequence

from coterie.config.job import Job
from coterie.config.support import unsupported
from coterie.errors import JobError, StrategyError
from coterie.planner.cost.goodput import predict
from coterie.planner.listing import format_shares
from coterie.sync.groups import Pipeline, WorkerGrouping
from coterie.sync.strategy import Strategy
from coterie.sync.transforms import Only
from coterie.types import Layout
from coterie.world import Decision, World


def check_script_strategy(strategy: Strategy) -> None:
    """Raise StrategyError for a strategy that a user's own training loop cannot follow."""
    is_scored = strategy.exchange.weighted == "score"  # a script need not report losses
    if is_scored or isinstance(strategy.worker_grouping, Pipeline):
        raise StrategyError(unsupported("script/strategy", str(strategy)))


def check_deterministic(strategy: Strategy) -> None:
    """Raise JobError for a strategy whose result depends on timing or on secret random numbers."""
    features = {
        "asynchronous": strategy.exchange.asynchronous,
        "quorum": bool(strategy.exchange.quorum),
        "dynamic": strategy.has_dynamic_steps or strategy.is_timed,
        "overlap": bool(strategy.overlap),
        "noise": strategy.has_secret_noise,
    }
    for feature, is_used in features.items():
        if is_used:
            raise JobError(unsupported(f"deterministic/{feature}"))


def check_owner_strategy(job: Job, strategy: Strategy) -> None:
    """Raise an error if a strategy cannot synchronise the heads of tasks that have owners."""
    if not job.has_owners:
        return
    if strategy.is_timed:
        raise StrategyError(unsupported("timed/place"))
    shares_some = any(isinstance(transform, Only) for transform in strategy.transforms)
    features = {
        "asynchronous": strategy.exchange.asynchronous,
        "noise": shares_some and strategy.has_secret_noise,
        "groups": shares_some and isinstance(strategy.worker_grouping, WorkerGrouping),
    }
    for feature, is_used in features.items():
        if is_used:
            raise StrategyError(unsupported(f"place/{feature}", str(strategy)))
    if "equal" in job.baselines:
        raise JobError(unsupported("place/equal"))


def fixed_shares(
    batch: int, members: Sequence[str], speeds: Sequence[float] | None
) -> dict[str, int]:
    """Divide a batch in proportion to the given speeds. Agents without a speed count as 1.

    >>> fixed_shares(64, ["agent-0", "agent-1", "agent-2"], [4.0, 2.0, 1.0])
    {'agent-0': 37, 'agent-1': 18, 'agent-2': 9}
    >>> fixed_shares(8, ["a", "b", "c"], None)
    {'a': 3, 'b': 3, 'c': 2}
    """
    given_speeds = {f"agent-{i}": speed for i, speed in enumerate(speeds or ())}
    member_speeds = {name: given_speeds.get(name, 1.0) for name in members}
    exact = {
        name: batch * speed / sum(member_speeds.values()) for name, speed in member_speeds.items()
    }
    shares = {name: max(1, int(part)) for name, part in exact.items()}
    by_remainder = sorted(exact, key=lambda name: shares[name] - exact[name])
    for name in by_remainder[: max(0, batch - sum(shares.values()))]:
        shares[name] += 1
    while sum(shares.values()) > batch:  # to give at least one sample to each member
        shares[max(shares, key=lambda name: shares[name])] -= 1
    return shares


def fixed_decision(
    world: World,
    layout: Layout,
    number_and_cause: tuple[int, str],
    strategy: Strategy,
    speeds: Sequence[float] | None,
) -> Decision:
    """Plan the requested strategy on all agents, with fixed batch shares."""
    names = [device.name for device in world.devices]
    if len(names) < strategy.min_members:
        raise JobError(
            f"{strategy!r} needs at least {strategy.min_members} agents, but the run has "
            f"{len(names)}. Start more agents, or choose another strategy."
        )
    shares = fixed_shares(world.batch, names, speeds)
    option = predict(world, layout, strategy, shares)
    number, cause = number_and_cause
    kind = "in proportion to agents.speeds" if speeds else "equal"
    return Decision(
        number=number,
        cause=cause,
        world=world,
        chosen=option,
        reasons=(
            f"As requested, {option.strategy} runs with fixed batch sizes that are {kind} "
            f"({format_shares(shares)}). Measurements are ignored, so that the run can be "
            "repeated bit for bit.",
        ),
    )
