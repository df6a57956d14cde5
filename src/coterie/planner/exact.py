"""Decides whether a strategy equals training on one machine, and says why if it does not."""

from __future__ import annotations

from coterie.errors import JobError
from coterie.planner.candidates import candidate_strategies
from coterie.sync.exchange import Reduce
from coterie.sync.groups import Pipeline
from coterie.sync.outer_optimizers import Outer
from coterie.sync.strategy import Strategy
from coterie.sync.transforms import Every
from coterie.world import World

PLAIN_MEANS = (Reduce(), Reduce(transport="server"))


def is_exact(strategy: Strategy) -> bool:
    """Return whether every step applies the gradient of the whole batch, with any agents."""
    return all(transform in PLAIN_MEANS for transform in strategy.transforms)


def exact_strategies(world: World) -> tuple[Strategy, ...]:
    """List the exact strategies among those that `auto` considers."""
    return tuple(filter(is_exact, candidate_strategies(world)))


def check_exact(strategy: Strategy) -> None:
    """Raise JobError for a strategy that a job with `exact` cannot use."""
    if not is_exact(strategy):
        raise JobError(
            f"The strategy {strategy} does not equal training on one machine. Remove `exact`, or "
            "use the strategy `auto` or `all-reduce`."
        )


def approximation_notice(strategy: Strategy, num_members: int) -> str:
    """Return the sentence that announces an approximate choice of `auto`, or "" for an exact one.

    >>> from coterie.sync.parser import parse
    >>> approximation_notice(parse("local-sgd(8)"), 2)
    '`auto` uses local steps to save time, so the result only approximates training on one ...'
    >>> approximation_notice(parse("local-sgd(8)"), 1)
    ''
    """
    only_averages = all(
        isinstance(each, Every | Pipeline) or each in (*PLAIN_MEANS, Outer(1.0))
        for each in strategy.transforms
    )
    num_per_replica = strategy.min_members if isinstance(strategy.worker_grouping, Pipeline) else 1
    if is_exact(strategy) or (only_averages and num_members < 2 * num_per_replica):
        return ""
    causes = ["local steps"] * strategy.has_local_steps + ["compression"] * bool(strategy.codec)
    return (
        f"`auto` uses {' and '.join(causes)} to save time, so the result only approximates "
        "training on one machine (--exact prevents this)."
    )
