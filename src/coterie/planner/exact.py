"""Chooses strategies that equal training on one machine, and says when a strategy does not."""

from __future__ import annotations

import math
from dataclasses import replace

from coterie.errors import JobError
from coterie.planner.candidates import candidate_strategies
from coterie.planner.decide import AS_REQUESTED, decide
from coterie.sync.exchange import Reduce
from coterie.sync.groups import Pipeline
from coterie.sync.outer_optimizers import Outer
from coterie.sync.strategy import Strategy
from coterie.sync.transforms import Every
from coterie.types import Layout
from coterie.world import Decision, World

PLAIN_MEANS = (Reduce(), Reduce(transport="server"))
MAX_SILENT_GAP = 0.02  # of the held-out loss
GAP_FACTORS = 0.04, 0.11  # of a fine-tuning, and of two classifiers
MIN_SCRIPT_GAIN = 0.5  # relative goodput for which `auto` changes how a script optimises
MIN_SCRIPT_SAVING_S = 5.0  # that this must also save, because a short wait is not worth a result
SCALED_NOTICE = (
    "`auto` takes local steps with a scaled learning rate, and enlarges the batch while the "
    "measured drift shows no loss of quality. The result approximates training on one machine "
    "(--exact prevents this)."
)


def is_exact(strategy: Strategy) -> bool:
    """Return whether every step applies the gradient of the whole batch, with any agents."""
    return all(transform in PLAIN_MEANS for transform in strategy.transforms)


def exact_strategies(world: World) -> tuple[Strategy, ...]:
    """List the exact strategies among those that `auto` considers."""
    return tuple(filter(is_exact, candidate_strategies(world)))


def decide_exactly(world: World, layout: Layout, number: int, cause: str) -> Decision:
    """Choose the best option that equals training on one machine."""
    decision = decide(world, layout, number, cause, exact_strategies(world))
    first = decision.reasons[0].replace(AS_REQUESTED, "To stay exact, ")
    return replace(decision, reasons=(first, *decision.reasons[1:]))


def prefer_exact(best: Decision, layout: Layout, num_samples: float) -> Decision:
    """Replace a script's plan with an exact one, unless that would be much slower.

    A script's steps, schedule and early stopping were tuned on one machine. It does not train for
    longer to make up for an approximate strategy, and so it would end with a worse model.
    `num_samples` is the number that the script is known to train on in all.
    """
    exact = decide_exactly(best.world, layout, best.number, best.cause)
    gain = best.chosen.goodput_per_s / exact.chosen.goodput_per_s - 1
    saving_s = num_samples / exact.chosen.goodput_per_s - num_samples / best.chosen.goodput_per_s
    if gain >= MIN_SCRIPT_GAIN and saving_s >= MIN_SCRIPT_SAVING_S:
        return best
    if gain <= 0:
        return exact
    reason = (
        f"{best.chosen.strategy} is predicted to gain {gain:.0%} and to save {saving_s:.1f} s, but "
        "`auto` uses an approximate strategy for a script only if it gains at least "
        f"{MIN_SCRIPT_GAIN:.0%} and saves {MIN_SCRIPT_SAVING_S:.0f} s."
    )
    return replace(exact, reasons=(*exact.reasons, reason))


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
    if strategy.is_scaled:
        return SCALED_NOTICE
    causes = ["local steps"] * strategy.has_local_steps + ["compression"] * bool(strategy.codec)
    return (
        f"`auto` uses {' and '.join(causes)} to save time, so the result only approximates "
        "training on one machine (--exact prevents this)."
    )


def quality_notice(efficiency: float) -> str:
    """Return the sentences that announce a higher loss, or "" if it should stay within 2%.

    >>> quality_notice(0.6)
    "This plan may end with a held-out loss 3% to 8% above one machine's. To match it, ..."
    >>> quality_notice(0.9)
    ''
    """
    extra_epochs = 1 / efficiency - 1
    low, high = (factor * math.log1p(extra_epochs / efficiency**0.75) for factor in GAP_FACTORS)
    if (low + high) / 2 <= MAX_SILENT_GAP:
        return ""
    return (
        f"This plan may end with a held-out loss {low:.0%} to {high:.0%} above one machine's. "
        f"To match it, train for about {1 / efficiency:.1f} times as many epochs, or pass --exact."
    )
