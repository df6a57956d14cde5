"""Assigns the machines of a described cluster to several jobs, and describes the result.

    total utility = Σ priority · √(goodput / goodput with all machines)

The square root follows Sia (Jayaram Subramanya et al. 2023). Half of the speed is worth 0.71, so
one job gets its first machine before another gets its last.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any, Protocol

from coterie.capacity.forecast import Forecast, JobOutline, describe_forecast, forecast_world
from coterie.capacity.variants import MIN_NOTABLE_GAIN, Variant, evaluate_variants
from coterie.config.cluster import Cluster, JobStepCost, KnownJob, ModelTooLargeError
from coterie.errors import JobError
from coterie.planner.decide import best_on_all_devices, decide
from coterie.planner.listing import format_names
from coterie.planner.partition.fast_link_groups import find_fast_link_groups
from coterie.planner.placement.tasks import (
    DeviceAssignment,
    DeviceNames,
    DeviceRequest,
    assign_devices,
    device_sets,
)
from coterie.runs.log.event_text import format_number
from coterie.runs.log.plan_text import capitalize
from coterie.world import World

MAX_ALTERNATIVES = 8

AllocationFilter = Callable[[str, DeviceNames], bool]


@dataclass(frozen=True)
class JobAllocation:
    """The machines of one job, with its forecast on them."""

    job_name: str
    priority: float
    solo_goodput_per_s: float  # its goodput if it had all machines
    forecast: Forecast | None  # None if it gets no machines
    refusal_reason: str = ""

    @property
    def machines(self) -> DeviceNames:
        return tuple(self.forecast.decision.chosen.shares) if self.forecast else ()

    @property
    def goodput_fraction(self) -> float:
        """The job's goodput relative to what it would reach with all machines."""
        goodput_per_s = self.forecast.decision.chosen.goodput_per_s if self.forecast else 0.0
        return min(1.0, goodput_per_s / self.solo_goodput_per_s) if self.solo_goodput_per_s else 0.0

    @property
    def utility(self) -> float:
        return self.priority * math.sqrt(self.goodput_fraction)

    def as_dict(self) -> dict[str, Any]:
        """Return the fields of the JSON output."""
        return {
            "priority": self.priority,
            "machines": list(self.machines),
            "whole_goodput_per_s": self.solo_goodput_per_s,
            "part": self.goodput_fraction,
            "utility": self.utility,
            "why_not": self.refusal_reason,
            "plan": self.forecast.as_dict() if self.forecast else None,
        }


@dataclass(frozen=True)
class AllocationAlternative:
    """Another assignment on the same cluster, with its total utility."""

    placed: Mapping[str, DeviceNames]
    utility: float


@dataclass(frozen=True)
class ClusterAllocation:
    """The machines of all jobs, with alternatives and variants of the cluster."""

    jobs: tuple[JobAllocation, ...]
    unused_machines: DeviceNames
    alternatives: tuple[AllocationAlternative, ...]
    machine_variants: tuple[Variant, ...]  # with one machine more or less of each kind

    @property
    def utility(self) -> float:
        return math.fsum(each.utility for each in self.jobs)

    @property
    def max_utility(self) -> float:
        """The total utility if every job had all machines."""
        return math.fsum(each.priority for each in self.jobs if each.solo_goodput_per_s)

    def as_dict(self) -> dict[str, Any]:
        """Return the fields of the JSON output."""
        return {
            "utility": self.utility,
            "most": self.max_utility,
            "tasks": {each.job_name: each.as_dict() for each in self.jobs},
            "free": list(self.unused_machines),
            "rejected": [asdict(alternative) for alternative in self.alternatives],
            "machines": [variant.as_dict("utility") for variant in self.machine_variants],
        }


