"""Distributes requests among device, edge and cloud to minimise the mean response time.

Let λ be the total request rate. A site gets the fraction p of it, and has the service rate μ and
the transfer time c:

    no_load_s  = Σ pᵢ · (1 / μᵢ + cᵢ)
    expected_s = Σ pᵢ · (1 / (μᵢ − λpᵢ) + cᵢ)

Without load, the time is linear in p, so a single site is best. With load, each site is an M/M/1
queue. At the optimum, all sites in use have the same marginal cost ν = μ / (μ − λp)² + c.

With h = μ · (ν − c) − 1, a site serves λp = μ · h / (√(1 + h) · (1 + √(1 + h))), and its spare
capacity is μ / √(1 + h). This form is numerically stable at any load.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from coterie.errors import JobError

MAX_SERVED_PER_S = 1e100  # so that sums and products stay finite


@dataclass(frozen=True)
class ServingSite:
    """A machine that can serve requests, or several identical ones."""

    name: str
    served_per_s: float  # μ: requests per second that one site can serve
    transfer_s: float = 0.0  # c: seconds of a request's data transfers; infinite if unreachable
    num_sites: int = 1  # identical sites, which share the requests evenly

    @property
    def unloaded_s(self) -> float:
        """The response time of a request that does not queue."""
        return 1 / self.served_per_s + self.transfer_s


@dataclass(frozen=True)
class Offloading:
    """Each site's fraction of the requests, and the predicted response times."""

    fractions: Mapping[str, float]
    expected_s: float  # waiting included
    no_load_s: float  # without waiting


def offload(sites: Sequence[ServingSite], requests_per_s: float) -> Offloading:
    """Distribute requests to minimise the mean response time.

    Raises JobError unless the sites' total capacity exceeds the request rate.

    >>> device, cloud = ServingSite("device", 5.0), ServingSite("cloud", 100.0, transfer_s=0.25)
    >>> {name: round(part, 2) for name, part in offload([device, cloud], 10.0).fractions.items()}
    {'device': 0.06, 'cloud': 0.94}
    >>> offload([device, cloud], 0.0).fractions
    {'device': 1.0, 'cloud': 0.0}
    """
    _check_sites(sites, requests_per_s)
    reachable = [site for site in sites if math.isfinite(site.transfer_s)]
    fastest = min(reachable, key=lambda site: site.unloaded_s)
    if requests_per_s == 0:
        fractions = {site.name: float(site is fastest) for site in sites}
        return Offloading(fractions, fastest.unloaded_s, fastest.unloaded_s)
    excess_cost_s = _excess_cost_s(reachable, fastest.unloaded_s, requests_per_s)
    served, spare = _served_and_spare(reachable, fastest.unloaded_s, excess_cost_s)
    total = math.fsum(served)
    used = dict(zip((site.name for site in reachable), served, strict=True))
    fractions = {site.name: used.get(site.name, 0.0) / total for site in sites}
    expected_s = math.fsum(
        site_served / total * (site.num_sites / site_spare + site.transfer_s)
        for site, site_served, site_spare in zip(reachable, served, spare, strict=True)
    )
    return Offloading(fractions, expected_s, no_load_s(reachable, fractions))


def no_load_s(sites: Sequence[ServingSite], fractions: Mapping[str, float]) -> float:
    """Return the mean response time without queueing.

    >>> no_load_s([ServingSite("device", 5.0), ServingSite("cloud", 100.0, 0.5)], {"device": 1.0})
    0.2
    """
    used = [site for site in sites if fractions.get(site.name)]
    return math.fsum(fractions[site.name] * site.unloaded_s for site in used)


def expected_s(
    sites: Sequence[ServingSite], fractions: Mapping[str, float], requests_per_s: float
) -> float:
    """Return the mean response time with queueing, which is infinite if a site is overloaded.

    >>> sites = [ServingSite("device", 5.0), ServingSite("cloud", 100.0, 0.5)]
    >>> expected_s(sites, {"device": 1.0}, 4.0)
    1.0
    """
    used = [site for site in sites if fractions.get(site.name)]
    spare = {
        site.name: site.served_per_s - requests_per_s * fractions[site.name] / site.num_sites
        for site in used
    }
    if min(spare.values(), default=0.0) <= 0:
        return math.inf
    return math.fsum(
        fractions[site.name] * (1 / spare[site.name] + site.transfer_s) for site in used
    )


def _excess_cost_s(sites: Sequence[ServingSite], fastest_s: float, requests_per_s: float) -> float:
    """Find the marginal cost that serves all requests, relative to the fastest unloaded time."""
    spare_per_s = math.fsum(
        (*(site.num_sites * site.served_per_s for site in sites), -requests_per_s)
    )

    def is_enough(excess_cost_s: float) -> bool:
        served, spare = _served_and_spare(sites, fastest_s, excess_cost_s)
        # Compare the smaller quantity, which has less rounding error.
        if requests_per_s < spare_per_s:
            return math.fsum(served) >= requests_per_s
        return math.fsum(spare) <= spare_per_s

    return _smallest_enough(is_enough, fastest_s)


def _smallest_enough(is_enough: Callable[[float], bool], guess: float) -> float:
    """Find the smallest positive float for which a monotonic predicate holds."""
    low = high = guess
    while not is_enough(high):
        low, high = high, 2 * high
    while low > 0 and is_enough(low):
        low, high = low / 2, low
    while low < (middle := low + (high - low) / 2) < high:
        low, high = (low, middle) if is_enough(middle) else (middle, high)
    return high


def _served_and_spare(
    sites: Sequence[ServingSite], fastest_s: float, excess_cost_s: float
) -> tuple[list[float], list[float]]:
    """Return the requests per second that each site serves, and its spare capacity."""
    served = []
    spare = []
    for site in sites:
        h = max(0.0, site.served_per_s * (excess_cost_s - (site.unloaded_s - fastest_s)))
        root = math.sqrt(1 + h)
        served.append(site.num_sites * site.served_per_s * h / (root * (1 + root)))
        spare.append(site.num_sites * site.served_per_s / root)
    return served, spare


def _check_sites(sites: Sequence[ServingSite], requests_per_s: float) -> None:
    if not sites:
        raise JobError("There is no site that can serve requests. Add a device.")
    names = [site.name for site in sites]
    if duplicates := {name for name in names if names.count(name) > 1}:
        raise JobError(
            f"Several sites are named {', '.join(sorted(duplicates))}. Give each a unique name."
        )
    for site in sites:
        if not 0 < site.served_per_s < MAX_SERVED_PER_S:
            raise JobError(
                f"The service rate of {site.name!r} must be finite and positive, but is "
                f"{site.served_per_s}. Measure it again, or leave the site out."
            )
        if not site.transfer_s >= 0:
            raise JobError(
                f"The transfer time of {site.name!r} must be at least 0 s, but is "
                f"{site.transfer_s} s. Measure its links again."
            )
    if not (math.isfinite(requests_per_s) and requests_per_s >= 0):
        raise JobError(f"The request rate must be finite and at least 0, but is {requests_per_s}.")
    capacity_per_s = math.fsum(
        site.num_sites * site.served_per_s for site in sites if math.isfinite(site.transfer_s)
    )
    if requests_per_s >= capacity_per_s:
        raise JobError(
            f"The reachable sites can serve {capacity_per_s:g} requests per second, which is not "
            f"enough for {requests_per_s:g}. Add a site, or reject some requests."
        )
