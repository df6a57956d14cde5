"""Says how many machines of each kind pay off for a job, at a price an hour.

Few sets are all predicted. Of many, each kind by itself is, then the neighbours of the best.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from itertools import product
from typing import Any

from coterie.capacity.forecast import forecast_world
from coterie.capacity.job_allocation import JobRequest
from coterie.config.cluster import Cluster
from coterie.config.cluster_schema import MachineSpec
from coterie.errors import JobError
from coterie.runs.event_text import format_duration, format_number

TOLERANCE = 0.05  # of goodput, which predictions cannot tell apart
MAX_SETS = 128  # that are all predicted
NUM_SHOWN = 5  # cheaper sets

Counts = tuple[int, ...]  # of each kind, in the order of the cluster file


@dataclass(frozen=True)
class Offer:
    """Machines, their price, and what they are predicted to reach."""

    machines: Mapping[str, int]
    price_per_h: float
    goodput_per_s: float
    strategy: str
    run_s: float | None  # until the first limit of the job that is no metric

    def describe(self) -> str:
        """Machines, price and goodput."""
        machines = ", ".join(f"{num} × {name}" for name, num in self.machines.items() if num)
        goodput = format_number(self.goodput_per_s)
        return f"{machines} for {self.price_per_h:g} an hour: goodput {goodput} samples/s"


@dataclass(frozen=True)
class BudgetPlan:
    """The cheapest machines that are about as fast as any within a budget."""

    budget_per_h: float
    chosen: Offer
    fastest: Offer
    cheaper: tuple[Offer, ...]  # each clearly slower than the one before
    num_compared: int
    is_exhaustive: bool

    def as_dict(self) -> dict[str, Any]:
        """The fields of the JSON output."""
        return asdict(self)


def plan_budget(
    cluster: Cluster, request: JobRequest, budget_per_h: float, max_sets: int = MAX_SETS
) -> BudgetPlan:
    """Choose among a cluster's machines; JobError if none that can run the job are affordable."""
    if not 0 <= budget_per_h < math.inf:
        raise JobError(
            f"expected a --budget of 0 or more an hour, found {budget_per_h}; correct it"
        )
    if not any(kind.price_per_h for kind in cluster.machines):
        raise JobError("expected prices for --budget, found none; add price_per_h to the machines")
    request.build_world(cluster, None)  # a mistake in the file is not just a set that cannot run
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
            f"expected machines for {budget_per_h:g} an hour that can run the job, found none "
            f"({search.refusal}); raise --budget"
        )
    steps = [_cheapest_of_the_fast(offers)]
    while cheaper := [each for each in offers if each.price_per_h < steps[-1].price_per_h]:
        steps.append(_cheapest_of_the_fast(cheaper))
    chosen, *others = steps
    return BudgetPlan(
        budget_per_h, chosen, _fastest(offers), (*others,), len(offers), is_exhaustive
    )


def describe_budget_plan(plan: BudgetPlan) -> Iterator[str]:
    """A plan in sentences."""
    chosen = plan.chosen

    def compared(other: Offer) -> str:
        change = other.goodput_per_s / chosen.goodput_per_s - 1
        return f"{other.describe()} ({100 * change:+.0f} %)."

    yield f"Chosen: {chosen.describe()}."
    yield (
        f"Because: they are the cheapest within {100 * TOLERANCE:g} % of the highest goodput for "
        f"{plan.budget_per_h:g} an hour, of {'all ' * plan.is_exhaustive}{plan.num_compared} sets"
        f"{'' if plan.is_exhaustive else ' that a search has tried'}."
    )
    yield f"Strategy: {chosen.strategy}."
    if chosen.run_s is not None:
        price = chosen.price_per_h * chosen.run_s / 3600
        yield f"Run: at most {format_duration(chosen.run_s)}, for {price:,.2f}."
    if plan.fastest != chosen:
        yield f"Does not pay: {compared(plan.fastest)}"
    every = max(1, math.ceil(len(plan.cheaper) / NUM_SHOWN))
    for offer in reversed(plan.cheaper[::-every]):
        yield f"Cheaper: {compared(offer)}"


def _fastest(offers: Sequence[Offer]) -> Offer:
    return min(offers, key=lambda o: (-o.goodput_per_s, o.price_per_h, sum(o.machines.values())))


def _cheapest_of_the_fast(offers: Sequence[Offer]) -> Offer:
    enough_per_s = (1 - TOLERANCE) * _fastest(offers).goodput_per_s
    fast = [offer for offer in offers if offer.goodput_per_s >= enough_per_s]
    return min(fast, key=lambda o: (o.price_per_h, -o.goodput_per_s, sum(o.machines.values())))


class _Search:
    """The affordable sets that have been predicted."""

    def __init__(self, cluster: Cluster, request: JobRequest, budget_per_h: float) -> None:
        self._cluster, self._request, self._budget_per_h = cluster, request, budget_per_h
        self._kinds = cluster.machines
        self._tried: set[Counts] = set()
        self.limits = [_affordable(kind, budget_per_h) for kind in self._kinds]
        self.offers: list[Offer] = []
        self.refusal = f"the cheapest costs {min(kind.price_per_h for kind in self._kinds):g}"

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
        """1, 2, 4 and so on of each kind: alone, with what is free, and with all that is left."""
        free = tuple(0 if kind.price_per_h else kind.count for kind in self._kinds)
        yield free
        for index, most in enumerate(self.limits):
            for num in (*_doublings(most), most):
                yield _with((0,) * len(free), index, num)
                yield _with(free, index, num)
            filled = _with(free, index, most)
            for other in range(len(free)):
                yield (filled := self._filled(filled, other, self._budget_per_h))

    def improve(self, choose: Callable[[Sequence[Offer]], Offer]) -> None:
        """Predict the neighbours of the best set until none is better."""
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
        """With as many of one kind as the others leave money for."""
        left = price_per_h - self._price(_with(counts, index, 0))
        return _with(counts, index, _affordable(self._kinds[index], left))

    def _price(self, counts: Counts) -> float:
        return round(sum(n * k.price_per_h for n, k in zip(counts, self._kinds, strict=True)), 9)

    def _offer(self, counts: Counts) -> Offer:
        pairs = list(zip(self._kinds, counts, strict=True))
        names = [name for kind, num in pairs for name in kind.names[:num]]
        world = self._request.build_world(self._cluster, names)
        result = forecast_world(world, self._request.outline)
        option = result.decision.chosen
        run_s = min((each for each in result.until_s.values() if each is not None), default=None)
        machines = {kind.name: num for kind, num in pairs}
        return Offer(machines, self._price(counts), option.goodput_per_s, option.strategy, run_s)


def _affordable(kind: MachineSpec, price_per_h: float) -> int:
    most = price_per_h / kind.price_per_h + 1e-9 if kind.price_per_h else kind.count
    return int(max(0, min(kind.count, most)))


def _doublings(most: int) -> list[int]:
    return [1 << power for power in range(most.bit_length())]


def _with(counts: Counts, index: int, num: int) -> Counts:
    return (*counts[:index], num, *counts[index + 1 :])
