"""Simulates the trace in virtual time, to choose the configuration of Slurm for `pool.trace`.

The pool's side calls the real decision, which learns a job's length and gain only by running it.
Starting a job or joining it takes a fixed amount of computation, so it is slower on a slow host.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from itertools import product
from pathlib import Path
from statistics import fmean

from benchmarks.common.report import make_parser, print_table
from coterie.pool.decision.decide import decide
from coterie.pool.decision.inputs import Demand, Device, Measurements

TRACE = Path(__file__).with_name("pool-trace.json")
CORES = {"fast": 0.8, "medium": 0.4, "slow": 0.2}
SPEEDS = {name: cores / CORES["fast"] for name, cores in CORES.items()}
TICK_S = 0.5


@dataclass(frozen=True)
class Arrival:
    """A job of the trace."""

    at_s: float
    work_s: float  # on the fastest host
    gain: float  # the fraction of a further host's speed that it gains
    priority: int = 0
    min_devices: int = 1


@dataclass(frozen=True)
class Costs:
    """Times on the fastest host."""

    start_s: float = 4.5  # until a job's first step on one host
    group_s: float = 3.0  # that a coordinator adds
    join_s: float = 2.5  # until a host works for a run that exists


@dataclass(eq=False)
class Job:
    """A job that has arrived."""

    id: int
    arrival: Arrival
    left_s: float
    ready_s: dict[str, float] = field(default_factory=dict)  # when each of its hosts begins to work
    changed_s: float = 0.0  # when it last lost all its hosts
    waited_s: float = 0.0
    worked_s: float = 0.0
    tried: set[str] = field(default_factory=set)

    def rate(self, speeds: Sequence[float]) -> float:
        fastest = max(speeds, default=0.0)
        return fastest + self.arrival.gain * (sum(speeds) - fastest)


Hosts = dict[Job, Sequence[str]]
Policy = Callable[[float, Sequence[Job]], Hosts]


def load_trace(path: Path = TRACE) -> list[Arrival]:
    return [Arrival(**job) for job in json.loads(path.read_text())]


def simulate(
    trace: Sequence[Arrival], policy: Policy, costs: Costs, tick_s: float = TICK_S
) -> list[float]:
    """Return the time from each job's arrival until its end."""
    coming = [Job(n, each, each.work_s, changed_s=each.at_s) for n, each in enumerate(trace)]
    jobs: list[Job] = []
    completion_s = [0.0] * len(trace)
    now_s = 0.0
    while coming or jobs:
        now_s = now_s if jobs else max(now_s, coming[0].arrival.at_s)
        while coming and coming[0].arrival.at_s <= now_s:
            jobs.append(coming.pop(0))
        hosts = policy(now_s, jobs)
        for job in list(jobs):
            _place(job, hosts.get(job, ()), now_s, costs, isinstance(policy, Pool))
            working = [name for name, at_s in job.ready_s.items() if at_s <= now_s]
            shares = [SPEEDS[n] / sum(n in names for names in hosts.values()) for n in working]
            job.left_s -= tick_s * job.rate(shares)
            job.worked_s += tick_s * bool(working)
            job.tried.update(working)
            if job.left_s <= 0:
                jobs.remove(job)
                completion_s[job.id] = now_s + tick_s - job.arrival.at_s
        now_s += tick_s
    return completion_s


def _place(job: Job, names: Sequence[str], now_s: float, costs: Costs, is_elastic: bool) -> None:
    if job.ready_s and not names:
        job.changed_s = now_s
    if not (job.ready_s and names):
        job.waited_s = now_s - job.changed_s
    if is_elastic:
        begin_s = now_s + (0.0 if job.ready_s else costs.group_s)
        job.ready_s = {n: job.ready_s.get(n, begin_s + costs.join_s / SPEEDS[n]) for n in names}
    elif job.ready_s.keys() != set(names):
        begin_s = now_s + costs.group_s * (len(names) > 1)
        job.ready_s = {name: begin_s + costs.start_s / SPEEDS[name] for name in names}


