"""Splits a model among the agents that are connected, and waits if they cannot hold it."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict

from coterie.model_split import PlannedStage, SplitPlan, Training
from coterie.planner.split.less_memory import with_less_memory
from coterie.planner.split.memory import SAFETY_FACTOR
from coterie.planner.split.plan import NotEnoughMemory, plan_split
from coterie.runs.log import events
from coterie.stages.pool import AgentPool, RemoteAgent
from coterie.stages.training.calls import RemoteStage, run_all
from coterie.stages.training.report import SplitReport
from coterie.stages.training.state import restore_stage
from coterie.stages.training.step import Pipelines
from coterie.stages.training.task import SplitTask
from coterie.training.sharded_state import ShardedState
from coterie.transport.data.calls import CallLost

SLACK_FACTOR = 1.08  # A stage may keep freed memory up to this multiple of its predicted peak.


class Placement:
    """Decides which agent holds which shard, and loads the shards.

    Unless it `expects_agents` from other machines, a first plan that does not fit is an error.
    """

    def __init__(
        self,
        pool: AgentPool,
        task: SplitTask,
        work: Training,
        log: events.Log,
        expects_agents: bool = False,
    ) -> None:
        self._pool, self._task, self._work, self._log = pool, task, work, log
        self._expects_agents = expects_agents
        self.report = SplitReport(task, log)
        self.plan: SplitPlan | None = None
        self._version = 0
        self._holders: list[RemoteAgent] = []
        self._considered: dict[str, RemoteAgent] = {}  # by the last search for a plan
        self._limit_bytes: dict[str, int] = {}

    async def reason_to_move(self) -> str:
        """Say which agents have joined if they allow a clearly better plan, or else return ""."""
        new = [n for n, agent in self._pool.agents.items() if agent is not self._considered.get(n)]
        with suppress(NotEnoughMemory):  # The next call to a lost agent deals with that.
            if new and await self._best_plan() is not self.plan:
                return f"{', '.join(new)} joined"
        return ""

    def use_less_memory(self, name: str) -> bool:
        """Limit later plans after an agent ran out of memory, or return False if none can be."""
        if self.plan is None or not (reduced := with_less_memory(self._work, self.plan, name)):
            return False
        self._work, warning = reduced
        self._log(events.RunWarning(text=warning))
        return True

    async def place(self, state: ShardedState | None, cause: str) -> Pipelines:
        """Load a plan with the given state, or with the initial weights."""
        self.plan = plan = await self._wait_for_plan()
        self._version += 1
        replicas = [
            [RemoteStage(self._considered[stage.agent], self._version) for stage in pipeline]
            for pipeline in plan.pipelines
        ]
        pipelines = Pipelines(replicas, plan.shares, self._task.trains_embedding)
        self.report.begin_plan(plan, pipelines, self._limit_bytes, cause)
        earlier, self._holders = self._holders, [stage.agent for stage in pipelines.stages]
        await run_all(_unload(agent) for agent in earlier if agent not in self._holders)
        await run_all(
            self._load(stage, planned, state is not None)
            for stage, planned in zip(pipelines.stages, plan.stages, strict=True)
        )
        if state is not None:
            for replica in replicas:  # in turn, to limit the coordinator's memory
                await run_all(restore_stage(stage, state) for stage in replica)
        return pipelines

    async def _load(self, stage: RemoteStage, planned: PlannedStage, will_restore: bool) -> None:
        model = await self._task.provide(stage.agent, planned.shard)
        limit_bytes = self._limit_bytes[planned.agent] / SAFETY_FACTOR
        values = {
            "target_bytes": int(min(SLACK_FACTOR * planned.peak_bytes, limit_bytes)),
            "description": {"model": model, "shard": asdict(planned.shard), "bits": planned.bits},
            "recomputes": planned.recomputes,
            "will_restore": will_restore,
            "names": self._task.layout.names,
            "shapes": self._task.layout.shapes,
        }
        await stage.call("load", values)
        self._log(events.Agent(member=planned.agent, state="ready"))

    async def _best_plan(self) -> SplitPlan:
        machines = await self._pool.measure()
        self._considered = dict(self._pool.agents)
        self._limit_bytes = {machine.name: machine.memory_bytes for machine in machines}
        size, num_stages = self._task.size, self._task.num_stages
        return await asyncio.to_thread(
            plan_split, size, self._work, machines, num_stages, self.plan
        )

    async def _wait_for_plan(self) -> SplitPlan:
        began_s, has_waited = time.monotonic(), False
        while True:
            self._pool.changed.clear()
            try:
                plan = await self._best_plan()
            except NotEnoughMemory as shortage:
                if self.plan is None and not self._expects_agents:
                    raise
                has_waited, lost = True, [agent.name for agent in self._holders if agent.is_lost]
                self._log_waiting(f"Training is waiting for memory. {shortage}", lost, began_s)
                await self._pool.changed.wait()
                continue
            if has_waited:
                self._log_waiting("The agents can now hold the model.", [], began_s, is_over=True)
            return plan

    def _log_waiting(
        self, text: str, names: Sequence[str], began_s: float, is_over: bool = False
    ) -> None:
        seconds = time.monotonic() - began_s
        self._log(events.Waiting(members=names, over=is_over, seconds=seconds, text=text))


async def _unload(agent: RemoteAgent) -> None:
    with suppress(CallLost):
        await agent.call("train.unload")
