"""Serves a model whose layers are split among local processes and machines that join."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Collection, Sequence
from contextlib import asynccontextmanager, nullcontext
from dataclasses import dataclass, field, replace
from functools import partial

from coterie.capacity.serving_pipelines import MeasuredMachine, PipelinePlan, revise_pipelines
from coterie.cluster.transport.data.calls import CallLost
from coterie.cluster.workers.connected import (
    OnChange,
    RemoteAgent,
    StageFailed,
    Workers,
    only_losses,
)
from coterie.cluster.workers.open_workers import WorkerSettings, open_workers
from coterie.cluster.workers.transfer import send_files
from coterie.errors import CheckpointError, JobError
from coterie.serving.demand import Capacity
from coterie.serving.http.app import Limits
from coterie.serving.models.torch_model import TorchModel
from coterie.serving.replacing import NewerModels
from coterie.serving.replicas.router import MIN_WAIT_S, ReplicaRouter
from coterie.serving.replicas.wire import Frames
from coterie.serving.stages.outline import MappedWeights, Outline
from coterie.serving.stages.pipeline import Pipeline, Stages, with_batching
from coterie.serving.stages.planning_loop import Keeper, together
from coterie.serving.stages.stage import write_order

_LOGGER = logging.getLogger("coterie.serving")

RESTART_S = 60.0  # how long requests wait for a lost stage's layers to be reloaded
LOOPBACK_LINK = 0.0002, 1e9  # the latency in seconds, and the bytes per second


@dataclass(frozen=True)
class StageSettings:
    """The model to serve in stages, and the machines that may serve it."""

    outline: Outline
    num_stages: int | None  # None chooses the number from measured times.
    can_grow: bool  # whether other machines may join
    limits: Limits = field(default_factory=Limits)


class PipelineKeeper(Keeper):
    """Forms pipelines from the connected machines, and adds them to a router as replicas.

    `on_change` is called with the name of a machine or pipeline, its new state and the reason.
    """

    def __init__(
        self,
        agents: Workers,
        settings: StageSettings,
        weights: MappedWeights,
        on_change: OnChange,
    ) -> None:
        super().__init__(agents, on_change)
        self.router = ReplicaRouter(self._call, 0.0)
        self.router.capacity = self.capacity
        self._settings = settings
        self._weights = weights
        agents.measure_device = self._measure
        self._measured: dict[str, MeasuredMachine] = {}  # without their links
        self._described: set[RemoteAgent] = set()
        self._own_cores = asyncio.Lock()  # Local agents are timed in turn.
        self._own_devices: dict[str, str] = {}
        self._running: dict[str, tuple[PipelinePlan, Pipeline]] = {}
        self._tested: tuple[MappedWeights, TorchModel] | None = None
        self._lack = ""  # the last reported reason why no pipeline is possible

    def use(self, weights: MappedWeights) -> None:
        """Switch to other weights, one pipeline at a time."""
        self._weights = weights
        self.agents.changed.set()

    async def follow(self) -> None:
        self._stop_routing_to_lost()
        stages = self.agents.usable()
        plans = await self._plan([self._describe(stage, stages) for stage in stages.values()])
        for plan in plans:
            await self._start(plan, [stages[name] for name in plan.machines])
        await self._finish(lambda plan: plan not in plans)

    async def finish_requests(self, leaving: Collection[RemoteAgent]) -> None:
        await self._finish(lambda plan: any(agent.name in plan.machines for agent in leaving))

    def capacity(self) -> Capacity:
        if self._lack:
            return Capacity.too_small(len(self.agents.agents))
        lengths = [len(plan.machines) for plan, _ in [*self._running.values()]]
        return Capacity(sum(lengths), max(lengths, default=1))

    def report_health(self) -> None:
        self.router.frozen = {
            name
            for name, (_, pipeline) in self._running.items()
            if any(stage.is_frozen for stage in pipeline.stages)
        }

    async def _call(self, name: str, request: Frames, *_: object) -> Frames:
        try:
            return await self._running[name][1].call(request)
        except CallLost:
            self._stop_routing_to_lost()
            raise

    def _stop_routing_to_lost(self) -> None:
        for plan, pipeline in self._running.values():
            if pipeline.lost:
                self.router.leave(plan.name)

    async def _measure(self, stage: RemoteAgent) -> None:
        outline = self._settings.outline
        order = write_order(outline.model.signature, [layer.name for layer in outline.chain[1:]])
        async with self._own_cores if stage.is_local else nullcontext():
            found = (await stage.call("predict.measure", order)).values
        self._measured[stage.name] = MeasuredMachine(
            stage.name, found["free_bytes"], tuple(found["layers_s"]), *LOOPBACK_LINK
        )
        if stage.is_local:
            self._own_devices[stage.name] = found["device"]

    def _describe(self, stage: RemoteAgent, usable: dict[str, RemoteAgent]) -> MeasuredMachine:
        """Add an agent's present links to its measurements, and report it if it is new."""
        num = list(self._own_devices.values()).count(self._own_devices.get(stage.name, ""))
        machine = replace(
            self._measured[stage.name],
            free_bytes=self._measured[stage.name].free_bytes / max(1, num),
            direct_links=self.agents.routes.direct_links(stage, usable.values()),
        )
        if link := stage.link:
            machine = replace(
                machine, latency_s=link.round_trip_s / 2, bytes_per_s=link.bytes_per_s
            )
        if not stage.is_local and stage not in self._described:
            self._described = {stage, *(each for each in self._described if not each.is_lost)}
            self.on_change(stage.name, "joined", machine.describe())
        return machine

    async def _plan(self, machines: list[MeasuredMachine]) -> list[PipelinePlan]:
        settings = self._settings
        outline = self._settings.outline
        said, self._lack = self._lack, ""
        running = [plan for plan, pipeline in self._running.values() if not pipeline.lost]
        try:
            return await asyncio.to_thread(
                revise_pipelines,
                running,
                machines,
                outline.chain,
                outline.in_bytes,
                settings.num_stages,
            )
        except JobError as error:
            if not settings.can_grow and not self.has_begun.is_set():
                raise JobError(
                    f"{str(error).rstrip('.')}. Let other machines join with --listen."
                ) from None
            self._lack = " ".join([*self.agents.absent().values(), str(error)])
            if settings.can_grow and self._lack != said:
                problem = self._lack.rstrip(".")
                _LOGGER.warning("%s. Serving starts when another machine joins.", problem)
            return []

    async def _start(self, plan: PipelinePlan, stages: list[RemoteAgent]) -> None:
        """Start a plan's pipeline with the newest weights, unless it already has them."""
        outline = self._settings.outline
        weights = self._weights
        versions = [p.version for same, p in self._running.values() if same == plan and not p.lost]
        if weights.version in versions:
            earlier, pipeline = self._running[plan.name]
            self._running[plan.name] = plan, pipeline
            if plan.direct_pairs != earlier.direct_pairs:
                self.on_change(plan.name, "ready", plan.describe())
            return
        try:
            await self._send_layers(plan, stages, weights)
        except (StageFailed, CheckpointError) as error:  # The file may have been overwritten.
            if not versions and (isinstance(error, StageFailed) or not self.has_begun.is_set()):
                raise
            how = f"with step {versions[0]}" if versions else "once there are newer weights"
            _LOGGER.warning("Sending the weights failed (%s). Serving continues %s.", error, how)
            return
        await self._finish(lambda other: not set(other.machines).isdisjoint(plan.machines))
        cuts = [layers[0] for layers in plan.stages[1:]]
        await together(
            load_stage(stage, outline, cuts, index) for index, stage in enumerate(stages)
        )
        loaded = Stages(stages, self.agents.routes)
        model = await self._with_batching(weights, loaded)
        on_hang = partial(self.router.set_hung, plan.name)
        pipeline = Pipeline(model, loaded, self._settings.limits, on_hang)
        if pipeline.lost:
            return
        self._running[plan.name] = plan, pipeline
        self.router.max_wait_s = RESTART_S
        self.router.join(plan.name)
        if not versions:
            self.on_change(plan.name, "ready", plan.describe())

    async def _with_batching(self, weights: MappedWeights, stages: Stages) -> TorchModel:
        """Test batching once for each version of the weights, as it takes many round trips."""
        if self._tested is not None and self._tested[0] is weights:
            return self._tested[1]
        untested = replace(self._settings.outline.model, version=weights.version)
        model = await with_batching(untested, stages)
        if model.batching.was_tried and not any(each.is_lost for each in stages.agents):
            self._tested = weights, model
        return model

    async def _send_layers(
        self, plan: PipelinePlan, stages: list[RemoteAgent], weights: MappedWeights
    ) -> None:
        working = [s for _, each in self._running.values() if not each.lost for s in each.stages]
        work = {
            stage: send_layers(self._settings.outline, weights, stage, layers)
            for stage, layers in zip(stages, plan.stages, strict=True)
        }
        await self.agents.prepare(work, working)

    async def _finish(self, is_over: Callable[[PipelinePlan], bool]) -> None:
        for plan, pipeline in list(self._running.values()):
            if is_over(plan):
                self.router.leave(plan.name)
                await pipeline.finish()
                del self._running[plan.name]


