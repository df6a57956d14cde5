"""Machines are shared among several jobs with the largest sum of utilities."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import combinations
from math import sqrt

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from coterie.capacity.forecast import JobOutline, forecast_world
from coterie.capacity.job_allocation import JobRequest, allocate_machines, describe_allocation
from coterie.config.cluster import (
    Cluster,
    ClusterLinks,
    JobStepCost,
    KnownJob,
    LinkSpec,
    MachineSpec,
    validate_cluster,
)
from coterie.errors import JobError
from coterie.planner.decide import best_on_all_devices
from coterie.sync.parser import parse
from coterie.types import Layout
from coterie.world import World

HOME = Cluster(
    machines=[
        MachineSpec(name="desktop", speed=3),
        MachineSpec(name="laptop", count=2, speed=1),
        MachineSpec(name="pi", speed=0.25, memory_gb=0.01),
    ],
    links=ClusterLinks(default=LinkSpec(mbit_per_s=900, latency_ms=0.3)),
)


def request(
    task: str, priority: float = 1.0, values: int = 10_000, batch: int = 64, asked: str = ""
) -> JobRequest:
    layout = Layout(("w",), ((values,),))
    outline = JobOutline(layout, {"epochs": 3.0}, parse(asked) if asked else None)

    def world_of(cluster: Cluster, on: Sequence[str] | None = None) -> World:
        return cluster.world(batch, 6_400, values, JobStepCost(0.002, 0.001), on)

    return JobRequest(task, priority, outline, world_of)


def test_the_utility_equals_the_best_of_all_assignments() -> None:
    first, second = request("first", 2.0, asked="all-reduce"), request("second", asked="diloco(16)")
    names = ["desktop", "laptop-1", "laptop-2", "pi"]
    sets = [on for size in range(1, 5) for on in combinations(names, size)]

    def value(each: JobRequest, on: tuple[str, ...]) -> float:
        asked = (each.outline.requested_strategy,) if each.outline.requested_strategy else None
        best = best_on_all_devices(each.build_world(HOME, on), each.outline.layout, asked)
        return best.goodput_per_s if best else 0.0

    mine, theirs = ({on: value(each, on) for on in sets} for each in (first, second))
    best = max(
        2 * sqrt(mine.get(a, 0.0) / max(mine.values()))
        + sqrt(theirs.get(b, 0.0) / max(theirs.values()))
        for a in ((), *sets)
        for b in ((), *sets)
        if not set(a) & set(b)
    )
    allocation = allocate_machines(HOME, [first, second])
    assert allocation.utility == pytest.approx(best)
    given = [name for each in allocation.jobs for name in each.machines]
    assert sorted((*given, *allocation.unused_machines)) == names
    assert all(
        rival.utility <= allocation.utility * (1 + 1e-9) for rival in allocation.alternatives
    )


@pytest.mark.slow
def test_a_higher_priority_gets_a_larger_part() -> None:
    allocation = allocate_machines(HOME, [request("low"), request("high", 5.0)])
    low, high = allocation.jobs
    assert high.goodput_fraction > low.goodput_fraction > 0
    same = allocate_machines(
        HOME, [request("low", 2.0), request("high", 10.0)]
    )  # only ratios count
    assert [each.machines for each in same.jobs] == [each.machines for each in allocation.jobs]


def test_each_job_has_the_decision_of_a_single_job_on_its_machines() -> None:
    allocation = allocate_machines(HOME, [request("a", 2.0), request("b")])
    for number, each in enumerate(allocation.jobs, start=1):
        assert each.forecast is not None
        alone = forecast_world(
            request(each.job_name).build_world(HOME, each.machines), request("a").outline, number
        )
        assert each.forecast.decision.chosen == alone.decision.chosen


def test_a_machine_too_small_for_one_job_can_serve_another() -> None:
    allocation = allocate_machines(
        HOME, [request("large", values=800_000), request("small", asked="all-reduce")]
    )
    large = allocation.jobs[0]
    assert "pi" not in large.machines
    assert large.forecast is not None


def test_a_job_that_fits_nowhere_has_a_reason_and_the_others_run() -> None:
    kinds = [kind.model_copy(update={"memory_gb": 0.01}) for kind in HOME.machines]
    tiny = Cluster(machines=kinds, links=HOME.links)
    allocation = allocate_machines(tiny, [request("huge", 9.0, values=10**9), request("small")])
    huge, small = allocation.jobs
    assert (huge.forecast, huge.utility) == (None, 0.0)
    assert "Its 1,000,000,000 parameters" in huge.refusal_reason
    assert small.forecast is not None
    assert any(
        "huge (priority 9) gets no machines: The model does not fit" in s
        for s in describe_allocation(allocation)
    )
    with pytest.raises(
        JobError, match=r"None of the jobs can run on these machines\. huge: The model does not fit"
    ):
        allocate_machines(tiny, [request("huge", values=10**9), request("vast", values=10**9)])


def test_a_job_without_machines_has_a_reason() -> None:
    alone = Cluster(machines=[MachineSpec(name="pc", speed=1)])
    allocation = allocate_machines(
        alone, [request("first", 2.0), request("second"), request("idle", 0.0)]
    )
    assert [each.refusal_reason for each in allocation.jobs] == [
        "",
        "every device is more useful to another task",
        "its priority is 0",
    ]
    words = list(describe_allocation(allocation))
    assert words[0] == "Machines: first on pc; second waits; idle waits."
    assert "Rejected: first waits; second on pc; idle waits: utility 1.00, 50% less." in words
    assert "One pc less: impossible: no machine would be left." in words


@pytest.mark.slow
def test_a_variant_is_compared_by_the_goodputs_of_the_described_cluster() -> None:
    requests = [request("a", 2.0), request("b")]
    allocation = allocate_machines(HOME, requests)
    more = next(shift for shift in allocation.machine_variants if shift.what == "one more desktop")
    bigger = HOME.with_count("desktop", 2)
    assert bigger is not None
    there = allocate_machines(bigger, requests)
    in_units = sum(
        each.priority
        * sqrt(there_too.goodput_fraction * there_too.solo_goodput_per_s / each.solo_goodput_per_s)
        for each, there_too in zip(allocation.jobs, there.jobs, strict=True)
    )
    assert more.gain is not None
    assert more.gain > 0.05
    assert more.value == pytest.approx(in_units, rel=0.01)


@pytest.mark.parametrize(
    ("requests", "message"),
    [
        ([request("a", 0.0), request("b", 0.0)], "Every task has the priority 0"),
        ([request("a", -1.0), request("b")], "priority of 'a' must be .* but is -1"),
        ([request("a"), request("a", 2.0)], "'a' is listed twice, .* 1 and 2"),
    ],
)
def test_invalid_priorities_are_refused(requests: list[JobRequest], message: str) -> None:
    with pytest.raises(JobError, match=message):
        allocate_machines(HOME, requests)


def test_properties_of_a_single_job_are_refused_for_several() -> None:
    timed = MachineSpec(name="pc", overhead_ms=1, per_sample_ms=1)
    with pytest.raises(JobError, match=r"`per_sample_ms` of pc describes a single job"):
        allocate_machines(Cluster(machines=[timed]), [request("a"), request("b")])
    known = HOME.model_copy(update={"task": KnownJob(samples=9)})
    with pytest.raises(JobError, match="Move it under `tasks`, by job name"):
        allocate_machines(known, [request("a"), request("b")])


def test_thirty_machines_are_assigned_to_three_jobs() -> None:
    kinds = [MachineSpec(name="pc", count=20, speed=1), MachineSpec(name="pi", count=10, speed=0.2)]
    many = Cluster(machines=kinds, links=ClusterLinks(default=LinkSpec(mbit_per_s=1000)))
    jobs = [
        request(name, len(name), batch=600, asked="local-sgd(8)") for name in ("a", "bb", "ccc")
    ]
    allocation = allocate_machines(many, jobs)
    assert all(each.forecast is not None for each in allocation.jobs)
    assert max(map(len, describe_allocation(allocation))) < 400


ANY = st.sampled_from([1e-300, 1e-6, 0.01, 1.0, 50.0, 1e15])


@pytest.mark.slow
@settings(max_examples=25, deadline=None)
@given(st.data())
def test_any_cluster_gives_an_allocation_or_a_job_error(data: st.DataObject) -> None:
    draw = data.draw
    described = {
        "machines": [
            {"name": name, "count": draw(st.integers(1, 2)), "speed": draw(ANY),
             "memory_gb": draw(ANY), "fails_every_h": draw(ANY)}
            for name in "ab"
        ],
        "links": {"default": {"mbit_per_s": draw(ANY), "latency_ms": draw(ANY)}},
    }  # fmt: skip
    sizes = st.sampled_from([1, 64, 10**6])
    requests = [
        request(task, draw(ANY), draw(sizes), draw(sizes), draw(st.sampled_from(["", "diloco(8)"])))
        for task in draw(st.lists(st.sampled_from(["x", "y", "z"]), min_size=1, max_size=3))
    ]
    try:
        allocation = allocate_machines(validate_cluster(described, "cluster.yaml"), requests)
    except JobError:  # and nothing else
        return
    given = [name for each in allocation.jobs for name in each.machines]
    assert len(given) == len(set(given))
    assert 0 < allocation.utility <= allocation.max_utility * (1 + 1e-9)
    assert "nan" not in " ".join(describe_allocation(allocation))
