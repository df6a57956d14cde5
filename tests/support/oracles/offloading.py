"""Random clusters, and the convex optimum of offloading requests among them."""

from __future__ import annotations

import random

import numpy as np
from scipy.optimize import minimize

from coterie.planner.placement.offloading import ServingSite


def cluster(seed: int) -> tuple[list[ServingSite], float]:
    generator = random.Random(seed)
    sites = [
        ServingSite(f"p{i}", 10 ** generator.uniform(0, 3), 10 ** generator.uniform(-4, 0))
        for i in range(generator.randint(2, 8))
    ]
    return sites, generator.uniform(0.05, 0.97) * sum(p.served_per_s for p in sites)


def convex_optimum(sites: list[ServingSite], requests_per_s: float) -> float:
    """E[T] as SLSQP finds it, started in proportion to speed."""
    mu = np.array([site.served_per_s for site in sites])
    c = np.array([site.transfer_s for site in sites])

    def mean_s(parts):
        return float(np.sum(parts * (1 / (mu - requests_per_s * parts) + c)))

    def slope(parts):
        return mu / (mu - requests_per_s * parts) ** 2 + c

    found = minimize(
        mean_s,
        mu / mu.sum(),
        jac=slope,
        method="SLSQP",
        bounds=[(0, min(1, 0.999999 * m / requests_per_s)) for m in mu],
        constraints={"type": "eq", "fun": lambda parts: parts.sum() - 1},
        options={"maxiter": 500, "ftol": 1e-12},
    )
    return min(mean_s(found.x), mean_s(mu / mu.sum()))