def describe_allocation(allocation: ClusterAllocation) -> Iterator[str]:
    """Yield the lines that describe an allocation, followed by each job's forecast."""
    placed = {job.job_name: job.machines for job in allocation.jobs}
    unused = allocation.unused_machines
    unused_text = f"{format_names(unused)} {'is' if len(unused) == 1 else 'are'} unused"
    yield f"Machines: {_describe_machines(placed)}{f'; {unused_text}' if unused else ''}."
    yield (
        f"Utility: {allocation.utility:.2f} of at most {allocation.max_utility:.2f}. It is the "
        "sum of priority × √(goodput / goodput with all machines) over all jobs."
    )
    for job in allocation.jobs:
        yield _describe_job(job)
    if unused:
        yield f"Because: {unused_text}, since no job would train faster with more machines."
    for alternative in allocation.alternatives:
        lost = 1 - alternative.utility / allocation.utility
        comparison = f"{lost:.0%} less" if lost >= MIN_NOTABLE_GAIN / 2 else "about the same"
        machines_text = _describe_machines(
            {job.job_name: alternative.placed.get(job.job_name, ()) for job in allocation.jobs}
        )
        yield f"Rejected: {machines_text}: utility {alternative.utility:.2f}, {comparison}."
    for variant in allocation.machine_variants:
        yield f"{capitalize(variant.what)}: {variant.describe(_describe_utility)}."
    for job in allocation.jobs:
        if job.forecast is not None:
            yield from describe_forecast(job.forecast)


def _describe_machines(placed: Mapping[str, DeviceNames]) -> str:
    """List the machines of each job. A job without machines waits.

    >>> _describe_machines({"digits": ("a", "b"), "cats": ()})
    'digits on a, b; cats waits'
    """
    return "; ".join(
        f"{task} on {format_names(machines)}" if machines else f"{task} waits"
        for task, machines in placed.items()
    )


def _describe_job(job: JobAllocation) -> str:
    lead = f"Because: {job.job_name} (priority {job.priority:g})"
    if job.forecast is None:
        return f"{lead} gets no machines: {job.refusal_reason.rstrip('.')}."
    goodput_per_s = job.forecast.decision.chosen.goodput_per_s
    return (
        f"{lead} reaches {format_number(goodput_per_s)} of the "
        f"{format_number(job.solo_goodput_per_s)} samples/s that it would with all machines. Its "
        f"utility is {job.priority:g} × √{job.goodput_fraction:.2f} = {job.utility:.2f}."
    )


def _describe_utility(variant: Variant) -> str:
    return f"utility {variant.value:.2f} ({variant.gain or 0.0:+.0%})"


class WorldBuilder(Protocol):
    """Estimates a job's devices and links on a cluster, or on some of its machines."""

    def __call__(self, cluster: Cluster, machines: Sequence[str] | None = None, /) -> World: ...


@dataclass(frozen=True)
class JobRequest:
    """A job that needs machines."""

    job_name: str
    priority: float
    outline: JobOutline
    build_world: WorldBuilder


def allocate_machines(cluster: Cluster, requests: Sequence[JobRequest]) -> ClusterAllocation:
    """Assign machines to jobs to maximise the total utility, and plan each job on its machines.

    Raises JobError for invalid priorities, and if no job can run on any machine.

    >>> from coterie.config.cluster import ClusterLinks, LinkSpec, MachineSpec
    >>> from coterie.types import Layout
    >>> pc = MachineSpec(name="pc", count=3, speed=1)
    >>> cluster = Cluster(machines=[pc], links=ClusterLinks(default=LinkSpec(mbit_per_s=1000)))
    >>> def build_world(cluster, machines=None):
    ...     return cluster.world(64, 6_400, 10, JobStepCost(0.01, 0.001), machines)
    >>> outline = JobOutline(Layout(("w",), ((10,),)), {"epochs": 3.0}, None)
    >>> priorities = {"digits": 2.0, "cats": 1.0}
    >>> requests = [JobRequest(*job, outline, build_world) for job in priorities.items()]
    >>> {each.job_name: len(each.machines) for each in allocate_machines(cluster, requests).jobs}
    {'digits': 2, 'cats': 1}
    """
    _check_requests(cluster, requests)
    cache = _GoodputCache()
    table = cache.table_for(cluster, requests)
    if not any(table.solo_goodput_per_s.values()):
        job_name, reason = next(iter(table.refusal_reasons.items()))
        raise JobError(f"None of the jobs can run on these machines. {job_name}: {reason}")
    best = table.best_assignment()
    jobs = tuple(
        _allocate_job(cluster, request, table, best, number)
        for number, request in enumerate(requests, start=1)
    )
    used = {name for each in jobs for name in each.machines}
    return ClusterAllocation(
        jobs=jobs,
        unused_machines=tuple(
            device.name for device in table.machine_world.devices if device.name not in used
        ),
        alternatives=_alternatives(table, best),
        machine_variants=_machine_variants(table, best, cache),
    )


