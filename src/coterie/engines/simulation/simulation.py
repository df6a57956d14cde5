"""Simulates a whole run in one process, with real gradients and decisions in virtual time.

The coordinator and the workers are the real ones. Clocks, networks and failures are simulated from
a `World`, which holds the speeds of machines and links.
"""

from __future__ import annotations

import random
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import astuple, dataclass
from functools import lru_cache, partial
from typing import Any

from coterie.cluster.transport.control import messages
from coterie.cluster.transport.control.file_offers import OfferClosed, PieceRequest
from coterie.config.cluster import Cluster
from coterie.config.job import Job
from coterie.engines.simulation.agent import (
    LINK_LIMIT_S,
    PROBE_ROUND_TRIPS,
    AgentCoroutine,
    SimulatedAgent,
    free_memory_bytes,
)
from coterie.engines.simulation.effect_engine import EffectEngine
from coterie.engines.simulation.faults import Fault, degraded
from coterie.engines.simulation.first_machine import FirstMachine
from coterie.engines.simulation.virtual_time import MESSAGE_LATENCY_S
from coterie.errors import Aborted, CoterieError
from coterie.machine.limits.resources import MEMORY_FRACTION
from coterie.rounds.agents.group.parameter_server import ParameterServer
from coterie.rounds.agents.group.worker import Worker
from coterie.rounds.coordinator.coordinator import Coordinator
from coterie.rounds.coordinator.state.membership import MAX_FULL_MESH
from coterie.rounds.coordinator.state.run_report import summary
from coterie.runs.checkpoints.best_weights import BEST_FILE
from coterie.runs.checkpoints.checkpoint_writer import CheckpointData, ResumeState
from coterie.runs.checkpoints.file_data import FileData
from coterie.runs.log.events import FaultInjected
from coterie.training.learner import LearnerSetup, ModelLearner
from coterie.world import Link, World

BACKGROUND_ORDERS = (
    messages.ProbeHosts | messages.ProbeLink | messages.Introduction | messages.SetAside
)
UNDESCRIBED_BYTES_PER_S = 1e12
MeasuredLinks = tuple[tuple[str, float, float], ...]  # see `LinkMeasurements`


@dataclass(frozen=True)
class SimulationResult:
    """The events, summary, checkpoints and workers of a simulated run."""

    events: list[dict[str, Any]]
    summary: dict[str, Any]
    checkpoints: list[CheckpointData]
    workers: dict[str, Worker]  # except those of agents that died
    seconds: float  # virtual time
    best_weights: FileData | None = None  # the last such file that the coordinator has received


