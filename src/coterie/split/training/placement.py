"""Splits a model among the agents that are connected, and waits if they cannot hold it."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass

from coterie.cluster.transport.data.calls import CallLost
from coterie.cluster.workers.concurrency import cancel, run_all
from coterie.cluster.workers.connected import RemoteAgent, StageFailed, Workers
from coterie.errors import CoterieError
from coterie.machine.dependencies.libraries import library_mismatch, loaded_libraries
from coterie.model_split import PlannedStage, SplitPlan, StageMachine, Training
from coterie.runs.log import events
from coterie.split.planning.less_memory import obeys_limits, with_less_memory
from coterie.split.planning.memory import SAFETY_FACTOR
from coterie.split.planning.optimizer_bits import plan_in_fitting_bits
from coterie.split.planning.plan import NotEnoughMemory, plan_split
from coterie.split.planning.rebalance import Evidence, calibrated, rebalance
from coterie.split.training.calls import RemoteStage
from coterie.split.training.report import SplitReport
from coterie.split.training.state import restore_stage
from coterie.split.training.step import Pipelines
from coterie.split.training.step_times import StepTimes
from coterie.split.training.task import SplitTask
from coterie.training.optimizer_choice import obstacle_to_8_bits
from coterie.training.sharded_state import ShardedState

SLACK_FACTOR = 1.08  # A stage may keep freed memory up to this multiple of its predicted peak.
# Memory that was released costs page faults in the next pass, so a stage keeps more if it needs at
# most half of its limit.
SPARE_SLACK_FACTOR = 1.5
MIN_MOVE_S = 5.0  # Even a small model has to warm up again.
UNBALANCED = "the stages were unbalanced"

Narrow = Callable[[Sequence[StageMachine]], Sequence[StageMachine]]


@dataclass(frozen=True)
class _Choice:
    """A plan, and the agents for which it was made."""

    plan: SplitPlan
    agents: Mapping[str, RemoteAgent]
    limit_bytes: dict[str, int]
    slowdowns: Mapping[RemoteAgent, float]  # by which the agents' own measurements were corrected


def _limits(machines: Sequence[StageMachine]) -> dict[str, int]:
    return {each.name: each.memory_bytes for each in machines}


class Placement:
    """Decides which agent holds which shard, and loads the shards.

    Unless it `expects_agents` from other machines, it is an error if the first plan does not fit,
    or if no smaller one does after a stage has run out of memory.
    `narrow` leaves out the machines and the memory that other roles need.
    """

    def __init__(
        self,
        workers: Workers,
        task: SplitTask,
        work: Training,
        log: events.Log,
        expects_agents: bool = False,
        narrow: Narrow | None = None,
    ) -> None:
        self._workers = workers
        self._task = task
        self._work = work
        self._log = log
        self._expects_agents = expects_agents
        self._has_other_roles = narrow is not None
        self._narrow: Narrow = narrow or (lambda machines: machines)
        self.report = SplitReport(task, log)
        self.plan: SplitPlan | None = None
        self.may_choose_8_bits = False  # for the optimizer's state, in the first plan
        self._version = 0
        self._pipelines: Pipelines | None = None  # the last ones that were loaded
        self._holders: set[RemoteAgent] = set()  # those that may have a shard in memory
        self._considered: set[RemoteAgent] = set()  # by the last search for a plan
        self._num_route_changes = 0  # before that search
        self._move: asyncio.Task[str] | None = None
        self.step_times = StepTimes(())
        self._slowdowns: Mapping[RemoteAgent, float] = {}
        self._rebalanced: _Choice | None = None  # whose weights the agents already have
        self._num_rebalances = 0
        self._load_s = 0.0  # the longest time that an agent has taken to build a shard
        # The versions that each agent has loaded. The coordinator prepares the samples.
        self._libraries = {"the coordinator": loaded_libraries()}

    @property
    def optimizer_bits(self) -> int:
        """The bits in which the stages store the optimizer's state."""
        return self._work.optimizer_bits

    def reason_to_move(self) -> str:
        """Return why a clearly better plan is ready to be loaded, or else "". It never waits.

        The search for that plan and the transfer of its weights run in the background.
        """
        if self._move is not None and self._move.done():
            move, self._move = self._move, None
            return move.result()
        usable = self._workers.usable()
        routes = self._workers.routes
        if self._move is None and self._working <= set(usable.values()):
            if new := [name for name, agent in usable.items() if agent not in self._considered]:
                self._move = self._workers.start(self._prepare_move(f"{', '.join(new)} joined"))
            elif self._has_other_roles and (gone := self._considered - {*usable.values()}):
                names = ", ".join(sorted(agent.name for agent in gone))
                self._move = self._workers.start(self._prepare_move(f"{names} left"))
            elif routes.num_changes != self._num_route_changes:
                self._move = self._workers.start(self._prepare_move(routes.last_change))
        return ""

    def check_balance(self, snapshot_s: float, remaining_s: float) -> None:
        """Look for better cuts in the background, if there are new measurements."""
        if self._move is None and (periods := self.step_times.take_if_new()):
            move_s = max(MIN_MOVE_S, self._load_s + 2 * snapshot_s)
            evidence = Evidence(periods, move_s, remaining_s, self._num_rebalances)
            self._move = self._workers.start(self._prepare_rebalance(evidence))

    def use_less_memory(self, name: str) -> bool:
        """Limit later plans after an agent ran out of memory, or return False if none can be."""
        if self.plan is None or not (reduced := with_less_memory(self._work, self.plan, name)):
            return False
        self._work, warning = reduced
        self._log(events.RunWarning(text=warning))
        return True

    def set_aside_if_joined(self, failure: StageFailed) -> bool:
        """Plan without a joined agent that has failed. Return False if it is a local one."""
        if (agent := self._workers.agents.get(failure.name)) and agent.is_local:
            return False
        self._workers.set_aside(failure)
        return True

    async def place(self, state: ShardedState | None, cause: str) -> Pipelines:
        """Load a plan with the given state, or with the initial weights.

        Raises:
            StageFailed: If a local agent cannot load the first plan, which points to the job.
        """
        if self._move is not None:
            move, self._move = self._move, None
            await cancel([move])
        if self.plan is None:
            await self._workers.measure()
        while True:
            try:
                choice = self._take_rebalanced() or await self._wait_for_plan()
                self._pipelines = await self._place(choice, state, cause)
                self.step_times = StepTimes(self._pipelines.stages)
                return self._pipelines
            except StageFailed as failure:
                if failure.is_out_of_memory and self.use_less_memory(failure.name):
                    cause = f"{failure.name} ran out of memory"
                    continue
                if self._pipelines is not None:
                    self._workers.set_aside(failure)
                elif not self.set_aside_if_joined(failure):
                    raise
                cause = f"{failure.name} failed"

    def has_left(self, name: str) -> bool:
        """Return whether an agent that is gone had asked to leave."""
        return self._workers.has_left(name)

    def is_working(self, agent: RemoteAgent) -> bool:
        """Return whether an agent holds a stage of the plan that was loaded last."""
        return agent in self._working

    @property
    def _working(self) -> set[RemoteAgent]:
        return {stage.agent for stage in self._pipelines.stages} if self._pipelines else set()

    async def _prepare_move(self, cause: str) -> str:
        try:
            choice = await self._choose()
            if choice.plan is self.plan or self._adopt_if_same(choice, cause):
                return ""
            work = {
                choice.agents[stage.agent]: self._prepare(choice, stage)
                for stage in choice.plan.stages
            }
            await self._workers.prepare(work, self._working)
            return cause
        except NotEnoughMemory:
            return ""
        except (StageFailed, CallLost) as error:  # The next step deals with a lost stage.
            if isinstance(error, StageFailed):
                self._workers.set_aside(error)
        self._considered = self._working
        return ""

    async def _prepare_rebalance(self, evidence: Evidence) -> str:
        agents = self._workers.usable()
        machines = self._workers.machines()
        plan = self.plan
        if plan is None or not self._working <= set(agents.values()):
            return ""
        size = self._task.size
        provide = self._task.provide
        try:
            own = await asyncio.to_thread(self._narrow, machines)
        except NotEnoughMemory:
            return ""
        if not {stage.agent for stage in plan.stages} <= {each.name for each in own}:
            return ""
        found = await asyncio.to_thread(rebalance, size, self._work, own, plan, evidence)
        if found is None:
            return ""
        self._num_rebalances += 1
        try:
            await run_all(provide(agents[each.agent], each.shard) for each in found.plan.stages)
        except CallLost:  # The next step deals with a lost stage.
            return ""
        except CoterieError as error:
            text = f"The stages stay unbalanced, because their weights could not be moved. {error}"
            self._log(events.RunWarning(text=text))
            return ""
        slowdowns = {agents[name]: factor for name, factor in found.slowdowns.items()}
        self._rebalanced = _Choice(found.plan, agents, _limits(machines), slowdowns)
        return UNBALANCED

    def _take_rebalanced(self) -> _Choice | None:
        """Return the prepared plan, unless the agents or the limits on memory have changed."""
        choice, self._rebalanced = self._rebalanced, None
        if choice and choice.agents == self._workers.usable():
            return choice if obeys_limits(choice.plan, self._work) else None
        return None

    def _adopt_if_same(self, choice: _Choice, cause: str) -> bool:
        """Log a plan that differs from the present one only in its routes and predictions."""
        assert self.plan is not None
        assert self._pipelines is not None
        keys = ("pipelines", "shares", "micro_tokens")
        if is_same := all(getattr(choice.plan, key) == getattr(self.plan, key) for key in keys):
            self.plan = choice.plan
            self.report.begin_plan(choice.plan, self._pipelines, choice.limit_bytes, cause)
        return is_same

    async def _prepare(self, choice: _Choice, planned: PlannedStage) -> None:
        """Send an agent its weights. It also builds its shard if that takes nobody's memory."""
        agent = choice.agents[planned.agent]
        if agent.is_local or self._workers.shares_device(agent, self._working):
            await self._task.provide(agent, planned.shard)
        else:
            self._holders.add(agent)
            await self._load(RemoteStage(agent, 0, planned), choice, planned, will_restore=True)

    async def _place(self, choice: _Choice, state: ShardedState | None, cause: str) -> Pipelines:
        self.plan = plan = choice.plan
        self._slowdowns = choice.slowdowns
        self._version += 1
        replicas = [
            [RemoteStage(choice.agents[stage.agent], self._version, stage) for stage in pipeline]
            for pipeline in plan.pipelines
        ]
        pipelines = Pipelines(
            replicas, plan.shares, self._task.trains_embedding, self._workers.routes
        )
        self.report.begin_plan(plan, pipelines, choice.limit_bytes, cause)
        earlier, self._holders = self._holders, {stage.agent for stage in pipelines.stages}
        await run_all(map(self._unload, earlier - self._holders))

        async def load(stage: RemoteStage, planned: PlannedStage) -> None:
            await self._load(stage, choice, planned, will_restore=state is not None)
            self._log(events.Agent(member=planned.agent, state="ready"))

        pairs = zip(pipelines.stages, plan.stages, strict=True)
        await self._workers.prepare(
            {each.agent: load(each, planned) for each, planned in pairs}, ()
        )
        if state is not None:
            for replica in replicas:  # in turn, to limit the coordinator's memory
                await run_all(restore_stage(stage, state) for stage in replica)
        return pipelines

    async def _load(
        self, stage: RemoteStage, choice: _Choice, planned: PlannedStage, will_restore: bool
    ) -> None:
        model = await self._task.provide(stage.agent, planned.shard)
        limit_bytes = choice.limit_bytes[planned.agent] / SAFETY_FACTOR
        has_spare_memory = 2 * planned.peak_bytes <= limit_bytes
        slack = SPARE_SLACK_FACTOR if has_spare_memory else SLACK_FACTOR
        values = {
            "has_spare_memory": has_spare_memory,
            "target_bytes": int(min(slack * planned.peak_bytes, limit_bytes)),
            "description": {"model": model, "shard": asdict(planned.shard), "bits": planned.bits},
            "recomputes": planned.recomputes,
            "will_restore": will_restore,
            "optimizer_bits": self.optimizer_bits,
            "names": self._task.layout.names,
            "shapes": self._task.layout.shapes,
        }
        began_s = time.perf_counter()
        loaded = (await stage.call("load", values)).values
        self._load_s = max(self._load_s, time.perf_counter() - began_s)
        stage.platform = loaded["platform"]
        libraries = self._libraries | {planned.agent: loaded["libraries"]}
        if mismatch := library_mismatch(planned.agent, libraries):
            raise StageFailed(planned.agent, mismatch)
        self._libraries = libraries

    async def _unload(self, agent: RemoteAgent) -> None:
        """Free a shard, and wait for that only if another agent may need the memory."""
        if agent.is_local or self._workers.shares_device(agent, self._holders):
            with suppress(CallLost, StageFailed):
                await agent.call("train.unload")
        else:
            self._workers.send_soon(agent.call("train.unload"))

    async def _choose(self) -> _Choice:
        agents = self._workers.usable()
        machines = self._workers.machines()
        self._considered = set(agents.values())
        self._num_route_changes = self._workers.routes.num_changes
        size = self._task.size
        num_stages = self._task.num_stages
        # An agent that has connected again may have another speed, so it counts as a new one.
        known = {each.name: f for each, f in self._slowdowns.items() if not each.is_lost}
        own = calibrated(await asyncio.to_thread(self._narrow, machines), known)
        if self.plan is None and self.may_choose_8_bits:
            arguments = size, self._work, own, num_stages, obstacle_to_8_bits()
            self._work, plan = await asyncio.to_thread(plan_in_fitting_bits, *arguments)
        else:
            plan = await asyncio.to_thread(plan_split, size, self._work, own, num_stages, self.plan)
        return _Choice(plan, agents, _limits(machines), self._slowdowns)

    async def _wait_for_plan(self) -> _Choice:
        began_s = time.monotonic()
        said = ""
        while True:
            self._workers.changed.clear()
            try:
                choice = await self._choose()
            except NotEnoughMemory as shortage:
                absent = self._workers.absent()
                may_recover = self.plan and (absent or obeys_limits(self.plan, self._work))
                if not (may_recover or self._expects_agents):
                    raise
                awaited = f"{', '.join(absent)} or another agent" if absent else "memory"
                start = f"Training is waiting for {awaited}."
                if (text := " ".join([start, *absent.values(), str(shortage)])) != said:
                    self._log_waiting(said := text, list(absent), began_s)
                await self._workers.changed.wait()
                continue
            if said:
                self._log_waiting("The agents can now hold the model.", [], began_s, is_over=True)
            return choice

    def _log_waiting(
        self, text: str, names: Sequence[str], began_s: float, is_over: bool = False
    ) -> None:
        seconds = time.monotonic() - began_s
        self._log(events.Waiting(members=names, over=is_over, seconds=seconds, text=text))
