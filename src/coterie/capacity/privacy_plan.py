"""Translates a privacy budget into noise, a number of guests, and a measured loss of accuracy."""

from __future__ import annotations

import bisect
import math
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from coterie.config.job import Job
from coterie.config.privacy import Privacy
from coterie.config.yaml_io import read_mapping
from coterie.sync.privacy.accountant import Budget, Releases, budget_of, calibrate, noise_of
from coterie.sync.privacy.ledger import LedgerFile

COSTS_FILE = Path(__file__).with_name("privacy_costs.yaml")  # written by a benchmark
MEASURED_ROUNDS = 30
MEASURED_BATCH = 32
MEASURED_DELTA = 1e-5
SMALL_COST = 0.05  # of accuracy
_MAX_ROUNDS = 2**17


@dataclass(frozen=True)
class MeasuredCost:
    """The mean accuracy on digits with and without privacy."""

    unit: str
    epsilon: float
    guests: int
    accuracy: float
    deviation: float  # between seeds
    without_privacy: float


@dataclass(frozen=True)
class NoisePlan:
    """The noise for a number of guests, or for a number of records of one guest."""

    unit: str
    size: int
    drawn: int  # mean number sampled for one sum
    noise: float
    rounds: int  # rounds that the budget allows


@dataclass(frozen=True)
class PrivacyPlan:
    """The result of `coterie plan --epsilon`."""

    budget: Budget
    noise: list[NoisePlan]
    guests_needed: int  # for a small cost at guest level, on data like digits
    measured: list[MeasuredCost]  # at the nearest epsilon


def plan_privacy(privacy: Privacy, job: Job | None = None) -> PrivacyPlan:
    """Plan the noise for a federated job, or without one for typical sizes and both units."""
    budget = budget_of(privacy)
    costs = [MeasuredCost(**row) for row in read_mapping(COSTS_FILE, "costs")["digits"]]
    nearest = min((c.epsilon for c in costs), key=lambda e: abs(math.log(e / budget.epsilon)))
    # The noise of a mean is that of the sum divided by the number of guests.
    bearable = max(
        calibrate(Budget(cost.epsilon, MEASURED_DELTA), 1.0, 1) / cost.guests
        for cost in costs
        if cost.unit == "guest" and cost.without_privacy - cost.accuracy <= SMALL_COST
    )
    needed = int(float(f"{calibrate(budget, 1.0, 1) / bearable:.2g}"))
    measured = [cost for cost in costs if cost.epsilon == nearest]
    return PrivacyPlan(budget, list(_noise_plans(privacy, job)), needed, measured)


def describe_privacy_plan(plan: PrivacyPlan) -> Iterator[str]:
    """Yield the lines that `coterie plan --epsilon` prints."""
    yield (
        f"Noise for epsilon {plan.budget.epsilon:g} and delta {plan.budget.delta:g}, as a "
        "multiple of the clipping norm:"
    )
    yield (
        f"  {'protects one of':<16}{'sampled':>8}{'rounds':>9}{'in the sum':>12}{'in the mean':>13}"
    )
    for row in plan.noise:
        among = f"{row.size:,} {row.unit}s"
        yield (
            f"  {among:<16}{row.drawn:>8,}{row.rounds:>9,}{row.noise:>12.4g}"
            f"{row.noise / row.drawn:>13.2g}"
        )
    yield ""
    yield (
        f"Accuracy measured on 1,437 digits at epsilon {plan.measured[0].epsilon:g}, after "
        f"{MEASURED_ROUNDS} rounds:"
    )
    yield f"  {'unit':<8}{'guests':>7}{'with privacy':>16}{'without':>9}"
    for cost in plan.measured:
        accuracy = f"{cost.accuracy:.3f} ± {cost.deviation:.3f}"
        yield f"  {cost.unit:<8}{cost.guests:>7,}{accuracy:>16}{cost.without_privacy:>9.3f}"
    yield ""
    yield (
        f"On such data, guest-level privacy needs about {plan.guests_needed:,} guests to lose at "
        f"most {SMALL_COST:g} of accuracy."
    )
    yield "Larger models need more guests. With far fewer, set `privacy.unit: record`."
    yield "Measure your own job with: coterie federate JOB.yaml --simulate"


def _noise_plans(privacy: Privacy, job: Job | None) -> Iterator[NoisePlan]:
    federation = job.federation if job else None
    rounds = math.ceil(job.until.get("rounds", _MAX_ROUNDS)) if job else MEASURED_ROUNDS

    def plan(unit: str, size: int, drawn: int, sums_a_round: int) -> NoisePlan:
        noise = noise_of(privacy, drawn / size, rounds * sums_a_round)
        each = Releases(noise, drawn / size, sums_a_round)
        allowed = _rounds_allowed(budget_of(privacy), each, rounds) if privacy.noise else rounds
        return NoisePlan(unit, size, drawn, noise, allowed)

    if federation is None:
        yield from (plan("guest", size, size, 1) for size in (10, 100, 1000))
    elif privacy.protects_guests:
        yield plan("guest", federation.num_guests, federation.cohort_size, 1)
        return
    batch = job.batch if job else MEASURED_BATCH
    for size in (100, 1000, 10_000):
        steps = federation.num_steps(size, batch) if federation else math.ceil(size / batch)
        yield plan("record", size, min(batch, size), steps)


def _rounds_allowed(budget: Budget, each: Releases, limit: int) -> int:
    ledger = LedgerFile(None, budget)

    def is_too_many(rounds: int) -> bool:
        releases = Releases(each.noise, each.rate, each.count * rounds)
        return rounds > limit or not ledger.allows(releases)

    high = 1
    while not is_too_many(high):  # search upwards, since accounting for many rounds is slow
        high *= 2
    return bisect.bisect_left(range(1, high), True, key=is_too_many)