class Simulation(EffectEngine):
    """A run in virtual time, from the start of its agents to its end."""

    def __init__(
        self,
        job: Job,
        setup: LearnerSetup,
        world: World,
        faults: Sequence[Fault] = (),
        resume: ResumeState | None = None,
        own_agents: Collection[str] | None = None,  # The others are remote. None means all.
    ) -> None:
        def make_coordinator(past_events: Sequence[dict[str, Any]]) -> Coordinator:
            coordinator = Coordinator(job, len(world.devices), resume, past_events)
            coordinator.run.own_agents = own_agents
            return coordinator

        super().__init__(make_coordinator, world)
        self._setup = setup
        self._hellos: dict[str, messages.Hello] = {}
        self._granted_cores = {device.name: 1.0 for device in world.devices}
        self._num_started = 0
        self._is_server_started = False
        for device in world.devices:
            self._schedule(0.0, partial(self._start_agent, device.name))
        for fault in faults:
            self._schedule(fault.at_s, partial(self._inject_fault, fault))

    def run(self, limit_s: float = 1e6) -> SimulationResult:
        """Run until the end, or until `limit_s` of virtual time."""
        self.coordinator.start(0.0)
        self._send_heartbeats()
        while not self.coordinator.run.is_done and self._now_s < limit_s:
            if not self._process_next_event():
                break
        living_workers = {n: a.worker for n, a in self._agents.items() if a.worker is not None}
        workers = dict(sorted({**self._finished_workers, **living_workers}.items()))
        driver = self._driver
        fields = summary(self.coordinator.run).fields()
        best = driver.best_weights.get(BEST_FILE)
        return SimulationResult(
            driver.events, fields, driver.checkpoints, workers, self._now_s, best
        )

    def _process_next_event(self) -> bool:
        if self.coordinator.run.membership.server.is_used and not self._is_server_started:
            self._is_server_started = True  # a server that dies is replaced when it is evicted
            self._start_agent(messages.SERVER)
        return super()._process_next_event()

    # -- agents -----------------------------------------------------------------------------------

    def _start_agent(self, name: str) -> None:
        self._agents[name] = SimulatedAgent(
            None if name == messages.SERVER else self._world.device(name)
        )
        self._num_started += 1
        hello = messages.Hello(
            name=name,
            pid=self._num_started,
            cores=1.0,
            memory_bytes=free_memory_bytes(name, self._world),
            device="cpu",
            endpoint=f"{name}:{self._num_started}",
        )
        self._hellos[name] = hello
        self._send_to_coordinator(name, hello)

    def _remove_agent(self, member: str) -> None:
        """Withdraw the results of collectives that other agents have not received yet."""
        self._transport.withdraw(member)
        membership = self._memberships.get(member)
        for name, agent in self._agents.items():
            for coroutine in agent.coroutines:
                if coroutine.waits_for == "result" and self._memberships.get(name) == membership:
                    coroutine.schedule_version += 1
                    coroutine.waits_for = "collective"

    def _apply_slowdown(self, fault: Fault) -> None:
        """Change speeds from now on. Computations and transfers in progress keep theirs."""
        self._world = degraded(self._world, fault)
        if fault.kind == "quota":
            self._granted_cores[fault.member] /= fault.factor
        if fault.kind != "narrow" and fault.member in self._agents:
            self._agents[fault.member].device = self._world.device(fault.member)

    def _deliver(self, name: str, message: Any) -> None:
        agent = self._agents.get(name)
        if agent is None:
            return
        if isinstance(message, BACKGROUND_ORDERS):
            self._respond_in_background(name, agent, message)
            return
        if agent.main_coroutine is None:
            self._handle_startup_message(name, agent, message)
            return
        if agent.worker is not None and isinstance(message, PieceRequest | OfferClosed):
            for chunk in agent.worker.file_sender.respond(message):
                self._send_to_coordinator(name, chunk)
            return
        agent.inbox.append(message)
        if agent.main_coroutine.waits_for == "message":
            self._resume(name, agent.main_coroutine, agent.inbox.popleft())
        elif agent.main_coroutine.waits_for == "either":
            self._resume(name, agent.main_coroutine, None)
        elif getattr(message, "at_once", False):
            self._transport.withdraw(name)
            for coroutine in agent.coroutines:
                if coroutine.waits_for in ("collective", "data"):
                    self._resume(name, coroutine, Aborted("the group has a new version"))

    def _respond_in_background(self, name: str, agent: SimulatedAgent, order: Any) -> None:
        response: messages.WireMessage
        if isinstance(order, messages.ProbeHosts):
            hosts = {host: self._can_dial(name, host.partition("@")[0]) for host in order.endpoints}
            timed = hosts if len(self._world.devices) <= MAX_FULL_MESH else ()  # Others are unused.
            round_trips_s = {h: 2 * self._measure(name, h.partition("@")[0])[0][1] for h in timed}
            response = messages.HostReachability(hosts=hosts, round_trips_s=round_trips_s)
            seconds = 0.0 if all(hosts.values()) or not self._broken_pairs else LINK_LIMIT_S
        elif isinstance(order, messages.ProbeLink):
            is_open = order.peer == messages.SERVER or self._can_dial(name, order.peer)
            links = self._measure(name, order.peer) if is_open else ()
            response = messages.LinkMeasurements(peer=order.peer, links=links)
            seconds = 2 * PROBE_ROUND_TRIPS * links[0][1] if links else LINK_LIMIT_S
        else:
            return

        def respond() -> None:
            if self._agents.get(name) is agent:
                self._send_to_coordinator(name, response)

        self._schedule(seconds, respond)

    def _can_dial(self, name: str, peer: str) -> bool:
        return self._can_reach(name, peer) and not self._world.is_cut_off(name, peer)

    def _measure(self, name: str, peer: str) -> MeasuredLinks:
        """Return the link to a peer. The server is halfway along the agent's best link."""
        links = [k for k in self._world.links if name in (k.a, k.b)]
        if is_direct := peer != messages.SERVER:
            links = [link for link in links if peer in (link.a, link.b)]
        latency_s = min((link.latency_s for link in links), default=0.0) / (1 if is_direct else 2)
        bytes_per_s = max((link.bytes_per_s for link in links), default=UNDESCRIBED_BYTES_PER_S)
        return ((peer, latency_s, bytes_per_s),)

    def _handle_startup_message(self, name: str, agent: SimulatedAgent, message: Any) -> None:
        """Start a worker or server once its welcome and the files of its state have arrived."""
        if isinstance(message, messages.Welcome):
            agent.welcome = message
        elif isinstance(message, messages.StateChunk):
            agent.assembly.add(message)
        else:
            if isinstance(message, messages.WhoAreYou):  # from a coordinator that was restarted
                self._send_to_coordinator(name, self._hellos[name])
            return
        files = agent.assembly.files
        if agent.welcome is None or len(files) < agent.welcome.num_files:
            return
        if agent.device is None:
            agent.main_coroutine = AgentCoroutine(ParameterServer(self._hellos[name]).run_loop())
            self._resume(name, agent.main_coroutine, None)
            return
        learner = ModelLearner(self._setup)
        hello = self._hellos[name]
        worker = Worker(
            name, learner, hello=hello, get_granted_cores=lambda: self._granted_cores[name]
        )
        try:
            if files:
                worker.resume(files)
        except CoterieError as error:
            self._send_to_coordinator(name, messages.JobRefused(reason=str(error)))
            return
        agent.worker = worker
        self._send_to_coordinator(name, worker.learner.ready())
        agent.main_coroutine = AgentCoroutine(worker.run_loop())
        self._resume(name, agent.main_coroutine, None)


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
        self._restart_s = cluster.restart_s
        self._show = show
        self._num_shown = 0
        self._cached_links = lru_cache(maxsize=8)(cluster.links_among)
        self._first_machine = FirstMachine(world.links)
        self._links_by_agent = defaultdict[str, list[Link]](list)
        for link in self._cached_links(tuple(device.name for device in world.devices)):
            self._links_by_agent[link.a].append(link)
            self._links_by_agent[link.b].append(link)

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

    def _control_latency_s(self, name: str) -> float:
        return max(MESSAGE_LATENCY_S, self._first_machine.latency_s(name))

    def _server_transfer_s(self, sender: str, receiver: str, num_bytes: int) -> float:
        is_upload = receiver == messages.SERVER
        member = sender if is_upload else receiver
        return self._first_machine.transfer_s(member, is_upload, num_bytes, self._now_s)

    # -- measurements -----------------------------------------------------------------------------

    def _deliver(self, name: str, message: Any) -> None:
        match message:
            case _ if name == messages.SERVER:
                super()._deliver(name, message)
            case messages.ProbeSteps(batch_sizes=sizes):
                self._send_to_coordinator(name, self._probe_result(name, sizes))
            case messages.ProbeLink(peer=peer):
                links = self._unreported_links(name)
                if peer == messages.SERVER:
                    links += self._measure(name, peer)
                elif all(each[0] != peer for each in links):
                    (link,) = self._cached_links((name, peer))
                    links += ((peer, link.latency_s, link.bytes_per_s),)
                self._send_to_coordinator(name, messages.LinkMeasurements(peer=peer, links=links))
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

    def _unreported_links(self, name: str) -> MeasuredLinks:
        """Return all links of an agent that are unknown, which saves a request for each."""
        known = self.coordinator.run.measurements.links
        return tuple(
            (link.b if name == link.a else link.a, link.latency_s, link.bytes_per_s)
            for link in self._links_by_agent[name]
            if frozenset((link.a, link.b)) not in known
        )

    def _links_among(self, members: tuple[str, ...]) -> tuple[Link, ...]:
        return self._cached_links(members)
