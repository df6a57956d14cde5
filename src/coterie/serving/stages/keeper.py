"""Measures the available machines, plans a model's pipelines on them, and loads the weights."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Iterable
from dataclasses import dataclass, field, replace
from functools import partial

from coterie.capacity.serving_pipelines import MeasuredMachine, PipelinePlan, plan_pipelines
from coterie.errors import JobError
from coterie.serving.http.app import Limits
from coterie.serving.replicas.pool import ReplicaPool
from coterie.serving.stages.outline import Outline
from coterie.serving.stages.pipeline import Pipeline, with_batching
from coterie.serving.stages.remote_stage import RemoteStage, StageFailed
from coterie.serving.stages.weights import MappedWeights
from coterie.transport.data.calls import CallLost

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
        self.pool = ReplicaPool(lambda name, frames: self._running[name][1].call(frames), 0.0)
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
