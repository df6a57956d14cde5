"""A coordinator whose orders are fixed: form a group, train six rounds, send the state, stop.

It gives the same orders to agents in processes of their own and to simulated ones, so that their
results can be compared.
"""

from __future__ import annotations

from typing import Any

from coterie.cluster.transport.control import messages
from coterie.cluster.transport.control.file_chunks import FileAssembler
from coterie.config.job import Job
from coterie.rounds.coordinator.state.base_run import BaseRun
from coterie.rounds.coordinator.state.membership import AgentRegistry
from coterie.rounds.coordinator.state.planning import uses_server
from coterie.sync.parser import parse
from coterie.types import Layout

SHARES = {"ann": 5, "bob": 3, "cid": 4, "dan": 2}
NAMES = tuple(SHARES)
NUM_ROUNDS = 6
NUM_LAST_SAMPLES = 3  # of the last round, so that a member has none
NUM_FILES = 2  # of each member's state


class ScriptedCoordinator:
    """Gives the orders for one strategy, and keeps what the participants send."""

    batch_due_s = None  # It acts on each message at once.

    def __init__(self, strategy: str, members: tuple[str, ...], job: Job) -> None:
        self.strategy, self.members = parse(strategy), members
        self.run = BaseRun(job, len(members))
        self.run.membership = AgentRegistry()
        self.run.membership.is_large = False
        self.run.membership.server.is_used = uses_server(self.strategy)
        server = (messages.SERVER,) if uses_server(self.strategy) else ()
        self.participants = {*members, *server}
        self.received: list[tuple[str, Any]] = []
        self._hellos: dict[str, messages.Hello] = {}
        self._ready: dict[str, messages.TaskReady] = {}
        self._formed: set[str] = set()
        self._left: set[str] = set()
        self._states = {name: FileAssembler() for name in members}

    def start(self, now_s: float) -> None:
        """Wait for the participants."""

    def tick(self, now_s: float) -> None:
        """Do nothing: the orders depend on messages alone."""

    def receive(self, name: str, message: Any, now_s: float) -> None:
        """Give the next order once all participants have carried out the one before."""
        if isinstance(message, messages.Heartbeat):
            return
        self.received.append((name, message))
        match message:
            case messages.Hello():
                if name not in self._hellos:  # else it says where it listens
                    job = self.run.job.model_dump(by_alias=True, mode="json")
                    self._send(messages.Welcome(job={} if name == messages.SERVER else job), name)
                self._hellos[name] = message
                self._form_group()
            case messages.TaskReady():
                self._ready[name] = message
                self._form_group()
            case messages.GroupFormed():
                self._formed.add(name)
                if self._formed == self.participants:
                    self._send_rounds()
            case messages.StateChunk():
                self._states[name].add(message)
                if all(len(self.files(member)) == NUM_FILES for member in self.members):
                    self._send(messages.Stop(reason="all rounds are done"))
            case messages.Goodbye():
                self._left.add(name)
                self.run.is_done = self._left == self.participants
            case (
                messages.RunFailed()
                | messages.JobRefused()
                | messages.RoundAborted()
                | messages.Rejection()
            ):
                raise AssertionError(f"{name}, {self.strategy}: {message}")

    @property
    def layout(self) -> Layout:
        """The layout of the model that the members have built."""
        ready = self._ready[self.members[0]]
        return Layout(ready.names, ready.shapes)

    def files(self, member: str) -> dict[str, bytes]:
        """The complete files of a member's state."""
        return self._states[member].files

    def blocks(self) -> list[messages.Block]:
        """One block of all rounds, or one for each round of each member if they push alone."""
        steps, exchange = self.strategy.steps_per_sync, self.strategy.exchange
        if not exchange.asynchronous:
            num_samples = sum(SHARES.values()) * steps * (NUM_ROUNDS - 1) + NUM_LAST_SAMPLES
            return [self._block(1, (0, num_samples), {name: SHARES[name] for name in self.members})]
        blocks, start = [], 0
        for first_round, name in enumerate(self.members * NUM_ROUNDS, start=1):
            stop = start + SHARES[name] * steps
            blocks.append(self._block(first_round, (start, stop), {name: SHARES[name]}))
            start = stop
        return blocks

    def _block(
        self, first_round: int, span: tuple[int, int], shares: dict[str, int]
    ) -> messages.Block:
        return messages.Block(
            term=1,
            first_round=first_round,
            data_epoch=0,
            spans=(span,),
            shares=shares,
            every=self.strategy.steps_per_sync,
            strategy=repr(self.strategy),
            batch=4 if self.strategy.has_dynamic_steps else None,
            least=1 if self.strategy.exchange.required_members() > 1 else 2,
        )

    def _send(self, message: messages.WireMessage, *names: str) -> None:
        for name in names or sorted(self.participants):
            self.run.outbox.send(name, message)

    def _form_group(self) -> None:
        """Form the group once everybody is connected and all members have built the task."""
        if self._ready.keys() != set(self.members) or self._hellos.keys() != self.participants:
            return
        first, server = self.members[0], self._hellos.get(messages.SERVER)
        self._send(
            messages.Membership(
                version=1,
                members=self.members,
                contacts=tuple(self._hellos[name].endpoint for name in self.members),
                server_address=server.endpoint if server else "",
                is_asynchronous=self.strategy.exchange.asynchronous,
                names=self._ready[first].names if server else (),
                shapes=self._ready[first].shapes if server else (),
            )
        )

    def _send_rounds(self) -> None:
        for block in self.blocks():
            self._send(block)
        if self.strategy.overlap:
            self._send(messages.FinishSync(group_version=1))
        request = messages.SendState(group_version=1, ticket=1, includes_model=True)
        self._send(request, *self.members)
