"""Keeps a language model split over the agents that are alive."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

import torch

from coterie.cluster.transport.data.calls import CallLost
from coterie.cluster.workers.connected import OnChange, RemoteAgent, StageFailed, Workers
from coterie.errors import JobError
from coterie.llm.generation.cache_layout import CacheBudget, CacheLayout
from coterie.model_split import Generation, PlannedStage, Shard, SplitPlan, StageMachine
from coterie.serving.demand import Capacity
from coterie.serving.stages.generation_engine import StagedEngine
from coterie.serving.stages.generation_pipeline import GenerationPipeline, LocalCores
from coterie.serving.stages.generation_weights import GenerationWeights
from coterie.serving.stages.planning_loop import Keeper, together
from coterie.split.planning.plan import NotEnoughMemory, plan_split

# A plan must cache the first of these lengths that fits. It gives any spare memory to the caches.
CONTEXT_TOKENS = (8192, 4096, 2048, 1536, 1280, 1024, 768, 512)
BATCH_TOKENS = 128
DRAIN_POLL_S = 0.05

_LOGGER = logging.getLogger("coterie.serving")


@dataclass(frozen=True)
class SplitSettings:
    """The user's constraints on a plan, and who is told about changes."""

    num_stages: int | None = None
    bits: int | None = None
    can_grow: bool = False  # whether other machines may join
    on_change: OnChange = lambda name, state, reason: None
    on_plan: Callable[[SplitPlan], object] = lambda plan: None
    context_tokens: int | None = None  # Without it, a plan shortens the context until it fits.


