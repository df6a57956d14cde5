"""Performs the effects of simulated agents: computing, messages and collective operations."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import permutations
from typing import Any

import torch
from torch import Tensor

from coterie.cluster.transport.control import messages
from coterie.cluster.transport.control.channel import take_messages
from coterie.cluster.transport.data.in_memory import MemoryTransport, PendingCollective
from coterie.engines.simulation.agent import (
    GROUP_SETUP_S,
    LINK_LIMIT_S,
    AgentCoroutine,
    SimulatedAgent,
    collective_call,
    collective_cost_s,
    pipeline_pass,
    value_or_error,
)
from coterie.engines.simulation.virtual_time import VirtualTimeEngine
from coterie.errors import Aborted, CoterieError, PeerUnreachable
from coterie.planner.cost.communication import overlapped_reduce_s
from coterie.rounds.agents.group.worker import Worker
from coterie.rounds.agents.runtime import effects
from coterie.rounds.coordinator.coordinator import Coordinator
from coterie.world import Link, World

PENDING = object()  # stands for a result that takes time or needs other agents
REJOIN_S = 1.0  # until an agent that was told to join again does so
RESULT_SPREAD = 0.02  # the last agent gets a collective's result this much later than the first


class EffectEngine(VirtualTimeEngine):
    """Runs the coroutines of simulated agents, with the speeds of devices and links in `world`."""

    def __init__(
        self, make_coordinator: Callable[[Sequence[dict[str, Any]]], Coordinator], world: World
    ) -> None:
        super().__init__(make_coordinator)
        self._world = world
        self._transport = MemoryTransport()
        self._memberships: dict[str, messages.Membership] = {}
        self._lost_peers: dict[tuple[str, int], str] = {}  # by agent and group version
        self._finished_workers: dict[str, Worker] = {}
        self._last_sum: tuple[World, tuple[tuple[str, ...], int], float] | None = None

    def _send_via_server(self, sender: str, receiver: str, channel: str, data: bytes) -> None:
        """Deliver data to or from the parameter server after its transfer time."""
        server = self._agents.get(messages.SERVER)

        def arrive() -> None:
            # Otherwise the server has died in the meantime.
            is_lost = self._is_offline(sender) or self._is_offline(receiver)
            if server is self._agents.get(messages.SERVER) and not is_lost:
                self._run_in_agent(
                    receiver, lambda: self._deliver_data(receiver, sender, channel, data)
                )

        def send() -> None:
            seconds = self._server_transfer_s(sender, receiver, len(data))
            self._transferring_until_s = max(self._transferring_until_s, self._now_s + seconds)
            self._schedule(seconds, arrive)

        self._run_in_agent(sender, send)

    def _server_transfer_s(self, sender: str, receiver: str, num_bytes: int) -> float:
        """Return the time until a message to or from the server arrives, if it is sent now."""
        member = sender if receiver == messages.SERVER else receiver
        links = [link for link in self._world.links if member in (link.a, link.b)]
        return min((link.latency_s + num_bytes / link.bytes_per_s for link in links), default=0.0)

    def _deliver_data(self, receiver: str, sender: str, channel: str, data: bytes) -> None:
        agent = self._agents.get(receiver)
        if agent is None:
            return
        agent.server_messages.append((sender, channel, data))
        coroutine = agent.main_coroutine
        is_listening = coroutine is not None and coroutine.waits_for in ("data", "message")
        if coroutine is not None and is_listening and coroutine.channel == channel:
            self._resume(receiver, coroutine, agent.take_server_message(channel))

    def _resume(self, name: str, coroutine: AgentCoroutine, answer: Any) -> None:
        """Run a coroutine until it waits for time or for other agents."""
        agent = self._agents[name]
        agent.resumed_s = self._now_s
        coroutine.waits_for = ""
        coroutine.channel = ""
        coroutine.computing_since_s = None
        coroutine.schedule_version += 1
        if coroutine.convert_answer is not None:
            convert, coroutine.convert_answer = coroutine.convert_answer, None
            answer = convert(answer)
        while True:
            try:
                if isinstance(answer, CoterieError):
                    effect = coroutine.generator.throw(answer)
                else:
                    effect = coroutine.generator.send(answer)
            except StopIteration as end:
                self._finish_coroutine(name, coroutine, end.value)
                return
            except CoterieError as error:
                self._finish_coroutine(name, coroutine, error)
                return
            coroutine.waits_for = ""
            coroutine.channel = ""
            answer = self._perform_effect(name, agent, coroutine, effect)
            if answer is PENDING:
                return

    def _finish_coroutine(self, name: str, coroutine: AgentCoroutine, result: Any) -> None:
        agent = self._agents[name]
        coroutine.result = result
        coroutine.is_done = True
        if coroutine is agent.main_coroutine:
            if agent.worker is not None:
                self._finished_workers[name] = agent.worker
            del self._agents[name]
            if agent.worker is not None and agent.worker.should_rejoin:
                self._schedule(REJOIN_S, lambda: self._start_agent(name))
            return
        if agent.main_coroutine is not None and agent.main_coroutine.waits_for == "background sync":
            agent.background_sync = None
            self._resume(name, agent.main_coroutine, result)
        elif agent.main_coroutine is not None and agent.main_coroutine.waits_for == "either":
            self._resume(name, agent.main_coroutine, None)

    def _perform_effect(
        self, name: str, agent: SimulatedAgent, coroutine: AgentCoroutine, effect: Any
    ) -> Any:
        """Return an effect's result, or PENDING if it takes time or needs other agents."""
        match effect:
            case effects.Now() | effects.WallTime():
                return self._now_s
            case effects.TakeMessages(kind, before):
                return take_messages(agent.inbox, kind, before)
            case effects.SendMessage(message):
                return self._send_to_coordinator(name, message)
            case effects.SendInBackground(make):
                for message in make():
                    self._send_to_coordinator(name, message)
                return None
            case effects.AbandonCollective(handle):
                agent.background_sync = None
                handle.schedule_version += 1
                return self._transport.withdraw(name)
            case effects.ReceiveMessage():
                coroutine.waits_for = "message"
                return agent.inbox.popleft() if agent.inbox else PENDING
            case effects.PollMessage():
                return agent.inbox.popleft() if agent.inbox else None
            case effects.WatchMessages(kind):
                return lambda: any(isinstance(message, kind) for message in agent.inbox)
            case effects.ReceiveAny(channel):
                coroutine.waits_for = "message"
                coroutine.channel = channel
                if agent.inbox:
                    return agent.inbox.popleft()
                return agent.take_server_message(channel) or PENDING
            case effects.Compute() | effects.StreamGradient() | effects.RunPipeline():
                self._compute(name, agent, coroutine, effect)
                return PENDING
            case _ if agent.has_abort_order():
                return Aborted("the group has a new version")
        return self._perform_group_effect(name, agent, coroutine, effect)

    def _compute(
        self, name: str, agent: SimulatedAgent, coroutine: AgentCoroutine, effect: Any
    ) -> None:
        match effect:
            case effects.StepSimulators(run, _):
                assert agent.device is not None
                coroutine.computing_since_s = self._now_s
                result = value_or_error(run)
                num_steps = 0 if isinstance(result, CoterieError) else result
                self._resume_later(name, coroutine, num_steps * agent.device.per_sample_s, result)
            case effects.Compute(run, batches):
                assert agent.device is not None
                seconds = sum(map(agent.device.step_s, batches))
                if not isinstance(effect, effects.ComputeMetrics):  # It may take any time.
                    coroutine.computing_since_s = self._now_s
                self._resume_later(name, coroutine, seconds, value_or_error(run))
            case effects.StreamGradient(run, batches):
                self._stream_gradients(name, agent, coroutine, run, batches)
            case effects.RunPipeline():
                layers = self._world.chain or self.coordinator.run.measurements.model_layers
                world = replace(self._world, chain=layers)
                self._resume_later(name, coroutine, *pipeline_pass(agent, effect, name, world))

    def _perform_group_effect(
        self, name: str, agent: SimulatedAgent, coroutine: AgentCoroutine, effect: Any
    ) -> Any:
        match effect:
            case effects.StartCollective(collective):
                agent.background_sync = background_sync = AgentCoroutine(collective)

                def begin() -> None:
                    if self._agents.get(name) is agent and agent.background_sync is background_sync:
                        self._resume(name, background_sync, None)

                self._schedule(0.0, lambda: self._run_in_agent(name, begin, is_internal=True))
                return background_sync
            case effects.PollCollective(handle):
                return handle is not None and handle.is_done
            case effects.AwaitCollective():
                coroutine.waits_for = "either"  # the background sync or a message
                return PENDING
            case effects.FinishCollective(handle):
                coroutine.waits_for = "background sync"
                return handle.result if handle.is_done else PENDING
            case effects.SendBytes(receiver, channel, data):
                self._send_via_server(name, receiver, channel, data)
                return None
            case effects.ReceiveBytes(channel, wait, patience_s):
                coroutine.waits_for = "data"
                coroutine.channel = channel
                message = agent.take_server_message(channel)
                if message is None and wait and patience_s is not None:
                    self._resume_later(name, coroutine, patience_s, None)
                return message or (PENDING if wait else None)
        self._join_collective(name, coroutine, effect)
        return PENDING

    def _stream_gradients(
        self,
        name: str,
        agent: SimulatedAgent,
        coroutine: AgentCoroutine,
        run: Any,
        batches: tuple[int, ...],
    ) -> None:
        """Sum all gradient buckets at once, starting when the first would be sent."""
        assert agent.device is not None
        parts: list[Tensor] = []
        value = value_or_error(lambda: run(parts.append))
        seconds = sum(map(agent.device.step_s, batches))

        def convert_total(total: Any) -> Any:
            if isinstance(total, Aborted):
                return value if isinstance(value, CoterieError) else (value, False, seconds)
            for part, sum_P in zip(parts, total.split([p.numel() for p in parts]), strict=True):
                part.copy_(sum_P)
            return value if isinstance(value, CoterieError) else (value, True, seconds)

        coroutine.convert_answer = convert_total
        version = coroutine.schedule_version
        total = effects.AllReduce(torch.cat(parts))
        sum_s = self._sum_s(name, total)
        begins_s = seconds - overlapped_reduce_s(len(parts), sum_s, seconds)

        def join_collective() -> None:
            if self._agents.get(name) is agent and coroutine.schedule_version == version:
                if agent.has_abort_order():
                    self._resume(name, coroutine, Aborted("the group has a new version"))
                else:
                    self._join_collective(name, coroutine, total)

        self._schedule(
            begins_s, lambda: self._run_in_agent(name, join_collective, is_internal=True)
        )

    def _sum_s(self, name: str, total: effects.AllReduce) -> float:
        """Return the time of an all-reduce in an agent's group, cached for the others."""
        members = self._memberships[name].members
        key = members, total.vector_N.nbytes
        if (
            self._last_sum is None
            or self._last_sum[0] is not self._world
            or self._last_sum[1] != key
        ):
            call = collective_call(name, 0, total)
            links = self._links_among(members)
            self._last_sum = self._world, key, collective_cost_s(call, members, links)
        return self._last_sum[2]

    def _resume_later(
        self,
        name: str,
        coroutine: AgentCoroutine,
        seconds: float,
        answer: Any,
        is_internal: bool = True,
    ) -> None:
        agent = self._agents[name]
        version = coroutine.schedule_version

        def resume() -> None:
            if self._agents.get(name) is agent and coroutine.schedule_version == version:
                self._resume(name, coroutine, answer)

        self._schedule(seconds, lambda: self._run_in_agent(name, resume, is_internal))

    def _join_collective(self, name: str, coroutine: AgentCoroutine, effect: Any) -> None:
        coroutine.waits_for = "collective"
        if isinstance(effect, effects.FormGroup):
            previous = self._memberships.get(name)
            if previous and previous.server_address != effect.membership.server_address:
                self._agents[name].server_messages.clear()
            self._memberships[name] = effect.membership
            self._transport.add_group(effect.membership.version, effect.membership.members)
            if effect.membership.is_asynchronous:
                self._resume_later(name, coroutine, GROUP_SETUP_S, None)
                return
        if peer := self._lost_peers.get((name, self._memberships[name].version)):
            self._resume_later(name, coroutine, 0.0, PeerUnreachable(peer))
            return
        version = coroutine.schedule_version

        def submit() -> None:
            if coroutine.schedule_version == version:
                self._submit_call(
                    name, collective_call(name, self._memberships[name].version, effect)
                )

        self._run_in_agent(name, submit)

    def _links_among(self, members: tuple[str, ...]) -> tuple[Link, ...]:
        return self._world.subset(members).links

    def _submit_call(self, name: str, call: PendingCollective) -> None:
        results = self._transport.submit(name, call)
        if results is None:
            return
        if self._broken_pairs and self._abort_if_broken(name, tuple(results)):
            return
        seconds = collective_cost_s(call, tuple(results), self._links_among(tuple(results)))
        for rank, (member, result) in enumerate(results.items()):
            delay_s = seconds * (1 + RESULT_SPREAD * rank / len(results))
            for coroutine in self._agents[member].coroutines:
                if coroutine.waits_for == "collective":
                    coroutine.waits_for = "result"
                    self._resume_later(member, coroutine, delay_s, result, is_internal=False)

    def _abort_if_broken(self, name: str, members: tuple[str, ...]) -> bool:
        """Fail a collective on both ends of each broken link that it needs. The others wait."""
        if self._memberships[name].server_address:
            return False
        ends = {a: b for a, b in permutations(members, 2) if not self._can_reach(a, b)}
        for member, peer in ends.items():
            self._lost_peers[member, self._memberships[member].version] = peer
            for coroutine in self._agents[member].coroutines:
                if coroutine.waits_for == "collective":
                    self._resume_later(member, coroutine, LINK_LIMIT_S, PeerUnreachable(peer))
        return bool(ends)
