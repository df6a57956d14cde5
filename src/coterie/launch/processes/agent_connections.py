"""Maps the coordinator's connections to agents, and handles connections that are unknown."""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import Any

from coterie.cluster.transport.control.admission import name_is_taken
from coterie.cluster.transport.control.channel import ControlServer, name_of_agent
from coterie.cluster.transport.control.encoding import BadMessage
from coterie.cluster.transport.control.messages import (
    ECHO_TICKET,
    Goodbye,
    Heartbeat,
    Hello,
    Reconnected,
    StateChunk,
    WhoAreYou,
    WireMessage,
)
from coterie.cluster.transport.control.rank_messages import Relaunch
from coterie.rounds.coordinator.admission import IdentityQueries
from coterie.rounds.coordinator.state.agents import Liveness
from coterie.rounds.coordinator.state.base_run import BaseRun
from coterie.runs.log import events
from coterie.runs.recorder import MemoryEvents

MAX_LOGGED_REFUSALS = 100  # unknown connections must not be able to fill the event log


class AgentConnections:
    """Registers agents that introduce themselves, and asks the others to do so."""

    def __init__(self, control_server: ControlServer, run: BaseRun, log: events.Log) -> None:
        self._control_server = control_server
        self._run = run
        self._log = log
        self._identities: dict[str, bytes] = {}  # the connection of each agent
        self._names: dict[bytes, str] = {}  # the agent of each connection
        self.devices: dict[str, tuple[str, str]] = {}  # each agent's machine and its CPU or GPU
        self._identity_queries = IdentityQueries()
        self._memory = MemoryEvents(log)
        self._num_refused = 0
        self._outdated: set[bytes] = set()  # of processes that have to start their script again

    def relaunch(self, run: BaseRun) -> None:
        """Tell all agents to start again, and register their new processes with another run."""
        for identity in self._names:
            self._control_server.refuse(identity, Relaunch.STOP_REASON)
        self._outdated.update(self._names)
        self._run = run
        self._names = {}
        self._identities = {}

    def receive(self) -> Iterator[tuple[str, Any]]:
        """Yield the messages of registered agents, with a BadMessage for invalid ones."""
        for identity, message in self._current_messages():
            hello = message.hello if isinstance(message, Reconnected) else message
            if isinstance(hello, Hello):
                if hello is message and self._is_restart(identity, hello.name):
                    yield hello.name, Goodbye(reason="it was started again")
                if self._run.is_model_lost:
                    continue  # the next coordinator will ask it, so it must not be welcomed twice
                was_asked = hello.name in self._run.membership.awaiting_reconnect
                if not was_asked and self._is_registered(identity, hello):
                    if not self._is_update(message):
                        continue  # a response to a query that crossed its first Hello
                elif not was_asked:
                    self._register(identity, hello)
            name = self._names.get(identity)
            if (
                name is not None
                and isinstance(message, StateChunk)
                and message.ticket == ECHO_TICKET
            ):
                self._control_server.send(identity, message)
            elif name is not None:
                if isinstance(message, Heartbeat):
                    self._memory.record(name, message.memory_bytes)
                yield name, message
            elif isinstance(message, BadMessage):
                self._refuse(identity, str(message))
            elif not isinstance(hello, Hello | Goodbye):
                membership = self._run.membership
                membership.record_signs_of_life({name_of_agent(identity)}, time.monotonic())
                if self._identity_queries.is_due(identity, time.monotonic()):
                    self._control_server.send(identity, WhoAreYou())

    def send(self, name: str, message: WireMessage) -> None:
        """Send a message to an agent, if it is connected."""
        if name in self._identities:
            self._control_server.send(self._identities[name], message)

    def send_to_all(self, message: WireMessage) -> None:
        """Send a message to all connected agents, and to the server."""
        for name in self._identities:
            self.send(name, message)

    def forget(self, name: str) -> None:
        """Forget an agent's connection. If it sends again, it must introduce itself."""
        self._names = {i: n for i, n in self._names.items() if n != name}
        self._identities.pop(name, None)

    def _current_messages(self) -> Iterator[tuple[bytes, Any]]:
        while (received := self._control_server.receive()) is not None:
            if (identity := received[0]) not in self._outdated:
                yield received
                continue
            self._run.membership.record_signs_of_life({name_of_agent(identity)}, time.monotonic())
            self._control_server.refuse(identity, Relaunch.STOP_REASON)

    def _is_restart(self, identity: bytes, name: str) -> bool:
        """Return whether a new process has the name of a silent remote agent."""
        agent = self._run.membership.members.get(name)
        if agent is None or identity in self._names or not self._run.is_remote(name):
            return False
        return agent.detector.liveness(time.monotonic()) is not Liveness.ALIVE

    def _is_registered(self, identity: bytes, hello: Hello) -> bool:
        return (
            hello.name in self._run.membership.members and self._names.get(identity) == hello.name
        )

    def _is_update(self, message: Hello | Reconnected) -> bool:
        """Return whether a registered agent has sent a changed Hello."""
        members = self._run.membership.members
        return isinstance(message, Hello) and members[message.name].hello != message

    def _register(self, identity: bytes, hello: Hello) -> None:
        if hello.name in self._run.membership.members:
            # A second agent of this name, or a restart before the death was noticed.
            self._control_server.refuse(identity, name_is_taken(hello.name))
        elif self._run.is_fenced(hello):
            self._control_server.refuse(
                identity, "This parameter server was replaced by another one."
            )
        else:
            self._memory.forget(hello.name)
            if hello.device == "cpu":  # Heartbeats do not report the memory of a GPU.
                self._memory.limits_bytes[hello.name] = hello.limit_bytes
            self.devices[hello.name] = hello.machine_id or hello.name, hello.device
            self._identities[hello.name] = identity
            self._names = {i: n for n, i in self._identities.items()}

    def _refuse(self, identity: bytes, reason: str) -> None:
        """Refuse an unknown connection, and log the reason."""
        self._control_server.refuse(identity, reason)
        self._num_refused += 1
        if self._num_refused <= MAX_LOGGED_REFUSALS:
            self._log(events.RunWarning(text=f"An agent was refused: {reason}"))
