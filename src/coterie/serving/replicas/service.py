"""Serves a model with several replicas behind one address, locally and on machines that join."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from typing import Any

import orjson

from coterie.serving.replicas.invitation import Invitation, WeightsSender
from coterie.serving.replicas.pool import ReplicaPool
from coterie.stages.processes import ReplicaProcesses, parent_line, share_machine
from coterie.transport.control.admission import Admission
from coterie.transport.control.keys import CoordinatorKeys
from coterie.transport.data.calls import Buffers, CallServer


@dataclass(frozen=True)
class ReplicaService:
    """Opens a pool of `num` local replica processes and any machines that join.

    `on_first` is called once the first replica is ready, with the model's name, its version and
    whether it can chat.
    `on_change` is called with a replica's name, its new state and the reason.
    """

    command: Sequence[str]  # gets the replica's name, and calls `run_child_replica`
    num: int
    on_first: Callable[[str, str, bool], object]
    on_change: Callable[[str, str, str], object] = lambda name, state, reason: None
    invitation: Invitation | None = None

    @asynccontextmanager
    async def open(self) -> AsyncIterator[ReplicaPool]:
        """Yield the pool once it is ready, or raise `JobError` if the model cannot be opened."""
        keys = CoordinatorKeys.make()
        replicas = _Replicas(keys, self.on_change)
        secret = parent_line(replicas.server.address, keys.join_key)
        names = [f"replica-{index}" for index in range(self.num)]
        commands = {name: [*self.command, name] for name in names}
        processes = ReplicaProcesses(
            share_machine(commands, secret), replicas.on_exit, replicas.first.done
        )
        try:
            async with processes.running() as keeping:
                either: list[asyncio.Future[Any]] = [replicas.first, keeping]
                await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)
                if keeping.done():
                    keeping.result()
                model, version, can_chat = replicas.first.result()
                self.on_first(model, version, can_chat)
                async with replicas.inviting(self.invitation, model):
                    yield replicas.pool
        finally:
            await replicas.close()


@dataclass
class _Replicas:
    """The connected replicas. Those without a model are sent one before they join the pool."""

    keys: CoordinatorKeys
    on_change: Callable[[str, str, str], object]
    server: CallServer = field(init=False)
    pool: ReplicaPool = field(init=False)
    first: asyncio.Future[tuple[str, str, bool]] = field(init=False)
    _is_closing: bool = False
    _sender: WeightsSender | None = None
    _reasons: dict[str, str] = field(default_factory=dict)  # why a process has ended
    _sending: set[asyncio.Task[None]] = field(default_factory=set)

    def __post_init__(self) -> None:
        admission = Admission(frozenset([self.keys.join_key.agent_public]))
        self.server = CallServer(admission, self._on_ready, self._on_gone)
        self.pool = ReplicaPool(self.server.call)
        self.first = asyncio.get_running_loop().create_future()

    def on_exit(self, name: str, what: str) -> None:
        """Record that a local process has exited."""
        self._reasons[name] = what
        self.server.forget(name)
        if name in self._reasons:  # it had not connected
            self._report_lost(name)

    async def close(self) -> None:
        """Tell all replicas that the server has stopped. It is safe to call this twice."""
        self._is_closing = True
        await self.server.close()

    @asynccontextmanager
    async def inviting(self, invitation: Invitation | None, model: str) -> AsyncIterator[None]:
        """Let other machines join until the context exits, and then stop all replicas."""
        async with AsyncExitStack() as stack:
            if invitation is not None:
                source, step = invitation.source, invitation.step
                self._sender = WeightsSender(source, step, self.server, self._on_joined)
                is_taken = self.pool.routing.loads.__contains__
                admission = invitation.open(self.keys, model, self.server.address, is_taken)
                stack.push_async_callback(asyncio.to_thread, admission.close)
                await stack.enter_async_context(self._sender.watching())
            stack.push_async_callback(self.close)
            yield

    def _on_ready(self, name: str, about: Buffers) -> None:
        described = orjson.loads(about[0])
        if described["version"]:
            self._on_joined(name)
            if not self.first.done():
                can_chat = described.get("chat", False)
                self.first.set_result((described["model"], described["version"], can_chat))
        elif self._sender is not None:
            task = asyncio.create_task(self._sender.send(name))
            self._sending.add(task)
            task.add_done_callback(self._sending.discard)

    def _on_joined(self, name: str) -> None:
        self.pool.join(name)
        self.on_change(name, "ready", "")

    def _on_gone(self, name: str) -> None:
        self.pool.leave(name)
        self._report_lost(name)
        if self._sender is not None:
            self._sender.forget(name)

    def _report_lost(self, name: str) -> None:
        reason = self._reasons.pop(name, "its connection has closed")
        if not self._is_closing:
            self.on_change(name, "lost", reason)
