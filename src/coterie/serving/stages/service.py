"""Serves a model whose layers are split among local processes and machines that join."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

from coterie.capacity.serving_pipelines import MeasuredMachine, PipelinePlan, plan_pipelines
from coterie.errors import JobError
from coterie.serving.http.app import Limits
from coterie.serving.replacing import NewerModels
from coterie.serving.replicas.invitation import Invitation
from coterie.serving.replicas.pool import ReplicaPool
from coterie.serving.stages.outline import MappedWeights, Outline
from coterie.serving.stages.pipeline import Pipeline, RemoteStage, StageFailed, with_batching
from coterie.stages.processes import ReplicaProcesses, parent_line, share_machine
from coterie.transport.control.admission import Admission
from coterie.transport.control.keys import CoordinatorKeys
from coterie.transport.data.calls import CallLost, CallServer

_LOGGER = logging.getLogger("coterie.serving")

RETRY_S = 30.0
RESTART_S = 60.0  # how long requests wait for a lost stage's layers to be reloaded


@dataclass(frozen=True)
class StageSettings:
    """The model to serve in stages, and the machines that may serve it."""

    outline: Outline
    num_stages: int | None  # None chooses the number from measured times.
    own_names: Collection[str]  # the names of the local processes
    can_grow: bool  # whether other machines may join
    limits: Limits = field(default_factory=Limits)


class PipelineKeeper:
    """Forms pipelines from the connected machines, and adds them to a pool as replicas.

    `on_change` is called with the name of a machine or pipeline, its new state and the reason.
    """

    def __init__(
        self,
        settings: StageSettings,
        weights: MappedWeights,
        on_change: Callable[[str, str, str], object],
    ) -> None:
        self.pool = ReplicaPool(lambda name, frames, *_: self._running[name][1].call(frames), 0.0)
        self.stages: dict[str, RemoteStage] = {}
        self.has_begun = asyncio.Event()  # set once it serves or waits for other machines
        self._settings, self._weights, self._on_change = settings, weights, on_change
        self._measured: dict[str, MeasuredMachine] = {}
        self._own_devices: dict[str, str] = {}
        self._running: dict[str, tuple[PipelinePlan, Pipeline]] = {}
        self._is_changed = asyncio.Event()
        self._lack = ""  # the last reported reason why no pipeline is possible

    def join(self, stage: RemoteStage) -> None:
        """Add a machine that has connected."""
        self.stages.setdefault(stage.name, stage)
        self._is_changed.set()

    def leave(self, name: str) -> None:
        """Remove a machine, and stop routing requests to its pipeline."""
        if (stage := self.stages.pop(name, None)) is not None:
            stage.is_lost = True
        if name not in self._settings.own_names:  # Local processes restart with the same speed.
            self._measured.pop(name, None)
        for plan, pipeline in self._running.values():
            if pipeline.lost:
                self.pool.leave(plan.name)
        self._is_changed.set()

    def use(self, weights: MappedWeights) -> None:
        """Switch to other weights, one pipeline at a time."""
        self._weights = weights
        self._is_changed.set()

    async def keep(self) -> None:
        """Replan after each change, or raise `JobError` if the first plan cannot start."""
        while await self._is_changed.wait():
            self._is_changed.clear()
            try:
                await self._follow()
            except CallLost:
                continue  # The loss triggers another plan.
            except StageFailed as error:
                if not self.has_begun.is_set():
                    raise JobError(f"A stage failed to load: {error}") from None
                self._set_aside(error)

    def _set_aside(self, error: StageFailed) -> None:
        """Plan without a failed machine. A local process is retried later."""
        stage, until = self.stages.get(error.name), "until it joins again"
        self.leave(error.name)
        if stage is not None and stage.name in self._settings.own_names:
            again, until = replace(stage, is_lost=False), f"for {RETRY_S:g} s"
            asyncio.get_running_loop().call_later(RETRY_S, self.join, again)
        self._on_change(error.name, "lost", f"{error}; it is not used {until}")

    async def _follow(self) -> None:
        if not self.has_begun.is_set() and self.stages.keys() < set(self._settings.own_names):
            return
        stages, machines = dict(self.stages), []
        for stage in stages.values():  # one at a time: they may share cores and links
            machines.append(self._measured.get(stage.name) or await self._measure(stage))
        plans = await self._plan([self._share_memory(each) for each in machines])
        for plan in plans:
            await self._start(plan, [stages[name] for name in plan.machines])
        await self._finish(lambda plan: plan not in plans)
        self.has_begun.set()

    async def _measure(self, stage: RemoteStage) -> MeasuredMachine:
        device, free_bytes, layers_s = await stage.measure_layers(self._settings.outline)
        machine = MeasuredMachine(stage.name, free_bytes, layers_s, *await stage.measure_link())
        self._measured[stage.name] = machine
        if stage.name in self._settings.own_names:
            self._own_devices[stage.name] = device
        else:
            self._on_change(stage.name, "joined", machine.describe())
        return machine

    def _share_memory(self, machine: MeasuredMachine) -> MeasuredMachine:
        num = list(self._own_devices.values()).count(self._own_devices.get(machine.name, ""))
        return replace(machine, free_bytes=machine.free_bytes / max(1, num))

    async def _plan(self, machines: list[MeasuredMachine]) -> list[PipelinePlan]:
        settings, outline = self._settings, self._settings.outline
        said, self._lack = self._lack, ""
        try:
            return await asyncio.to_thread(
                plan_pipelines, machines, outline.chain, outline.in_bytes, settings.num_stages
            )
        except JobError as error:
            if not settings.can_grow and not self.has_begun.is_set():
                raise JobError(
                    f"{str(error).rstrip('.')}. Let other machines join with --listen."
                ) from None
            self._lack = str(error)
            if settings.can_grow and self._lack != said:
                problem = self._lack.rstrip(".")
                _LOGGER.warning("%s. Serving starts when another machine joins.", problem)
            return []

    async def _start(self, plan: PipelinePlan, stages: list[RemoteStage]) -> None:
        """Start a plan's pipeline with the newest weights, unless it already has them."""
        outline, weights = self._settings.outline, self._weights
        versions = [p.version for same, p in self._running.values() if same == plan and not p.lost]
        if weights.version in versions:
            return
        names = [
            [n for each in layers for n in outline.weight_names[each]] for layers in plan.stages
        ]
        try:
            await _together(map(RemoteStage.store, stages, map(weights.parts, names)))
        except StageFailed as error:
            if not versions:
                raise
            _LOGGER.warning(
                "Sending newer weights failed (%s). Serving continues with step %s.",
                error,
                versions[0],
            )
            return
        await self._finish(lambda other: not set(other.machines).isdisjoint(plan.machines))
        cuts = [layers[0] for layers in plan.stages[1:]]
        await _together(stage.load(outline, cuts, index) for index, stage in enumerate(stages))
        model = await with_batching(replace(outline.model, version=weights.version), stages)
        on_hang = partial(self.pool.set_hung, plan.name)
        pipeline = Pipeline(model, stages, self._settings.limits, on_hang)
        if pipeline.lost:
            return
        self._running[plan.name] = plan, pipeline
        self.pool.max_wait_s = RESTART_S
        self.pool.join(plan.name)
        if not versions:
            self._on_change(plan.name, "ready", plan.describe())

    async def _finish(self, is_over: Callable[[PipelinePlan], bool]) -> None:
        for plan, pipeline in list(self._running.values()):
            if is_over(plan):
                self.pool.leave(plan.name)
                await pipeline.finish()
                del self._running[plan.name]


async def _together(calls: Iterable[Awaitable[None]]) -> None:
    """Wait for all calls even if one fails, so that none is pending when the next plan starts."""
    for result in await asyncio.gather(*calls, return_exceptions=True):
        if result is not None:
            raise result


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