@dataclass(frozen=True)
class _GoodputTable:
    """The goodput of each job on every candidate set of machines."""

    cluster: Cluster
    requests: Sequence[JobRequest]
    machine_world: World  # the machines and links, independent of a job
    goodput_per_s: Mapping[str, Mapping[DeviceNames, float]]  # by job and machines
    solo_goodput_per_s: Mapping[str, float]  # by job: the highest on any set
    refusal_reasons: Mapping[str, str]  # of jobs that can run nowhere

    def best_assignment(
        self, is_allowed: AllocationFilter = lambda job_name, machines: True
    ) -> DeviceAssignment:
        """Return the allowed assignment with the highest total utility."""

        def utility(job_name: str, machines: DeviceNames) -> float:
            solo_per_s = self.solo_goodput_per_s[job_name]
            per_s = self.goodput_per_s[job_name].get(machines, 0.0)
            is_possible = solo_per_s > 0 and is_allowed(job_name, machines)
            return math.sqrt(per_s / solo_per_s) if is_possible else 0.0

        device_requests = [
            DeviceRequest(request.job_name, request.priority) for request in self.requests
        ]
        sets = dict.fromkeys(
            machines for by_set in self.goodput_per_s.values() for machines in by_set
        )
        return assign_devices(self.machine_world, device_requests, utility, sets=tuple(sets))


class _GoodputCache:
    """Caches goodputs by job and by the number of machines of each kind, across clusters."""

    def __init__(self) -> None:
        self._goodputs: dict[tuple[str, tuple[tuple[str, int], ...]], float] = {}

    def table_for(self, cluster: Cluster, requests: Sequence[JobRequest]) -> _GoodputTable:
        machine_world = cluster.world(1, 1, 0, JobStepCost(0.0, 1.0))
        sets = device_sets(machine_world, find_fast_link_groups(machine_world))
        goodput_per_s = {}
        solo_goodput_per_s = {}
        refusal_reasons = {}
        for request in requests:
            by_set = {
                machines: self._goodput_per_s(cluster, request, machines) for machines in sets
            }
            solo, reason = _solo_goodput(cluster, request)
            for machines, goodput in solo.items():
                by_set[machines] = max(by_set.get(machines, 0.0), goodput)
            goodput_per_s[request.job_name] = by_set
            solo_goodput_per_s[request.job_name] = max(by_set.values())
            if not solo_goodput_per_s[request.job_name]:
                refusal_reasons[request.job_name] = reason
        return _GoodputTable(
            cluster, requests, machine_world, goodput_per_s, solo_goodput_per_s, refusal_reasons
        )

    def _goodput_per_s(self, cluster: Cluster, request: JobRequest, machines: DeviceNames) -> float:
        key = request.job_name, cluster.count_kinds(machines)
        if key not in self._goodputs:
            self._goodputs[key] = _joint_goodput_per_s(cluster, request, machines)
        return self._goodputs[key]


def _joint_goodput_per_s(cluster: Cluster, request: JobRequest, machines: DeviceNames) -> float:
    """Return a job's goodput on all of these machines, or 0 if it does not fit."""
    outline = request.outline
    try:
        world = request.build_world(cluster, machines)
        best = best_on_all_devices(world, outline.layout, outline.candidates(world))
    except JobError:  # `_solo_goodput` reports the reason once, for all machines
        return 0.0
    return best.goodput_per_s if best else 0.0


