"""A pool whose devices are the nodes and GPUs of a Ray cluster.

Each job places its own agents through the Ray engine, on the devices that it starts with. Ray's
agents cannot leave a run in order, so a job keeps these devices until it stops as a whole.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace

from coterie.cluster.transport.pairing.assignments import DeviceState
from coterie.config.engine import Engine
from coterie.engines.ray.cluster_probe import listen_address, reach_cluster, watching_nodes
from coterie.engines.ray.placement import GPU, Node, agent_slots
from coterie.machine.network.addresses import (
    format_host_port,
    is_wildcard,
    parse_listen_address,
    split_host_port,
)
from coterie.pool import job_process
from coterie.pool.decision.inputs import Demand
from coterie.pool.loop import RETURN_S, PoolLoop
from coterie.pool.port import Machine
from coterie.pool.process import as_only_pool, repeat
from coterie.pool.queue import Entry, Queue
from coterie.pool.running_jobs import RunningJobs

RAY = "ray"
NO_SERVERS = "A pool on Ray runs no servers. Start this one with: coterie serve --engine ray"
NO_COMMANDS = "A pool on Ray runs no commands. Start the pool without --engine ray."


def run_ray_pool(
    queue: Queue,
    address: str,
    listen: str,
    tell: Callable[[str], object],
    on_ready: Callable[[str], object],
    is_stopped: threading.Event,
) -> None:
    """Run the pool until the event is set. `on_ready` receives the cluster's address."""
    parse_listen_address(listen)
    host, port = split_host_port(listen)
    address = reach_cluster(address)
    listen = format_host_port("127.0.0.1" if is_wildcard(host) else host, port)
    with as_only_pool(queue), watching_nodes(address, tell) as nodes:
        queue.set_fact("endpoint", address)
        queue.set_fact("engine", RAY)
        jobs = RunningJobs(queue, listen_address(address, listen))
        loop = RayLoop(queue, jobs, tell, address, nodes)
        loop.forget_revoked(lambda: [RAY])  # the machines of an earlier pool without Ray
        on_ready(address)
        repeat(loop, lambda: None, tell, is_stopped)


class RayLoop(PoolLoop):
    """Reports the cluster as one machine, and moves devices only between starts of jobs."""

    def __init__(
        self,
        queue: Queue,
        jobs: RunningJobs,
        tell: Callable[[str], object],
        address: str,
        nodes: Callable[[], Sequence[Node]],
    ) -> None:
        super().__init__(queue, jobs, tell)
        self._address = address
        self._nodes = nodes

    def tick(self, now_s: float) -> None:
        active = self._queue.active()
        for entry in (each for each in active if each.submission.is_server):
            job_process.give_up(self._queue, entry, NO_SERVERS)
        for entry in (each for each in active if each.submission.is_command):
            job_process.give_up(self._queue, entry, NO_COMMANDS)
        run_ids = {name: each.run_id for each in active for name in self._devices_of(each)}
        nodes = {node.id: node for node in self._nodes()}
        devices = [
            _device(slot.name, nodes[slot.node_id], run_ids.get(slot.name, ""))
            for slot in agent_slots([*nodes.values()], Engine(kind="ray"), {})
        ]
        self.assign(Machine(RAY, RAY, False, devices))
        super().tick(now_s)

    def _barred(self, entry: Entry) -> list[str]:
        return []

    def _devices_of(self, entry: Entry) -> Sequence[str]:
        engine = job_process.engine_of(self._queue, entry)
        return (engine and engine.devices) or ()

    def _demands(self) -> Iterator[Demand]:
        is_memory_known = all(each.state.memory_bytes for each in self._reports.values())
        for demand in (each for each in super()._demands() if not each.is_server):
            if not is_memory_known:
                measured = replace(demand.measured, split_bytes=0.0)
                demand = replace(demand, memory_bytes=0, measured=measured)
            # A job cannot return a device, so it gets several only if it has asked for them.
            yield replace(
                demand, is_rigid=True, max_devices=demand.max_devices or demand.min_devices
            )

    def _stop_jobs(self, running: Sequence[Entry]) -> None:
        for entry in (each for each in running if not self._starts[each.id].is_ending):
            names = self._devices_of(entry)
            if names and {*names} == {*self._decision.devices.get(entry.id, ())}:
                continue
            # Agents outlive Ray, so those of a silent cluster may still be training.
            reports = [self._reports[name] for name in names if name in self._reports]
            is_lost = all(self._now_s - each.heard_s > RETURN_S for each in reports)
            if is_lost or any(map(self._is_present, reports)):
                job_process.stop(self._queue, entry)

    def _start_jobs(self, running: Sequence[Entry]) -> None:
        taken = {name for entry in running for name in self._devices_of(entry)}
        engines = {
            job: Engine(kind="ray", address=self._address, devices=[*names])
            for job, names in self._decision.devices.items()
            if names and taken.isdisjoint(names)
        }
        queued = (each for each in self._entries.values() if each.state == "queued")
        starting = [(e, len(self._decision.devices[e.id])) for e in queued if e.id in engines]
        self._jobs.start(starting, {entry.port for entry in running}, engines)


def _device(name: str, node: Node, run_id: str) -> DeviceState:
    if node.resources.get(GPU, 0) >= 1:  # Ray does not report the memory of GPUs.
        label = node.labels.get("ray.io/accelerator-type") or "GPU"
        return DeviceState(name=name, kind="cuda", label=label, memory_bytes=0, run_id=run_id)
    return DeviceState(name=name, memory_bytes=int(node.resources.get("memory", 0)), run_id=run_id)
