"""Runs a coordinator and simulated agents in virtual time, and injects faults."""

from __future__ import annotations

import heapq
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from coterie.cluster.transport.control import messages
from coterie.cluster.transport.control.group_changes import GroupReceiver
from coterie.engines.simulation.agent import SimulatedAgent
from coterie.engines.simulation.faults import Fault
from coterie.rounds.coordinator.admission import IdentityQueries
from coterie.rounds.coordinator.coordinator import Coordinator
from coterie.runs.checkpoints.checkpoint_writer import CheckpointData
from coterie.runs.checkpoints.file_data import FileData
from coterie.runs.log.events import Checkpoint, Record

MESSAGE_LATENCY_S = 0.001  # for control messages
DEATH_DETECTION_S = 0.01  # until the engine reports a death
HEARTBEAT_S = 0.25
REPEAT_S = 2.0  # between repetitions of a group's announcement, as in a real run
SERVER_RESTART_S = 0.5  # until an evicted server is replaced


class CoordinatorDriver:
    """Runs a coordinator, replaces it if it is killed, and keeps its events and checkpoints."""

    def __init__(
        self,
        make_coordinator: Callable[[Sequence[dict[str, Any]]], Coordinator],
        send_to_agent: Callable[[str, messages.WireMessage], None],
        end_agent: Callable[[str], None],
    ) -> None:
        self._make_coordinator = make_coordinator
        self._send_to_agent = send_to_agent
        self._end_agent = end_agent
        self.coordinator = make_coordinator(())
        self.is_running = True
        self.is_asleep = False
        self.incarnation = 1  # counts coordinators: the messages of a dead one are lost
        self._pids: dict[str, int] = {}
        self._identity_queries = IdentityQueries()
        self.events: list[dict[str, Any]] = []
        self.checkpoints: list[CheckpointData] = []
        self.best_weights: dict[str, FileData] = {}  # the newest content of each file

    def receive(self, name: str, message: Any, now_s: float) -> None:
        """Pass on an agent's message, or ask an unknown agent to introduce itself."""
        if not self.is_running:
            return
        hello = message.hello if isinstance(message, messages.Reconnected) else message
        if isinstance(hello, messages.Hello):
            is_connected = name in self.coordinator.run.membership.members
            was_asked = name in self.coordinator.run.membership.awaiting_reconnect
            if is_connected and self._pids.get(name) == hello.pid and not was_asked:
                return  # a duplicate response to two queries
            self._pids[name] = hello.pid
        if name in self._pids:
            self.coordinator.receive(name, message, now_s)
        elif not isinstance(message, messages.Goodbye) and self._identity_queries.is_due(
            name, now_s
        ):
            self._send_to_agent(name, messages.WhoAreYou())

    def report_death(self, name: str, now_s: float) -> None:
        """Tell the coordinator that an agent has died."""
        if self.is_running:
            self.coordinator.handle_loss(name, "killed", now_s)

    def tick(self, now_s: float) -> None:
        if self.is_running and not self.is_asleep:
            self.coordinator.tick(now_s)

    def end_batch(self, now_s: float) -> None:
        if self.is_running and not self.is_asleep:
            self.coordinator.end_batch(now_s)

    def flush(self, now_s: float) -> None:
        """Record the coordinator's events and checkpoints, and send its messages."""
        run = self.coordinator.run
        for kind, fields in run.outbox.events:
            self._append(now_s, kind, fields)
        for name, message in run.outbox.messages:
            self._send_to_agent(name, message)
        for checkpoint in run.outbox.checkpoints:
            self.log(now_s, Checkpoint(step=checkpoint.step, round=checkpoint.meta["round"]))
        self.checkpoints += run.outbox.checkpoints
        self.best_weights.update(run.outbox.best_weights)
        for name in run.outbox.evicted:  # if it sends again, it is asked for its identity
            self._pids.pop(name, None)
            self._end_agent(name)
        run.outbox.clear()

    def log(self, now_s: float, event: Record) -> None:
        """Record an event that does not come from the coordinator."""
        self._append(now_s, event.kind, event.fields())

    def _append(self, now_s: float, kind: str, fields: Mapping[str, Any]) -> None:
        stamp = {"seq": len(self.events), "time_s": now_s, "kind": kind}
        self.events.append({**stamp, **fields})

    def kill_coordinator(self) -> bool:
        """Kill the coordinator, and return whether it was killed.

        It is not killed before its first decision, because a real run would not restart it then.
        """
        if not self.is_running or not self.coordinator.run.has_begun:
            return False
        self.is_running, self.incarnation = False, self.incarnation + 1
        self._pids.clear()
        self._identity_queries = IdentityQueries()
        return True

    def restart_coordinator(self, now_s: float) -> None:
        """Start a new coordinator, which knows the events but no agents yet."""
        self.coordinator = self._make_coordinator(self.events)
        self.is_running = True
        self.coordinator.start(now_s)