def _solo_goodput(cluster: Cluster, request: JobRequest) -> tuple[dict[DeviceNames, float], str]:
    """Return the machines and goodput of a job that has the whole cluster, or why it cannot run.

    Raises JobError if a machine's speed is unknown for this job.
    """
    outline = request.outline
    try:
        world = request.build_world(cluster)
    except ModelTooLargeError as error:
        return {}, str(error)
    try:
        option = decide(world, outline.layout, 1, "", outline.candidates(world)).chosen
    except JobError as error:
        return {}, str(error)
    return {tuple(sorted(option.shares)): option.goodput_per_s}, ""


def _allocate_job(
    cluster: Cluster, request: JobRequest, table: _GoodputTable, best: DeviceAssignment, number: int
) -> JobAllocation:
    job_name = request.job_name
    machines = best.placed.get(request.job_name)
    solo_goodput_per_s = table.solo_goodput_per_s[job_name]
    if machines is None:
        reason = table.refusal_reasons.get(job_name) or best.unplaced[job_name]
        return JobAllocation(job_name, request.priority, solo_goodput_per_s, None, reason)
    world = request.build_world(cluster, machines)
    forecast = forecast_world(world, request.outline, number, f"{job_name} on its machines")
    return JobAllocation(job_name, request.priority, solo_goodput_per_s, forecast)


def _alternatives(
    table: _GoodputTable, best: DeviceAssignment
) -> tuple[AllocationAlternative, ...]:
    """Return the best assignments in which one job gets other machines or its first choice."""
    kinds = table.cluster.count_kinds

    def on_other_machines(job_name: str) -> AllocationFilter:
        own_kinds = kinds(best.placed[job_name])
        return lambda name, machines: name != job_name or kinds(machines) != own_kinds

    def served_first(job_name: str) -> AllocationFilter:
        by_set = table.goodput_per_s[job_name]
        favourite = max(by_set, key=by_set.__getitem__)
        return lambda name, machines: (
            machines == favourite if name == job_name else not set(machines) & set(favourite)
        )

    feasible = [
        request.job_name
        for request in table.requests
        if request.priority > 0 and table.solo_goodput_per_s[request.job_name] > 0
    ]
    filters = [
        *(on_other_machines(task) for task in feasible if task in best.placed),
        *map(served_first, feasible),
    ]
    assignments = [table.best_assignment(is_allowed) for is_allowed in filters]

    def signature(each: DeviceAssignment) -> tuple[object, ...]:
        return tuple(sorted((task, kinds(machines)) for task, machines in each.placed.items()))

    others = {signature(each): each for each in assignments if signature(each) != signature(best)}
    ranked = sorted(others.values(), key=lambda each: -each.total_utility)[:MAX_ALTERNATIVES]
    return tuple(AllocationAlternative(each.placed, each.total_utility) for each in ranked)


def _machine_variants(
    table: _GoodputTable, best: DeviceAssignment, cache: _GoodputCache
) -> tuple[Variant, ...]:
    """Compute the total utility with one machine more or fewer, against the same baselines."""

    def evaluate(what: str, other: Cluster) -> Variant:
        changed_table = cache.table_for(other, table.requests)
        comparable = replace(changed_table, solo_goodput_per_s=table.solo_goodput_per_s)
        total = comparable.best_assignment().total_utility
        return Variant(what, total, total / best.total_utility - 1)

    return evaluate_variants(table.cluster.one_more_or_less(), evaluate)


def _check_requests(cluster: Cluster, requests: Sequence[JobRequest]) -> None:
    """Raise JobError if a cluster for several jobs has fields that describe a single job."""
    if len(requests) > 1 and cluster.task != KnownJob():
        raise JobError(
            "`task` in the cluster file describes a single job, but there are several. Move it "
            "under `tasks`, by job name."
        )
    for kind in cluster.machines:
        if len(requests) > 1 and kind.per_sample_ms is not None:
            raise JobError(
                f"`per_sample_ms` of {kind.name} describes a single job, but there are several. "
                "Set the machine's `speed`, and each job's step time under `tasks`."
            )
