"""Simulates a run on the machines of a cluster file, with real gradients."""

from __future__ import annotations

import random
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import astuple
from functools import lru_cache, partial
from typing import Any

from coterie.config.cluster import Cluster
from coterie.config.job import Job
from coterie.engines.simulation.faults import Fault
from coterie.engines.simulation.simulation import Simulation
from coterie.machine.resources import MEMORY_FRACTION
from coterie.runs.events import FaultInjected
from coterie.training.learner import LearnerSetup
from coterie.transport.control import messages
from coterie.world import Link, World

TimedEventCallback = Callable[[float, Mapping[str, Any]], None]  # virtual seconds, and an event


class ClusterSimulation(Simulation):
    """A simulation whose agents report the described speeds instead of measuring them."""

    heartbeat_s = 2.0  # as for real agents; fewer heartbeats make large simulations faster

    def __init__(
        self,
        job: Job,
        setup: LearnerSetup,
        described: tuple[Cluster, World],
        faults: Sequence[Fault] = (),
        show: TimedEventCallback = lambda now_s, event: None,
    ) -> None:
        cluster, world = described
        super().__init__(job, setup, world, faults)
        self._restart_s, self._show, self._num_shown = cluster.restart_s, show, 0
        self._cached_links = lru_cache(maxsize=8)(cluster.links_among)
        self._links_by_reporter = lru_cache(maxsize=2)(self._group_by_reporter)

    def enable_failures(self, rate_factor: float) -> None:
        """Make machines fail `rate_factor` times as often as described, and restart them."""
        for device in self._world.devices:
            generator = random.Random(f"{self.coordinator.run.job.seed} {device.name}")
            self._schedule_failure(
                device.name, partial(generator.expovariate, rate_factor * device.failures_per_s)
            )

    def _schedule_failure(self, name: str, draw_s: Callable[[], float]) -> None:
        def fail() -> None:
            self._inject_fault(Fault(name, self._now_s, self._restart_s))
            self._schedule(self._restart_s, lambda: self._schedule_failure(name, draw_s))

        self._schedule(draw_s(), fail)

    def _inject_fault(self, fault: Fault) -> None:
        if fault.member in self._agents:
            self._driver.log(self._now_s, FaultInjected(action=fault.kind, member=fault.member))
        super()._inject_fault(fault)

    def _process_next_event(self) -> bool:
        has_more = super()._process_next_event()
        for event in self._driver.events[self._num_shown :]:
            self._show(self._now_s, event)
        self._num_shown = len(self._driver.events)
        del self._driver.checkpoints[:-1]  # only the last one is written
        return has_more

    # -- measurements -----------------------------------------------------------------------------

    def _deliver(self, name: str, message: Any) -> None:
        match message:
            case messages.ProbeSteps(batch_sizes=sizes):
                self._send_to_coordinator(name, self._probe_result(name, sizes))
            case messages.ProbeLinks(group_version=version):
                links = self._unreported_links(name)
                measured = messages.LinkMeasurements(group_version=version, links=links)
                self._send_to_coordinator(name, measured)
            case _:
                super()._deliver(name, message)

    def _probe_result(self, name: str, sizes: tuple[int, ...]) -> messages.StepProfile:
        device = self._world.device(name)
        timings = tuple((size, device.step_s(size)) for size in sizes)
        usable_bytes = int(MEMORY_FRACTION * self._hellos[name].memory_bytes)
        spare_bytes = usable_bytes if device.spare_bytes is None else device.spare_bytes
        return messages.StepProfile(
            timings=timings,
            fixed_bytes=usable_bytes - spare_bytes,
            bytes_per_sample=spare_bytes / (device.max_batch + 0.5),  # max_batch fit, but not more
            chain=tuple(map(astuple, self._world.chain)),
        )

    def _unreported_links(self, name: str) -> tuple[tuple[str, float, float], ...]:
        """Return an agent's links that the coordinator has no measurements of."""
        run = self.coordinator.run
        return tuple(
            (link.b if name == link.a else link.a, link.latency_s, link.bytes_per_s)
            for link in self._links_by_reporter(run.membership.group.version).get(name, ())
            if frozenset((link.a, link.b)) not in run.measurements.links
        )

    def _group_by_reporter(self, version: int) -> Mapping[str, Sequence[Link]]:
        """Assign each link to one agent of the group, which reports it."""
        members = self.coordinator.run.membership.group.members
        member_set = frozenset(members)
        everyone = (device.name for device in self._world.devices)
        other_machines = tuple(name for name in everyone if name not in member_set)
        links_by_reporter = defaultdict(list)
        for link in self._cached_links(members + other_machines):
            links_by_reporter[link.a if link.a in member_set else link.b].append(link)
        return links_by_reporter

    def _links_among(self, members: tuple[str, ...]) -> tuple[Link, ...]:
        return self._cached_links(members)
