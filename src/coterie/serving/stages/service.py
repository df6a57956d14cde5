"""Serves a model whose layers are split among local processes and machines that join."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from typing import Any

from coterie.serving.replacing import NewerModels
from coterie.serving.replicas.invitation import Invitation
from coterie.serving.replicas.pool import ReplicaPool
from coterie.serving.replicas.processes import ReplicaProcesses, parent_line, share_machine
from coterie.serving.stages.keeper import PipelineKeeper, StageSettings
from coterie.serving.stages.remote_stage import RemoteStage
from coterie.serving.stages.weights import MappedWeights
from coterie.transport.control.admission import Admission
from coterie.transport.control.keys import CoordinatorKeys
from coterie.transport.data.calls import CallServer


@dataclass(frozen=True)
class StageService:
    """Opens a pool of pipelines. See `ReplicaService` for `on_first` and `on_change`."""

    command: Sequence[str]  # gets the process's name, and runs a `StageWorker`
    settings: StageSettings
    newer: NewerModels[MappedWeights]
    on_first: Callable[[str, str], object]
    on_change: Callable[[str, str, str], object]
    invitation: Invitation | None = None

    @asynccontextmanager
    async def open(self) -> AsyncIterator[ReplicaPool]:
        """Yield a pool that is ready or waits for machines, or raise `JobError` if it fails."""
        keys, weights = CoordinatorKeys.make(), self.newer.open_newest()
        keeper = PipelineKeeper(self.settings, weights, self.on_change)
        soon = asyncio.get_running_loop().call_soon_threadsafe
        model, own_names = self.settings.outline.model.name, self.settings.own_names
        keeping = asyncio.create_task(keeper.keep())

        def on_gone(name: str) -> None:
            keeper.leave(name)
            if name not in own_names and not keeping.cancelling():
                self.on_change(name, "lost", "its connection has closed")

        server: CallServer = CallServer(
            Admission(frozenset([keys.join_key.agent_public])),
            lambda name, _: keeper.join(RemoteStage(name, server.call)),
            on_gone,
        )
        async with AsyncExitStack() as admitting, AsyncExitStack() as stack:
            # Runs while the port can still forward the goodbye.
            stack.push_async_callback(server.close)
            processes = self._processes(server, keys, keeper)
            running = await stack.enter_async_context(processes.running())
            stack.callback(keeping.cancel)
            await _until(keeper.has_begun, keeping, running)
            self.on_first(model, weights.version)
            if self.invitation is not None:
                admission = self.invitation.open(
                    keys, model, server.address, lambda name: name in {*own_names, *keeper.stages}
                )
                admitting.push_async_callback(asyncio.to_thread, admission.close)
            keeping.add_done_callback(lambda task: task.cancelled() or task.result())  # logs errors
            with self.newer.replacing(weights, lambda new: soon(keeper.use, new)):
                yield keeper.pool

    def _processes(
        self, server: CallServer, keys: CoordinatorKeys, keeper: PipelineKeeper
    ) -> ReplicaProcesses:
        def on_exit(name: str, what: str) -> None:
            server.forget(name)
            self.on_change(name, "lost", what)

        secret = parent_line(server.address, keys.join_key)
        commands = {name: [*self.command, name] for name in self.settings.own_names}
        return ReplicaProcesses(share_machine(commands, secret), on_exit, keeper.has_begun.is_set)


async def _until(event: asyncio.Event, *failing: asyncio.Future[Any]) -> None:
    """Wait for an event, but raise at once if one of the futures fails first."""
    waiting = asyncio.create_task(event.wait())
    done, _ = await asyncio.wait([waiting, *failing], return_when=asyncio.FIRST_COMPLETED)
    waiting.cancel()
    for each in done:
        each.result()
