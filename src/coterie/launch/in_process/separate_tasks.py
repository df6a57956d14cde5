"""Trains separate tasks in one process, with their agents, coordinator and store of updates.

Each agent has its own clock, which advances by the measured or given time of its computations. The
agent whose clock is furthest behind runs next. Agents therefore progress as they would on several
machines.
"""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from coterie.cluster.transport.control.messages import SERVER, Heartbeat, Hello
from coterie.config.job import Job
from coterie.config.knowledge import KnowledgeSettings
from coterie.errors import CoterieError
from coterie.knowledge.update_store import MemoryUpdateStore
from coterie.machine.compute.torch_device import best_device, device_time_s
from coterie.machine.limits.resources import granted_cores, memory_available_bytes
from coterie.monitor.knowledge_report import save_graph
from coterie.rounds.agents.runtime import effects
from coterie.rounds.coordinator.progress_watch import train_watched
from coterie.rounds.coordinator.state.base_run import Outbox
from coterie.runs.checkpoints import checkpoint
from coterie.runs.checkpoints.checkpoint_writer import ResumeState
from coterie.runs.folder.run_folder import ResumePoint, RunRefused
from coterie.runs.limits import INTERRUPTED
from coterie.runs.log import events
from coterie.runs.recorder import RunEnd, RunRecorder
from coterie.separate.agents.agent import SeparateAgent
from coterie.separate.agents.task_learner import TaskStudent
from coterie.separate.coordinator.coordinator import SeparateCoordinator
from coterie.serving.loading.delivery import check_delivery
from coterie.training.learner import LearnerSetup

TICK_S = 0.25
IN_MEMORY = "memory:0"  # the address of a store in this process
# Returns the seconds that an agent needs for some batch sizes.
ComputeCost = Callable[[str, Sequence[int]], float | None]


def measured_cost(agent: str, batches: Sequence[int]) -> float | None:
    """Return None, which means that the time of each computation is measured."""
    return None


def train_separate_tasks(
    job: Job,
    run: RunRecorder,
    agent_names: Sequence[str],
    setups: Mapping[str, LearnerSetup] | None = None,
    resume_point: ResumePoint | None = None,
    compute_cost: ComputeCost = measured_cost,
) -> RunEnd:
    """Train a job's separate tasks in this process until the run ends."""

    def record(outbox: Outbox) -> None:
        run.record(outbox)
        run.poll_requests()
        if run.is_interrupted:
            engine.stop(INTERRUPTED)

    try:
        saved = checkpoint.load(resume_point.checkpoint_folder) if resume_point else None
        resume = ResumeState(saved.files, saved.meta) if saved else None
        engine = SeparateTasksEngine(job, agent_names, record, setups, compute_cost, resume)
    except CoterieError as error:
        raise RunRefused(str(error)) from None
    start = events.Run(agents=len(agent_names), batch=job.batch, until=job.until)
    state = engine.coordinator.run
    state.restore_patience(run.folder, saved.meta if saved else {})

    def train() -> RunEnd:
        run.start(start, saved, resume_point.skipped_warning if resume_point else "")
        _warn_of_unused_store(job, run)
        engine.run()
        reason = state.stop_reason or state.reached_limit()
        if reason != INTERRUPTED and not state.failure:
            for name, student in engine.students().items():
                check_delivery(run.folder, student.trained_task, student.model, name)
        return run.finish(reason, state.summary(), state.failure)

    end = train_watched(run, agent_names[0], train, engine.save_sent_states)
    save_graph(run.folder)
    if state.failure and state.failure_traceback:
        end.summary["error"] += f"\n{state.failure_traceback}"
    return end


def _warn_of_unused_store(job: Job, run: RunRecorder) -> None:
    if job.knowledge is not None and job.knowledge.store:
        run.warn(
            "A single agent shares knowledge within its own process and does not use "
            f"{job.knowledge.store}. Remove `knowledge.store` from the job, or use two agents."
        )


@dataclass
class _ClockedAgent:
    name: str
    run_loop: effects.EffectGenerator[str]
    clock_s: float
    inbox: deque[Any] = field(default_factory=deque)
    effect_result: Any = None  # if this is an error, it is raised in the agent
    is_waiting: bool = False  # for a message

    def next_effect(self) -> Any:
        """Return the agent's next effect, or raise StopIteration if it has ended."""
        result, self.effect_result = self.effect_result, None
        if isinstance(result, CoterieError):
            return self.run_loop.throw(result)
        return self.run_loop.send(result)

    @property
    def is_ready(self) -> bool:
        return not self.is_waiting or bool(self.inbox)