async def send_layers(
    outline: Outline, weights: MappedWeights, stage: RemoteAgent, layers: Sequence[str]
) -> None:
    """Send new weights, while the stage keeps serving with its current ones."""
    files = weights.files(name for layer in layers for name in outline.weight_names[layer])
    await send_files(stage, "predict.fetch", outline.model.name, files)


async def load_stage(stage: RemoteAgent, outline: Outline, cuts: Sequence[str], index: int) -> None:
    """Make an agent stage number `index`, with the weights that were sent."""
    await stage.call("predict.load", write_order(outline.model.signature, cuts, index))


@dataclass(frozen=True)
class StageService:
    """Starts the stages of a split model, and routes requests to the pipelines that they form.

    `on_first` is called with the model's name and version when the server has started.
    """

    agents: WorkerSettings
    settings: StageSettings
    newer: NewerModels[MappedWeights]
    on_first: Callable[[str, str], object]
    on_change: OnChange

    @asynccontextmanager
    async def open(self) -> AsyncIterator[ReplicaRouter]:
        """Yield a router that is ready or waits for machines, or raise `JobError`."""
        weights = self.newer.open_newest()
        soon = asyncio.get_running_loop().call_soon_threadsafe
        quiet = replace(self.agents, on_listen=lambda *_: None)  # until the server has started
        async with open_workers(quiet, only_losses(self.on_change)) as workers:
            keeper = PipelineKeeper(workers, self.settings, weights, self.on_change)
            if not quiet.local_names:
                keeper.router.max_wait_s = max(self.settings.limits.max_wait_s, MIN_WAIT_S)
            async with keeper.running() as keeping:
                self.on_first(self.settings.outline.model.name, weights.version)
                self.agents.on_listen(workers.endpoint, self.agents.keys.join_key)
                keeping.add_done_callback(lambda task: task.cancelled() or task.result())  # logs
                with self.newer.replacing(weights, lambda new: soon(keeper.use, new)):
                    yield keeper.router
