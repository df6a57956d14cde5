"""Which connection belongs to which agent, and what strangers are answered."""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import Any

from coterie.coordinator.admission import IdentityQueries
from coterie.coordinator.state.base_run import BaseRun
from coterie.coordinator.state.failure_detector import Liveness
from coterie.runs import events
from coterie.runs.recorder import MemoryEvents
from coterie.transport.control.channel import ControlServer, name_of_agent
from coterie.transport.control.encoding import BadMessage
from coterie.transport.control.messages import (
    Goodbye,
    Heartbeat,
    Hello,
    Reconnected,
    WhoAreYou,
    WireMessage,
)

MAX_LOGGED_REFUSALS = 100  # of a run: strangers must not fill its event log


class AgentConnections:
    """Registers agents that introduce themselves, and asks unknown ones who they are."""

    def __init__(self, control_server: ControlServer, run: BaseRun, log: events.Log) -> None:
        self._control_server, self._run, self._log = control_server, run, log
        self._identities: dict[str, bytes] = {}  # of connections, by agent
        self._names: dict[bytes, str] = {}  # the reverse
        self._identity_queries = IdentityQueries()
        self._memory = MemoryEvents(log)
        self._num_refused = 0

    def receive(self) -> Iterator[tuple[str, Any]]:
        """What registered agents have sent: messages, and a BadMessage for anything else."""
        while (received := self._control_server.receive()) is not None:
            identity, message = received
            hello = message.hello if isinstance(message, Reconnected) else message
            if isinstance(hello, Hello):
                if hello is message and self._is_restart(identity, hello.name):
                    yield hello.name, Goodbye(reason="it was started again")
                if self._run.is_model_lost:
                    continue  # the next coordinator asks it, and would welcome it a second time
                was_asked = hello.name in self._run.membership.awaiting_reconnect
                if not was_asked and self._is_registered(identity, hello):
                    if not self._is_update(message):
                        continue  # it answers a query that crossed its first Hello
                elif not was_asked:
                    self._register(identity, hello)
            name = self._names.get(identity)
            if name is not None:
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
        """Take an agent's connection for unknown: if it sends again, it is asked who it is."""
        self._names = {i: n for i, n in self._names.items() if n != name}
        self._identities.pop(name, None)

    def _is_restart(self, identity: bytes, name: str) -> bool:
        """Whether a new process has the name of a silent one, whose end no engine reports."""
        agent = self._run.membership.members.get(name)
        if agent is None or identity in self._names or not self._run.is_remote(name):
            return False
        return agent.detector.liveness(time.monotonic()) is not Liveness.ALIVE

    def _is_registered(self, identity: bytes, hello: Hello) -> bool:
        return (
            hello.name in self._run.membership.members and self._names.get(identity) == hello.name
        )

    def _is_update(self, message: Hello | Reconnected) -> bool:
        """Whether a registered agent has something new to say about itself."""
        members = self._run.membership.members
        return isinstance(message, Hello) and members[message.name].hello != message

    def _register(self, identity: bytes, hello: Hello) -> None:
        if hello.name in self._run.membership.members:
            # A second agent of this name, or a restart before the death was noticed.
            reason = f"the run has an agent {hello.name} already; choose another --name"
            self._control_server.refuse(identity, reason)
        elif self._run.is_fenced(hello):
            self._control_server.refuse(identity, "this parameter server was replaced by another")
        else:
            self._memory.forget(hello.name)
            self._identities[hello.name] = identity
            self._names = {i: n for n, i in self._identities.items()}

    def _refuse(self, identity: bytes, reason: str) -> None:
        """Ask a stranger to leave, and log why."""
        self._control_server.refuse(identity, reason)
        self._num_refused += 1
        if self._num_refused <= MAX_LOGGED_REFUSALS:
            self._log(events.RunWarning(text=f"An agent was refused: {reason}"))