class VirtualTimeEngine(ABC):
    """Executes scheduled actions in order of virtual time, so that runs are reproducible.

    Actions at the same time are executed in the order in which they were scheduled.
    """

    heartbeat_s = HEARTBEAT_S

    def __init__(self, make_coordinator: Callable[[Sequence[dict[str, Any]]], Coordinator]) -> None:
        self._driver = CoordinatorDriver(make_coordinator, self._send_to_agent, self._end_evicted)
        self._agents: dict[str, SimulatedAgent] = {}
        self._queue: list[tuple[float, int, Callable[[], None]]] = []
        self._num_scheduled = 0
        self._now_s = 0.0
        self._batch_due_s = 0.0
        self._repeated_s = 0.0
        self._transferring_until_s = 0.0  # when the last transfer that has begun ends
        self._broken_pairs: list[frozenset[str]] = []

    @property
    def coordinator(self) -> Coordinator:
        """The current coordinator, or the last one if it was killed."""
        return self._driver.coordinator

    @abstractmethod
    def _start_agent(self, name: str) -> None:
        """Start an agent."""

    @abstractmethod
    def _remove_agent(self, member: str) -> None:
        """Abort the operations in which other agents wait for a dead agent."""

    @abstractmethod
    def _apply_slowdown(self, fault: Fault) -> None:
        """Slow down a device or a link."""

    @abstractmethod
    def _deliver(self, name: str, message: Any) -> None:
        """Deliver a message of the coordinator to an agent."""

    def _schedule(self, seconds: float, action: Callable[[], None]) -> None:
        self._num_scheduled += 1
        heapq.heappush(self._queue, (self._now_s + seconds, self._num_scheduled, action))

    def _process_next_event(self) -> bool:
        """Execute the next action. Return False if there is none."""
        if not self._queue:
            return False
        self._now_s, _, action = heapq.heappop(self._queue)
        action()
        self._driver.flush(self._now_s)
        if (due_s := self.coordinator.batch_due_s) is not None and due_s > self._batch_due_s:
            self._batch_due_s = due_s
            self._schedule(due_s - self._now_s, lambda: self._driver.end_batch(self._now_s))
        return True

    def _send_heartbeats(self) -> None:
        for name, agent in list(self._agents.items()):
            if agent.held_actions is None and not agent.num_outages:
                self._driver.receive(name, self._heartbeat(agent), self._now_s)
        self._driver.tick(self._now_s)
        self._repeat_announcements()
        self._schedule(self.heartbeat_s, self._send_heartbeats)

    def _repeat_announcements(self) -> None:
        """Repeat the group to members that wait for its lists. A small group relays none."""
        driver = self._driver
        membership = self.coordinator.run.membership
        is_due = membership.is_large and self._now_s >= self._repeated_s + REPEAT_S
        if is_due and driver.is_running and not driver.is_asleep:
            self._repeated_s = self._now_s
            driver.flush(self._now_s)  # The first announcement must not be overtaken.
            for name, message in membership.unacknowledged():
                self._send_to_agent(name, message)

    def _heartbeat(self, agent: SimulatedAgent) -> messages.Heartbeat:
        since_s = agent.stuck_since_s
        if since_s is None and agent.main_coroutine is not None:
            since_s = agent.main_coroutine.computing_since_s
        idle_s = self._now_s - max(agent.resumed_s, self._transferring_until_s)
        return messages.Heartbeat(
            computing_s=0.0 if since_s is None else self._now_s - since_s,
            num_connections=agent.num_connections,
            endpoint=agent.endpoint,
            waiting_s=max(0.0, idle_s) if agent.is_waiting else 0.0,
        )

    def _is_offline(self, name: str) -> bool:
        return name in self._agents and self._agents[name].num_outages > 0

    def _run_in_agent(
        self, name: str, action: Callable[[], None], is_internal: bool = False
    ) -> None:
        """Execute an action in an agent now, or when its fault is over.

        A stopped agent executes nothing. An agent that is cut off executes only internal actions,
        and a stuck agent executes only the others.
        """
        agent = self._agents.get(name)
        if agent is not None and is_internal and agent.stuck_actions is not None:
            agent.stuck_actions.append(action)
            if agent.stuck_since_s is None:
                agent.stuck_since_s = self._now_s
        elif agent is None or agent.held_actions is None or (is_internal and not agent.is_stopped):
            action()
        else:
            agent.held_actions.append(action)

    def _control_latency_s(self, name: str) -> float:
        """Return the time that a message takes between an agent and the coordinator."""
        return MESSAGE_LATENCY_S

    def _send_to_coordinator(self, name: str, message: messages.WireMessage) -> None:
        def arrive() -> None:
            if not self._is_offline(name):
                self._run_in_agent(name, lambda: self._driver.receive(name, message, self._now_s))

        self._schedule(self._control_latency_s(name), arrive)

    def _send_to_agent(self, name: str, message: messages.WireMessage) -> None:
        incarnation = self._driver.incarnation

        def arrive() -> None:
            if self._driver.incarnation == incarnation and not self._is_offline(name):
                self._run_in_agent(name, lambda: self._receive(name, message))

        self._schedule(self._control_latency_s(name), arrive)

    def _receive(self, name: str, message: messages.WireMessage | bytes) -> None:
        """Deliver a message of the coordinator, or a group that some bytes of lists complete."""
        if not isinstance(message, messages.Membership | bytes):
            self._deliver(name, message)
            return
        agent = self._agents.get(name)
        if agent is None or agent.main_coroutine is None:
            return
        groups = agent.groups = agent.groups or GroupReceiver(partial(self._post_lists, name))
        if isinstance(message, bytes):
            group = groups.receive_lists(message)
        else:
            group = groups.receive(message)
        if group is not None:
            self._deliver(name, group)

    def _post_lists(self, sender: str, contact: str, lists: bytes) -> None:
        name = contact.rpartition(":")[0].partition("@")[0]

        def arrive() -> None:
            if self._can_reach(sender, name) and not self._is_offline(name):
                self._run_in_agent(name, lambda: self._receive(name, lists))

        self._schedule(self._control_latency_s(name), arrive)

    # -- faults -----------------------------------------------------------------------------------

    def _inject_fault(self, fault: Fault) -> None:
        if fault.kind == "kill":
            self._kill(fault)
        elif fault.kind == "coordinator":
            if self._driver.kill_coordinator() and fault.recover_after_s is not None:
                self._schedule(fault.recover_after_s, self._replace_coordinator)
        elif fault.kind in ("slow", "quota", "narrow"):
            self._apply_slowdown(fault)
            if fault.recover_after_s is not None:
                inverse = replace(fault, factor=1 / fault.factor)
                self._schedule(fault.recover_after_s, lambda: self._apply_slowdown(inverse))
        elif fault.kind in ("outage", "sleep", "move", "pair", "offline", "asleep"):
            self._break_network(fault)
        elif (agent := self._agents.get(fault.member)) is not None:
            if fault.kind == "stuck" and agent.stuck_actions is None:
                agent.stuck_actions, release = [], self._release_stuck
            elif fault.kind != "stuck" and agent.held_actions is None:
                agent.held_actions, agent.is_stopped = [], fault.kind == "stop"
                release = self._release_held
            else:
                return
            if fault.recover_after_s is not None:
                self._schedule(fault.recover_after_s, lambda: release(fault.member, agent))

    def _break_network(self, fault: Fault) -> None:
        if fault.kind == "pair":
            self._broken_pairs.append(pair := frozenset((fault.member, fault.peer)))
            self._recover(fault, lambda: self._broken_pairs.remove(pair))
        elif fault.kind in ("offline", "asleep"):
            self._isolate_first_machine(fault)
        else:
            self._disconnect(fault)
            self._inject_fault(replace(fault, kind="stop" if fault.kind == "sleep" else "cut"))

    def _isolate_first_machine(self, fault: Fault) -> None:
        """Remote agents can still reach each other, and finish the rounds that need no more."""
        if fault.kind == "asleep" and not self._driver.is_asleep:
            self._driver.is_asleep = True
            self._recover(fault, lambda: self._wake_coordinator(self._now_s - fault.at_s))
        remote = [*filter(self.coordinator.run.is_remote, self._agents)]
        for name in [*self._agents]:
            if name in remote:
                self._disconnect(replace(fault, member=name))
                continue
            for peer in remote:
                self._break_network(replace(fault, member=name, kind="pair", peer=peer))
            if fault.kind == "asleep":
                self._inject_fault(replace(fault, member=name, kind="stop"))

    def _wake_coordinator(self, pause_s: float) -> None:
        self._driver.is_asleep = False
        self.coordinator.run.membership.excuse_pause(pause_s, self._now_s)

    def _disconnect(self, fault: Fault) -> None:
        if (agent := self._agents.get(fault.member)) is None:
            return
        agent.num_outages += 1

        def reconnect() -> None:
            agent.num_outages -= 1
            agent.num_connections += 1
            if fault.kind == "move":
                agent.endpoint = f"{fault.member}@{agent.num_connections}:1"
            if self._agents.get(fault.member) is agent and not agent.num_outages:
                self._driver.receive(fault.member, self._heartbeat(agent), self._now_s)

        self._recover(fault, reconnect)

    def _recover(self, fault: Fault, action: Callable[[], None]) -> None:
        if fault.recover_after_s is not None:
            self._schedule(fault.recover_after_s, action)

    def _can_reach(self, a: str, b: str) -> bool:
        return frozenset((a, b)) not in self._broken_pairs

    def _kill(self, fault: Fault) -> None:
        if self._agents.pop(fault.member, None) is None:
            return
        self._remove_agent(fault.member)
        self._schedule(
            DEATH_DETECTION_S, lambda: self._driver.report_death(fault.member, self._now_s)
        )
        if fault.recover_after_s is not None:
            self._schedule(fault.recover_after_s, lambda: self._start_agent(fault.member))

    def _end_evicted(self, name: str) -> None:
        """Replace an evicted parameter server."""
        if name == messages.SERVER:
            self._kill(Fault(name, self._now_s, SERVER_RESTART_S))

    def _replace_coordinator(self) -> None:
        self._driver.restart_coordinator(self._now_s)
        for name in self.coordinator.run.membership.group.members:
            if name not in self._agents:
                self._driver.report_death(name, self._now_s)

    def _release_stuck(self, name: str, agent: SimulatedAgent) -> None:
        """Finish the computations of an agent that was stuck, in order."""
        actions = agent.stuck_actions or []
        agent.stuck_actions = None
        agent.stuck_since_s = None
        for action in actions:
            if self._agents.get(name) is agent:
                self._run_in_agent(name, action, is_internal=True)

    def _release_held(self, name: str, agent: SimulatedAgent) -> None:
        """Execute what was delayed while an agent was stopped or cut off, in order."""
        actions = agent.held_actions or []
        agent.held_actions = None
        agent.is_stopped = False
        for action in actions:
            if self._agents.get(name) is agent:
                action()
