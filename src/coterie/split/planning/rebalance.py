"""Decides from measured step times whether to move blocks between the stages of a training run.

The agents, their order and the size of micro-batches stay the same, because the measurements say
little about other choices. Only the cuts and the shares of the pipelines change.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise, takewhile
from statistics import median

from coterie.model_split import ModelSize, Shard, SplitPlan, StageMachine, Training
from coterie.split.planning.plan import Search
from coterie.split.planning.reasons import describe_stages

MIN_PERIODS = 3  # in a row, in each of which the new plan must be faster
MAX_PERIODS = 192
MIN_SAVING = 0.04  # of the time of a step
PAYBACK_FACTOR = 2.0  # The expected saving must be this multiple of the cost of moving.
HORIZON_FACTOR = 30.0  # An imbalance is expected to last this many times as long as it has lasted.
NUM_DONORS = 3  # the slowest stages, from which the search tries to take a block

Slowdowns = Mapping[str, float]  # the measured time of each agent, divided by its predicted time


@dataclass(frozen=True)
class Period:
    """The measurements of some consecutive steps."""

    seconds: float
    num_steps: int
    token_s: Mapping[str, float]  # that each agent has computed per token


@dataclass(frozen=True)
class Evidence:
    """What a run knows about its current plan, and about the cost of leaving it."""

    periods: Sequence[Period]  # the newest last
    move_s: float  # for which training would pause
    remaining_s: float
    num_attempts: int = 0  # Each earlier attempt doubles the periods that the next one needs.


@dataclass(frozen=True)
class Rebalanced:
    """A better plan, and the speeds for which it was made."""

    plan: SplitPlan
    slowdowns: Slowdowns


def calibrated(machines: Sequence[StageMachine], slowdowns: Slowdowns) -> list[StageMachine]:
    """Correct the speeds of machines. Those that have not trained get the typical correction."""
    typical = median(slowdowns.values() or [1.0])
    factors = (slowdowns.get(each.name, typical) for each in machines)
    return [
        replace(each, flops_per_s=each.flops_per_s / f, read_bytes_per_s=each.read_bytes_per_s / f)
        for each, f in zip(machines, factors, strict=True)
    ]


def rebalance(
    size: ModelSize,
    work: Training,
    machines: Sequence[StageMachine],
    plan: SplitPlan,
    evidence: Evidence,
) -> Rebalanced | None:
    """Return a plan that fits into memory and is worth the move, or None to keep `plan`."""
    num_needed = min(MAX_PERIODS, MIN_PERIODS << evidence.num_attempts)
    cuts = _Cuts(size, work, machines, plan)
    recent = evidence.periods[-num_needed:]
    if len(recent) < num_needed or not cuts.still_fit:
        return None
    token_s = {name: median(each.token_s[name] for each in recent) for name in recent[0].token_s}
    best = cuts.best(token_s)
    savings = (cuts.saving(best, period) for period in reversed(evidence.periods))
    lasting = list(takewhile(lambda saving: saving >= MIN_SAVING, savings))
    if len(lasting) < num_needed:
        return None
    observed_s = sum(each.seconds for each in evidence.periods[-len(lasting) :])
    horizon_s = min(evidence.remaining_s, HORIZON_FACTOR * observed_s)
    saving = median(lasting[:num_needed])
    if saving * horizon_s < PAYBACK_FACTOR * evidence.move_s:
        return None
    times = ", ".join(f"{s * plan.micro_tokens:.3g} s on {name}" for name, s in token_s.items())
    reasons = (
        f"A micro-batch took {times}. The imbalance has lasted for {observed_s:.0f} s.",
        f"The new plan should shorten a step by {saving:.0%}, which saves {saving * horizon_s:.0f} "
        f"s in the next {horizon_s:.0f} s. Moving takes about {evidence.move_s:.0f} s.",
        *describe_stages(best, machines),
    )
    return Rebalanced(replace(best, reasons=reasons), cuts.slowdowns(token_s))


class _Cuts:
    """Compares the ways to cut a model for the agents of one plan."""

    def __init__(
        self, size: ModelSize, work: Training, machines: Sequence[StageMachine], plan: SplitPlan
    ) -> None:
        self._search = Search(size, work)
        self._plan = plan
        self._machines = machines
        self._valid = list(size.cuts)
        self._predicted_s = self._search.stage_seconds(plan, machines)
        self.still_fit = self._search.with_shards(plan, machines, plan.shards) is not None

    def slowdowns(self, token_s: Mapping[str, float]) -> Slowdowns:
        # A stage without any weights has no predicted time that could be corrected.
        known = ((name, seconds) for name, seconds in self._predicted_s.items() if seconds)
        return {name: token_s[name] * self._plan.micro_tokens / each_s for name, each_s in known}

    def saving(self, other: SplitPlan, period: Period) -> float:
        """Return the fraction of a period that another plan would have saved."""
        machines = calibrated(self._machines, self.slowdowns(period.token_s))
        old_s, new_s = (self._search.step_s(each, machines) for each in (self._plan, other))
        return (old_s - new_s) / max(old_s, period.seconds / period.num_steps)

    def best(self, token_s: Mapping[str, float]) -> SplitPlan:
        """Balance the stages, and then move single blocks for as long as that shortens a step."""
        machines = calibrated(self._machines, self.slowdowns(token_s))

        def fastest(*candidates: Sequence[Shard] | None) -> SplitPlan:
            plans = (self._search.with_shards(self._plan, machines, each) for each in candidates)
            return max(filter(None, plans), key=lambda plan: plan.tokens_per_s)

        best = fastest(self._plan.shards, None)
        while (better := fastest(best.shards, *self._moves(best, machines))) != best:
            best = better
        return best

    def _moves(self, plan: SplitPlan, machines: Sequence[StageMachine]) -> Iterator[list[Shard]]:
        """Yield the shards in which a slow stage has one block less, and another has one more."""
        seconds = self._search.stage_seconds(plan, machines)
        stages = range(len(plan.shards))
        slowest = sorted(stages, key=lambda n: -max(seconds[r[n].agent] for r in plan.pipelines))
        stops = [self._valid.index(shard.stop) for shard in plan.shards]
        for donor in slowest[:NUM_DONORS]:
            for taker in stages if plan.shards[donor].blocks else ():
                moved = (self._valid[stops[n] - (n >= donor) + (n >= taker)] for n in stages)
                spans = enumerate(pairwise([0, *moved]))
                yield [Shard(start, stop, n == stages[-1]) for n, (start, stop) in spans]