class GenerationKeeper(Keeper):
    """Plans, loads the shards, and hands the pipelines to an engine.

    `on_state` is called when `version` or the engine's `is_ready` may have changed.
    """

    def __init__(
        self,
        workers: Workers,
        engine: StagedEngine,
        weights: GenerationWeights,
        settings: SplitSettings,
    ) -> None:
        super().__init__(workers, settings.on_change)
        self.plan: SplitPlan | None = None
        self.on_state: Callable[[], object] = lambda: None
        self._engine = engine
        self._settings = settings
        self._served = self._newest = weights
        self._max_context_tokens = engine.limits.context_tokens
        self._cores = LocalCores(torch.get_num_threads())
        self._held: dict[RemoteAgent, tuple[GenerationWeights, Shard] | None] = {}  # None: loading
        self._layouts: dict[str, CacheLayout] = {}
        self._slow_paths: set[str] = set()  # those that have been reported

    @property
    def version(self) -> str:
        """The version of the weights that new requests get."""
        return self._served.version

    def use(self, weights: GenerationWeights) -> None:
        """Switch to other weights once the running responses have ended."""
        self._newest = weights
        self.agents.changed.set()

    async def follow(self) -> None:
        agents = self.agents.usable()
        machines = self.agents.machines()
        try:
            plan = await asyncio.to_thread(self._plan, machines)
        except NotEnoughMemory as error:
            self._report_outage(error)
            return
        self._engine.outage = ""
        await self._provide(plan, agents, self._served)
        await self._load_plan(plan, agents, self._served)
        if (newest := self._newest) is not self._served:
            try:
                await self._provide(plan, agents, newest)
                if await self._drain():
                    await self._load_plan(plan, agents, newest)
            except StageFailed as error:
                _LOGGER.warning(
                    "Loading newer weights failed (%s). Serving continues with step %s.",
                    error,
                    self.version,
                )
                self.use(self._served)
        self._engine.is_draining = self._newest is not self._served

    async def finish_requests(self, leaving: Collection[RemoteAgent]) -> None:
        while True:
            await asyncio.sleep(DRAIN_POLL_S)
            if all(agent.is_lost or not self._engine.is_using(agent) for agent in leaving):
                return

    def capacity(self) -> Capacity:
        if self._engine.outage:
            return Capacity.too_small(len(self.agents.agents))
        pipelines = [each.agents for each in self._engine.pipelines]
        lengths = [len(row) for row in pipelines if not any(agent.is_lost for agent in row)]
        return Capacity(sum(lengths), max(lengths, default=1))

    def report_health(self) -> None:
        self.on_state()

    def _plan(self, machines: Sequence[StageMachine]) -> SplitPlan:
        num_stages = self._settings.num_stages
        if self.plan is None and len(machines) < (num_stages or 0):
            raise NotEnoughMemory(
                f"{num_stages} stages need {num_stages} agents, but the server has "
                f"{len(machines)}. Add an agent."
            )

        def plan_for(context_tokens: int) -> SplitPlan:
            bits = self._settings.bits
            uses_integers = self._served.uses_integers
            work = Generation(context_tokens, BATCH_TOKENS, bits, uses_integers)
            previous = self.plan
            if previous and previous.cache_tokens < context_tokens:
                previous = replace(previous, tokens_per_s=0.0)  # Only its order is worth keeping.
            return plan_split(self._served.size, work, machines, num_stages, previous)

        if chosen := self._settings.context_tokens:
            try:
                return plan_for(chosen)
            except NotEnoughMemory as error:
                raise NotEnoughMemory(f"{error} A --context below {chosen} needs less.") from None
        *longer, shortest = dict.fromkeys(min(n, self._max_context_tokens) for n in CONTEXT_TOKENS)
        for context_tokens in longer:
            with suppress(NotEnoughMemory):
                return plan_for(context_tokens)
        return plan_for(shortest)

    def _report_outage(self, error: JobError) -> None:
        if not self._settings.can_grow and not self.has_begun.is_set():
            raise error
        text = " ".join([*self.agents.absent().values(), str(error)])
        if self._engine.outage != text:
            _LOGGER.warning("%s Waiting for an agent.", text)
        self._engine.outage = text
        self.on_state()

    async def _drain(self) -> bool:
        """Wait until no response uses the old weights. Return False if the agents change first."""
        self._engine.is_draining = True
        while not self.agents.changed.is_set():
            await asyncio.sleep(DRAIN_POLL_S)
            if not self._engine.has_begun_responses:
                return True
        return False

    async def _provide(
        self, plan: SplitPlan, agents: dict[str, RemoteAgent], weights: GenerationWeights
    ) -> None:
        """Send the weights that a plan needs, while the present pipelines keep computing."""
        working = [a for each in self._engine.pipelines if each.is_usable for a in each.agents]
        work = {
            agents[stage.agent]: weights.provide(agents[stage.agent], stage)
            for stage in plan.stages
            if self._held.get(agents[stage.agent]) != (weights, stage.shard)
        }
        await self.agents.prepare(work, working)

    async def _load_plan(
        self, plan: SplitPlan, agents: dict[str, RemoteAgent], weights: GenerationWeights
    ) -> None:
        """Load the shards that have changed. Pipelines that stay the same keep computing."""
        stages = {agents[stage.agent]: stage for stage in plan.stages}
        changed = {a: s for a, s in stages.items() if self._held.get(a) != (weights, s.shard)}
        rows = [tuple(agents[stage.agent] for stage in row) for row in plan.pipelines]
        kept = {}
        for pipeline in self._engine.pipelines:
            is_same = pipeline.agents in rows and changed.keys().isdisjoint(pipeline.agents)
            if is_same and pipeline.is_usable and pipeline.cache_tokens == plan.cache_tokens:
                kept[pipeline.agents] = pipeline
            else:
                pipeline.is_closed = True
        await together(map(self._unload, self._held.keys() - stages.keys()))
        await together(self._load(agent, stage, weights) for agent, stage in changed.items())
        pipelines = tuple(kept.get(row) or self._pipeline(row, plan) for row in rows)
        for pipeline, share in zip(pipelines, plan.shares, strict=True):
            pipeline.share = share
        context_tokens = min(self._max_context_tokens, plan.cache_tokens)
        self._engine.limits = replace(self._engine.limits, context_tokens=context_tokens)
        self._engine.pipelines = pipelines
        self._served = weights
        if plan is not self.plan:
            self.plan = plan
            self._settings.on_plan(self._with_context(plan))
        self.on_state()

    def _with_context(self, plan: SplitPlan) -> SplitPlan:
        if plan.cache_tokens >= self._max_context_tokens:
            return plan
        reason = (
            f"The KV cache limits the context to {plan.cache_tokens:,} of the model's "
            f"{self._max_context_tokens:,} tokens."
        )
        return replace(plan, reasons=(*plan.reasons, reason))

    def _pipeline(self, agents: tuple[RemoteAgent, ...], plan: SplitPlan) -> GenerationPipeline:
        planned_bytes = {stage.agent: stage.cache_bytes for stage in plan.stages}
        # A runner's windows have a little more room than the plan counts.
        budgets = tuple(
            CacheBudget(layout, max(planned_bytes[name], layout.num_bytes(plan.cache_tokens)))
            for name, layout in ((agent.name, self._layouts[agent.name]) for agent in agents)
        )
        return GenerationPipeline(
            agents, self.agents.routes, self._cores, plan.cache_tokens, BATCH_TOKENS, budgets
        )

    async def _load(
        self, agent: RemoteAgent, stage: PlannedStage, weights: GenerationWeights
    ) -> None:
        self._held[agent] = None
        self._layouts[agent.name], slow_path = await weights.load(agent, stage)
        if slow_path and slow_path not in self._slow_paths:
            self._slow_paths.add(slow_path)
            _LOGGER.warning("%s", slow_path)
        self._held[agent] = weights, stage.shard

    async def _unload(self, agent: RemoteAgent) -> None:
        del self._held[agent]
        with suppress(CallLost, StageFailed):
            await agent.call("generate.unload")
