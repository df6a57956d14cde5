import pytest

from coterie.capacity.budget import TOLERANCE, plan_budget
from coterie.capacity.forecast import JobOutline
from coterie.capacity.job_allocation import JobRequest
from coterie.config.cluster import validate_cluster
from coterie.errors import JobError
from coterie.sync.parser import parse
from coterie.types import Layout

SIZE = 100_000
REQUEST = JobRequest(
    "job",
    1.0,
    JobOutline(Layout(("w",), ((SIZE,),)), {"epochs": 1.0}, parse("all-reduce")),
    lambda cluster, names: cluster.world(256, 25_600, SIZE, None, names),
)
SMALL = {"name": "small", "count": 6, "per_sample_ms": 4, "price_per_h": 0.1}
LARGE = {"name": "large", "count": 3, "per_sample_ms": 1, "price_per_h": 0.7}


def plan(machines, budget, mbit_per_s=10_000, **options):
    data = {"machines": machines, "links": {"default": {"mbit_per_s": mbit_per_s}}}
    return plan_budget(validate_cluster(data, "cluster"), REQUEST, budget, **options)


def test_the_link_decides_between_many_small_machines_and_a_large_one():
    assert plan([SMALL, LARGE], 0.7).chosen.machines == {"small": 6, "large": 0}
    assert plan([SMALL, LARGE], 1.5, mbit_per_s=1).chosen.machines == {"small": 0, "large": 1}


def test_a_budget_can_be_spent_to_the_last_cent():
    assert plan([SMALL], 0.3).chosen.machines == {"small": 3}


def test_the_search_finds_what_comparing_all_does():
    every, searched = (plan([SMALL, LARGE], 1.7, 300, max_sets=num) for num in (100, 0))
    assert (every.is_exhaustive, searched.is_exhaustive) == (True, False)
    assert searched.chosen == every.chosen
    assert every.cheaper[0].goodput_per_s < (1 - TOLERANCE) * every.fastest.goodput_per_s


@pytest.mark.parametrize(
    ("machines", "budget", "said"),
    [
        ([LARGE], 0.5, "The cheapest costs 0.7"),
        ([LARGE], float("nan"), "at least 0"),
        ([SMALL | {"price_per_h": 0}], 1, "Add `price_per_h`"),
        ([SMALL | {"memory_gb": 1e-4}, LARGE], 0.5, "memory"),
    ],
)
def test_what_cannot_be_planned_is_refused(machines, budget, said):
    with pytest.raises(JobError, match=said):
        plan(machines, budget)