class Pool:
    """The real decision, with the measurements that the logs would give it."""

    def __init__(self, costs: Costs) -> None:
        self._costs = costs
        self._holders: dict[str, tuple[int, float]] = {}
        self.num_moves = 0

    def __call__(self, now_s: float, jobs: Sequence[Job]) -> Hosts:
        devices = []
        for name, speed in SPEEDS.items():
            holder, since_s = self._holders.get(name, (None, now_s))
            devices.append(Device(name, 1 << 33, speed, job=holder, assigned_s=now_s - since_s))
        given = decide([self._demand(job, now_s) for job in jobs], devices).devices
        holders = {name: (number, now_s) for number, names in given.items() for name in names}
        kept = {n: old for n, old in self._holders.items() if holders.get(n, (-1,))[0] == old[0]}
        self.num_moves += len(holders) - len(kept)
        self._holders = holders | kept
        return {job: given[job.id] for job in jobs}

    def _demand(self, job: Job, now_s: float) -> Demand:
        measured = Measurements()
        if job.worked_s >= 2:
            measured = Measurements(
                steps=1,
                eta_s=job.left_s,
                worked_s=job.worked_s,
                timed_on=("fast",),
                start_s=self._costs.join_s,
                join_s={"fast": self._costs.join_s},
                gain=job.arrival.gain if len(job.tried) > 1 else None,
            )
        arrival = job.arrival
        return Demand(
            job.id,
            f"job-{job.id}",
            arrival.priority,
            min_devices=arrival.min_devices,
            waited_s=job.waited_s,
            running_s=now_s - job.changed_s - job.waited_s if job.ready_s else 0.0,
            measured=measured,
        )


@dataclass(frozen=True)
class Slurm:
    """A configuration of Slurm. Its users know each job's length, and whether it gains."""

    max_nodes: int = 1  # of a job that gains
    short_s: float = 0.0  # A job of at most this length preempts the others.
    shortest_first: bool = False

    def is_short(self, arrival: Arrival) -> bool:
        return arrival.work_s <= self.short_s

    def nodes(self, arrival: Arrival) -> int:
        return self.max_nodes if arrival.gain else 1

    def __call__(self, now_s: float, jobs: Sequence[Job]) -> Hosts:
        hosts: Hosts = {job: list(job.ready_s) for job in jobs if job.ready_s}
        waiting = [job for job in jobs if not job.ready_s]
        waiting.sort(key=lambda job: job.arrival.work_s * self.shortest_first)
        for job in sorted(waiting, key=lambda job: not self.is_short(job.arrival)):
            long = [each for each in hosts if not self.is_short(each.arrival)]
            if self.is_short(job.arrival) and long and not _free(hosts):
                del hosts[min(long, key=lambda each: len(hosts[each]))]
            if free := _free(hosts):
                hosts[job] = free[: self.nodes(job.arrival)]
        return hosts


def _free(hosts: Hosts) -> list[str]:
    return [name for name in SPEEDS if not any(name in names for names in hosts.values())]


def all_at_once(now_s: float, jobs: Sequence[Job]) -> Hosts:
    """Start each job at once: on all hosts if it gains, and otherwise on the least loaded one."""
    hosts: Hosts = {job: list(job.ready_s) for job in jobs if job.ready_s}
    for job in jobs:
        if job not in hosts:
            hosts[job] = list(SPEEDS) if job.arrival.gain else [least_loaded([*hosts.values()])]
    return hosts


def least_loaded(in_use: Sequence[Sequence[str]]) -> str:
    """Return the host on which one more job would be fastest."""
    return max(SPEEDS, key=lambda name: SPEEDS[name] / (1 + sum(name in each for each in in_use)))


def slurm_configurations() -> list[Slurm]:
    return [Slurm(*each) for each in product((1, 2, 3), (0, 20, 35, 50), (False, True))]


def best_slurm(trace: Sequence[Arrival], costs: Costs) -> Slurm:
    return min(slurm_configurations(), key=lambda each: fmean(simulate(trace, each, costs)))


def main() -> None:
    parser = make_parser(__doc__)
    for name, default in vars(Costs()).items():
        parser.add_argument(f"--{name.replace('_', '-')}", type=float, default=default)
    costs = Costs(**vars(parser.parse_args()))
    trace = load_trace()
    policies: dict[str, Policy] = {"pool": Pool(costs), "fifo": Slurm(), "at-once": all_at_once}
    policies |= {str(each): each for each in slurm_configurations()}
    rows = [
        {"side": side, "mean_s": fmean(simulate(trace, policy, costs))}
        for side, policy in policies.items()
    ]
    print_table("Simulated completion time", sorted(rows, key=lambda row: row["mean_s"]), "side")


if __name__ == "__main__":
    main()
