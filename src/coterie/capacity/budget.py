"""Finds the machines that are worth renting for a job within an hourly budget.

If there are few combinations, all of them are predicted. Otherwise a local search starts from each
kind of machine by itself.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from itertools import product
from typing import Any

from coterie.capacity.forecast import forecast_world
from coterie.capacity.job_allocation import JobRequest
from coterie.config.cluster import Cluster, MachineSpec
from coterie.errors import JobError
from coterie.runs.log.event_text import format_duration, format_number

TOLERANCE = 0.05  # smaller differences in goodput are within the prediction error
MAX_SETS = 128  # up to this many combinations, the search is exhaustive
NUM_SHOWN = 5  # cheaper alternatives to print

Counts = tuple[int, ...]  # machines of each kind, in the order of the cluster file


@dataclass(frozen=True)
class PricedMachines:
    """A combination of machines with its price and predicted goodput."""

    machines: Mapping[str, int]
    price_per_h: float
    goodput_per_s: float
    strategy: str
    run_s: float | None  # time until the job's first limit on epochs, steps or minutes

    def describe(self) -> str:
        machines = ", ".join(f"{num} × {name}" for name, num in self.machines.items() if num)
        goodput = format_number(self.goodput_per_s)
        return f"{machines} at {self.price_per_h:g} per hour, with a goodput of {goodput} samples/s"


@dataclass(frozen=True)
class BudgetPlan:
    """The cheapest machines that are about as fast as the fastest ones within a budget."""

    budget_per_h: float
    chosen: PricedMachines
    fastest: PricedMachines
    cheaper: tuple[PricedMachines, ...]  # each clearly slower than the one before
    num_compared: int
    is_exhaustive: bool

    def as_dict(self) -> dict[str, Any]:
        """Return the fields of the JSON output."""
        return asdict(self)


def plan_budget(
    cluster: Cluster, request: JobRequest, budget_per_h: float, max_sets: int = MAX_SETS
) -> BudgetPlan:
    """Choose machines within a budget, and raise JobError if no affordable ones can run the job."""
    if not 0 <= budget_per_h < math.inf:
        raise JobError(
            f"--budget must be a finite price per hour of at least 0, but is {budget_per_h}."
        )
    if not any(kind.price_per_h for kind in cluster.machines):
        raise JobError(
            "--budget needs prices. Add `price_per_h` to the machines in the cluster file."
        )
    request.build_world(cluster, None)  # report errors in the cluster file before the search
    search = _Search(cluster, request, budget_per_h)
    is_exhaustive = math.prod(most + 1 for most in search.limits) <= max_sets
    if is_exhaustive:
        search.predict(product(*(range(most + 1) for most in search.limits)))
    else:
        search.predict(search.starts())
        search.improve(_fastest)
        search.improve(_cheapest_of_the_fast)
    if not (offers := search.offers):
        raise JobError(
            f"No machines for {budget_per_h:g} per hour can run the job. {search.refusal} Raise "
            "--budget."
        )
    steps = [_cheapest_of_the_fast(offers)]
    while cheaper := [each for each in offers if each.price_per_h < steps[-1].price_per_h]:
        steps.append(_cheapest_of_the_fast(cheaper))
    chosen, *others = steps
    return BudgetPlan(
        budget_per_h, chosen, _fastest(offers), (*others,), len(offers), is_exhaustive
    )


def describe_budget_plan(plan: BudgetPlan) -> Iterator[str]:
    """Yield the lines that `coterie plan --budget` prints."""
    chosen = plan.chosen

    def compared(other: PricedMachines) -> str:
        change = other.goodput_per_s / chosen.goodput_per_s - 1
        return f"{other.describe()} ({change:+.0%})."

    yield f"Chosen: {chosen.describe()}."
    yield (
        f"Because: this is the cheapest combination within {TOLERANCE:.0%} of the highest goodput "
        f"for {plan.budget_per_h:g} per hour. {'All ' * plan.is_exhaustive}{plan.num_compared} "
        f"combinations were compared{'' if plan.is_exhaustive else ' in a local search'}."
    )
    yield f"Strategy: {chosen.strategy}."
    if chosen.run_s is not None:
        price = chosen.price_per_h * chosen.run_s / 3600
        yield f"Run: at most {format_duration(chosen.run_s)}, at a total cost of {price:,.2f}."
    if plan.fastest != chosen:
        yield f"Not worth the price: {compared(plan.fastest)}"
    every = max(1, math.ceil(len(plan.cheaper) / NUM_SHOWN))
    for offer in reversed(plan.cheaper[::-every]):
        yield f"Cheaper: {compared(offer)}"


def _fastest(offers: Sequence[PricedMachines]) -> PricedMachines:
    return min(offers, key=lambda o: (-o.goodput_per_s, o.price_per_h, sum(o.machines.values())))


def _cheapest_of_the_fast(offers: Sequence[PricedMachines]) -> PricedMachines:
    enough_per_s = (1 - TOLERANCE) * _fastest(offers).goodput_per_s
    fast = [offer for offer in offers if offer.goodput_per_s >= enough_per_s]
    return min(fast, key=lambda o: (o.price_per_h, -o.goodput_per_s, sum(o.machines.values())))


class _Search:
    """The affordable combinations that have been predicted so far."""

    def __init__(self, cluster: Cluster, request: JobRequest, budget_per_h: float) -> None:
        self._cluster = cluster
        self._request = request
        self._budget_per_h = budget_per_h
        self._kinds = cluster.machines
        self._tried: set[Counts] = set()
        self.limits = [_affordable(kind, budget_per_h) for kind in self._kinds]
        self.offers: list[PricedMachines] = []
        self.refusal = f"The cheapest costs {min(kind.price_per_h for kind in self._kinds):g}."

    def predict(self, sets: Iterable[Counts]) -> None:
        for counts in sets:
            exists = all(0 <= num <= most for num, most in zip(counts, self.limits, strict=True))
            is_new = any(counts) and counts not in self._tried
            if exists and is_new and self._price(counts) <= self._budget_per_h:
                self._tried.add(counts)
                try:
                    self.offers.append(self._offer(counts))
                except JobError as error:
                    self.refusal = str(error)

    def starts(self) -> Iterator[Counts]:
        """Yield 1, 2, 4, ... machines of each kind, alone and with free ones, and full budgets."""
        free = tuple(0 if kind.price_per_h else kind.count for kind in self._kinds)
        yield free
        for index, most in enumerate(self.limits):
            for num in (*_doublings(most), most):
                yield _with((0,) * len(free), index, num)
                yield _with(free, index, num)
            filled = _with(free, index, most)
            for other in range(len(free)):
                yield (filled := self._filled(filled, other, self._budget_per_h))

    def improve(self, choose: Callable[[Sequence[PricedMachines]], PricedMachines]) -> None:
        """Predict the neighbours of the best combination until none is better."""
        before = None
        while self.offers and (best := choose(self.offers)) is not before:
            before = best
            self.predict(self._neighbours(tuple(best.machines.values())))

    def _neighbours(self, counts: Counts) -> Iterator[Counts]:
        for index, num in enumerate(counts):
            steps = _doublings(self.limits[index])
            for other_num in (0, *(num + sign * step for step in steps for sign in (1, -1))):
                changed = _with(counts, index, other_num)
                yield changed
                for other in (each for each in range(len(counts)) if each != index):
                    yield self._filled(changed, other, self._budget_per_h)
                    yield self._filled(changed, other, self._price(counts) - 1e-6)

    def _filled(self, counts: Counts, index: int, price_per_h: float) -> Counts:
        """Add as many machines of one kind as the remaining money buys."""
        left = price_per_h - self._price(_with(counts, index, 0))
        return _with(counts, index, _affordable(self._kinds[index], left))

    def _price(self, counts: Counts) -> float:
        return round(sum(n * k.price_per_h for n, k in zip(counts, self._kinds, strict=True)), 9)

    def _offer(self, counts: Counts) -> PricedMachines:
        pairs = list(zip(self._kinds, counts, strict=True))
        names = [name for kind, num in pairs for name in kind.names[:num]]
        world = self._request.build_world(self._cluster, names)
        result = forecast_world(world, self._request.outline)
        option = result.decision.chosen
        run_s = min((each for each in result.until_s.values() if each is not None), default=None)
        machines = {kind.name: num for kind, num in pairs}
        return PricedMachines(
            machines, self._price(counts), option.goodput_per_s, option.strategy, run_s
        )


def _affordable(kind: MachineSpec, price_per_h: float) -> int:
    most = price_per_h / kind.price_per_h + 1e-9 if kind.price_per_h else kind.count
    return int(max(0, min(kind.count, most)))


def _doublings(most: int) -> list[int]:
    return [1 << power for power in range(most.bit_length())]


def _with(counts: Counts, index: int, num: int) -> Counts:
    return (*counts[:index], num, *counts[index + 1 :])
