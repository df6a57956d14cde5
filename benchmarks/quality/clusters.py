"""The simulated hosts of a task, whose links are slowed in proportion to its small model."""

from __future__ import annotations

from pkgutil import resolve_name

from benchmarks.pace.device import FIXED_FRACTION
from benchmarks.pace.same_loss import ONE_HOST_S
from benchmarks.quality.tasks import Task
from coterie.config.cluster import Cluster, validate_cluster

NUM_EXCHANGED = 20e6  # parameters
# The links in Mbit/s, and the speeds that the hosts have in turn.
CLUSTERS = {"fast": (1000, [1.0]), "slow": (100, [1.0]), "unequal": (1000, [1.0, 0.5, 0.25])}


def make_cluster(task: Task, kind: str, num_hosts: int) -> Cluster:
    model = resolve_name(task.model)()
    num_trained = sum(each.numel() for each in model.parameters() if each.requires_grad)
    return cluster_for(task.num_steps, task.batch, num_trained, kind, num_hosts)


def cluster_for(num_steps: int, batch: int, num_trained: int, kind: str, num_hosts: int) -> Cluster:
    mbit, speeds = CLUSTERS[kind]
    machines = []
    for number in range(num_hosts):
        step_ms = 1000 * ONE_HOST_S / num_steps / speeds[number % len(speeds)]
        machine = {
            "name": f"host{number}",
            "overhead_ms": step_ms * FIXED_FRACTION,
            "per_sample_ms": step_ms * (1 - FIXED_FRACTION) / batch,
        }
        machines.append(machine)
    links = {"default": {"mbit_per_s": mbit * num_trained / NUM_EXCHANGED}}
    return validate_cluster({"machines": machines, "links": links}, "the benchmark")