class SeparateTasksEngine:
    """Runs separate tasks on the named agents, all in this process.

    `record` is called with the coordinator's outbox before the outbox is cleared.
    """

    def __init__(
        self,
        job: Job,
        agent_names: Sequence[str],
        record: Callable[[Outbox], object],
        setups: Mapping[str, LearnerSetup] | None = None,
        compute_cost: ComputeCost = measured_cost,
        resume: ResumeState | None = None,
    ) -> None:
        self.job = job
        self._record = record
        self._setups = setups
        self._compute_cost = compute_cost
        self.now_s = self._last_tick_s = 0.0
        self._stop_reason = ""  # until the coordinator has it
        self.coordinator = SeparateCoordinator(job, len(agent_names), resume)
        age_s = (job.knowledge or KnowledgeSettings()).max_age_s
        self.update_store = MemoryUpdateStore(max_age_s=age_s, clock=lambda: self.now_s)
        self._agents: dict[str, _ClockedAgent] = {}
        self._agent_names = tuple(agent_names)
        self._separate_agents: list[SeparateAgent] = []

    def stop(self, reason: str) -> None:
        """Save and stop before the next computation. This never interrupts a decision."""
        self._stop_reason = reason

    def students(self) -> dict[str, TaskStudent]:
        """Return the learners that the agents hold, by name."""
        slots = (each for agent in self._separate_agents for each in agent.slots.items())
        return {name: slot.student for name, slot in slots}

    def save_sent_states(self) -> None:
        """Save the last states that the tasks have sent, without waiting for newer ones."""
        self.coordinator.run.add_checkpoint()
        self._flush()

    def run(self) -> SeparateCoordinator:
        """Run until the end, and return the coordinator in its final state."""
        self._start_coordinator()
        for name in self._agent_names:
            self._add_agent(name)
        while not self.coordinator.run.is_done:
            self._step()
        return self.coordinator

    def _start_coordinator(self) -> None:
        self.coordinator.start(self.now_s)
        self.coordinator.receive(SERVER, _hello(SERVER, IN_MEMORY), self.now_s)

    def _step(self) -> None:
        """Advance the agent whose clock is furthest behind, or let time pass."""
        if self._stop_reason:
            self.coordinator.stop(self._stop_reason)
            self._stop_reason = ""
        ready_agents = [agent for agent in self._agents.values() if agent.is_ready]
        agent = min(ready_agents, key=lambda each: each.clock_s, default=None)
        if agent is None or agent.clock_s > self._last_tick_s + TICK_S:
            self._tick()
        else:
            self.now_s = max(self.now_s, agent.clock_s)
            self._advance_agent(agent)
        self._flush()

    def _tick(self) -> None:
        self._last_tick_s += TICK_S
        self.now_s = max(self.now_s, self._last_tick_s)
        for name in self._agents:
            self.coordinator.receive(name, Heartbeat(), self.now_s)
        self.coordinator.tick(self.now_s)

    def _add_agent(self, name: str) -> None:
        hello = _hello(name)
        store_args = self.update_store, lambda *_: None
        separate_agent = SeparateAgent(
            self.job, hello, *store_args, self._setups, hello.device, self._probe_clock(name)
        )
        self._separate_agents.append(separate_agent)
        self._agents[name] = _ClockedAgent(name, separate_agent.run_loop(), self.now_s)
        self.coordinator.receive(name, hello, self.now_s)

    def _probe_clock(self, name: str) -> Callable[[], float]:
        """Return the clock for trial steps: the real one, unless costs are given."""
        is_cost_given = self._compute_cost(name, (1,)) is not None
        return (lambda: self.now_s) if is_cost_given else device_time_s

    # -- agents -----------------------------------------------------------------------------------

    def _advance_agent(self, agent: _ClockedAgent) -> None:
        """Run an agent until it has computed something, or waits for a message."""
        if agent.is_waiting:
            agent.is_waiting, agent.effect_result = False, agent.inbox.popleft()
            agent.clock_s = max(agent.clock_s, self.now_s)
        while True:
            try:
                effect = agent.next_effect()
            except StopIteration:
                del self._agents[agent.name]
                return
            if isinstance(effect, effects.Compute):
                self._compute(agent, effect)
                return
            if isinstance(effect, effects.ReceiveMessage) and not agent.inbox:
                agent.is_waiting = True
                return
            agent.effect_result = self._perform_effect(agent, effect)

    def _perform_effect(self, agent: _ClockedAgent, effect: Any) -> Any:
        match effect:
            case effects.Now():
                return agent.clock_s
            case effects.SendMessage(message):
                self.coordinator.receive(agent.name, message, self.now_s)
                return None
            case effects.WatchMessages():
                return partial(self._is_stopping, device_time_s())
            case effects.ReceiveMessage() | effects.PollMessage():
                return agent.inbox.popleft() if agent.inbox else None
        raise AssertionError(f"unknown effect of an agent with separate tasks: {effect}")

    def _is_stopping(self, began_s: float) -> bool:
        """Return whether the coordinator will stop the run after the current computation."""
        self._flush()
        run = self.coordinator.run
        minutes = run.trained.total_s(run.elapsed_s + device_time_s() - began_s) / 60
        return bool(self._stop_reason or run.is_ending or run.limits.reached({"minutes": minutes}))

    def _compute(self, agent: _ClockedAgent, effect: effects.Compute) -> None:
        began_s = device_time_s()
        try:
            agent.effect_result = effect.run()
        except CoterieError as error:
            agent.effect_result = error
        took_s = self._compute_cost(agent.name, effect.batch_sizes)
        agent.clock_s += device_time_s() - began_s if took_s is None else took_s

    # -- the coordinator --------------------------------------------------------------------------

    def _flush(self) -> None:
        outbox = self.coordinator.run.outbox
        self._record(outbox)
        for name, message in outbox.messages:
            if name in self._agents:
                self._agents[name].inbox.append(message)
        outbox.clear()


def _hello(name: str, store: str = "") -> Hello:
    return Hello(
        name=name,
        pid=os.getpid(),
        endpoint=store,
        cores=granted_cores(),
        memory_bytes=memory_available_bytes(),
        device=best_device(),
    )
