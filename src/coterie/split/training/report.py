"""Logs the plans of a split run, and compares their predictions with measurements."""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict

import psutil

from coterie.cluster.transport.data.calls import CallLost
from coterie.cluster.workers.concurrency import run_all
from coterie.cluster.workers.connected import RemoteAgent
from coterie.errors import format_size
from coterie.machine.compute.memory_limit import peak_resident_bytes
from coterie.model_split import Shard, SplitPlan
from coterie.runs.log import events
from coterie.runs.log.plan_text import split_strategy
from coterie.runs.log.process_logs import COORDINATOR
from coterie.runs.recorder import MemoryEvents
from coterie.split.training.state import MESSAGE_VALUES
from coterie.split.training.step import Pipelines
from coterie.split.training.task import SplitTask
from coterie.types import BYTES_PER_VALUE

REPORT_INTERVAL_S = 2.0
MESSAGE_COPIES = 3  # encrypted, decrypted and as a tensor


class SplitReport:
    """Writes the events that `coterie explain` and `coterie top` show."""

    def __init__(self, task: SplitTask, log: events.Log) -> None:
        self._task = task
        self._log = log
        self._memory = MemoryEvents(log)
        self.strategy = ""
        self.shares = dict[str, int]()
        self._number = 0  # of the current decision
        self._plan: SplitPlan | None = None
        self._agents: list[RemoteAgent] = []
        # The system reports a process's peak since its start, so predictions also span all plans.
        self._predicted_bytes: dict[RemoteAgent, int] = {}
        self._peak_bytes: dict[RemoteAgent, int] = {}
        self._limit_bytes: dict[str, int] = {}
        self._own_predicted_bytes = 0
        self._num_samples, self._spent_s = 0, 0.0  # with the current plan
        self._unreported: list[tuple[int, float]] = []  # the samples and seconds of steps
        self._next_report_s = 0.0

    def begin_plan(
        self, plan: SplitPlan, pipelines: Pipelines, limit_bytes: dict[str, int], cause: str
    ) -> None:
        """Log the outcome of the previous plan, and the decision for a new one."""
        self.end_plan()
        self._number = self._number + 1
        self._plan = plan
        self._limit_bytes = limit_bytes
        self._agents = [stage.agent for stage in pipelines.stages]
        for agent, stage in zip(self._agents, plan.stages, strict=True):
            earlier_bytes = self._predicted_bytes.get(agent, 0)
            self._predicted_bytes[agent] = max(earlier_bytes, stage.peak_bytes)
        self._own_predicted_bytes = self._own_predicted_bytes or self._predict_own_bytes(plan)
        self.strategy = split_strategy(len(plan.pipelines), len(plan.pipelines[0]))
        self.shares = {
            stage.agent: max(1, round(share * self._task.work.num_examples))
            for pipeline, share in zip(plan.pipelines, plan.shares, strict=True)
            for stage in pipeline
        }
        split = {key: value for key, value in asdict(plan).items() if key != "reasons"}
        chosen = {"strategy": self.strategy, "shares": self.shares, "split": split}
        reasons = list(plan.reasons)
        self._log(events.Decision(number=self._number, cause=cause, chosen=chosen, reasons=reasons))

    def _predict_own_bytes(self, plan: SplitPlan) -> int:
        shards = [stage.shard for stage in plan.pipelines[0]]
        needed_bytes: int = psutil.Process().memory_info().rss
        needed_bytes += transfer_bytes(self._task, shards, len(plan.stages))
        needed_bytes += sum(agent.window_bytes for agent in self._agents)
        return max(peak_resident_bytes(), needed_bytes)

    async def add_step(
        self, pipelines: Pipelines, step: int, num_samples: int, seconds: float
    ) -> None:
        """Count a step, and regularly log each agent's work and memory."""
        self._num_samples, self._spent_s = self._num_samples + num_samples, self._spent_s + seconds
        self._unreported.append((num_samples, seconds))
        if time.monotonic() < self._next_report_s:
            return
        self._next_report_s = time.monotonic() + REPORT_INTERVAL_S
        num_samples, seconds = map(sum, zip(*self._unreported, strict=True))
        for replica, share in zip(pipelines.replicas, pipelines.shares, strict=True):
            for stage in replica:
                compute_s = min(stage.compute_s, seconds)
                stage.compute_s = 0.0
                work = events.Work(
                    member=stage.agent.name,
                    last_round=step,
                    num_samples=round(share * num_samples),
                    num_steps=len(self._unreported),
                    compute_s=compute_s,
                    exchange_s=seconds - compute_s,
                )
                self._log(work)
        self._unreported = []
        await self.measure_memory()

    async def measure_memory(self) -> None:
        """Ask the agents for their memory use, and warn once if one has exceeded its limit."""
        await run_all(map(self._measure, self._agents))

    async def _measure(self, agent: RemoteAgent) -> None:
        with suppress(CallLost):
            values = (await agent.call("agent.memory")).values
            self._memory.record(agent.name, values["used_bytes"])
            peak_bytes, limit_bytes = values["peak_bytes"], self._limit_bytes[agent.name]
            if self._peak_bytes.get(agent, 0) <= limit_bytes < peak_bytes:
                text = (
                    f"{agent.name} has used {_size(peak_bytes)}, which exceeds its limit of "
                    f"{_size(limit_bytes)}. Lower --memory to leave a margin, or add an agent."
                )
                self._log(events.RunWarning(text=text))
            self._peak_bytes[agent] = peak_bytes

    def end_plan(self) -> None:
        """Log the speed of the current plan, and the peak memory of each process."""
        plan = self._plan
        work = self._task.work
        if plan is not None and self._num_samples:
            predicted_s = work.step_tokens / plan.tokens_per_s
            achieved_s = self._spent_s * work.num_examples / self._num_samples
            outcome = events.Outcome(
                decision=self._number,
                achieved_per_s=work.num_examples / achieved_s,
                predicted_per_s=work.num_examples / predicted_s,
                achieved_round_s=achieved_s,
                predicted_round_s=predicted_s,
            )
            self._log(outcome)
            for agent in filter(self._peak_bytes.__contains__, self._agents):
                self._log_peak(agent.name, self._peak_bytes[agent], self._predicted_bytes[agent])
            self._log_peak(COORDINATOR, peak_resident_bytes(), self._own_predicted_bytes)
        self._num_samples = 0
        self._spent_s = 0.0
        self._unreported = []
        self._next_report_s = 0.0

    def _log_peak(self, name: str, peak_bytes: int, predicted_bytes: int) -> None:
        subject = "The coordinator" if name == COORDINATOR else name
        event = events.PeakMemory(
            decision=self._number,
            process=name,
            peak_bytes=peak_bytes,
            predicted_bytes=predicted_bytes,
            text=f"{subject} used up to {_size(peak_bytes)}, and {_size(predicted_bytes)} was "
            f"predicted ({peak_bytes / predicted_bytes - 1:+.0%}).",
        )
        self._log(event)

    def log_compression(self, codec: str, text: str) -> None:
        """Log how activations are sent, and why."""
        self._log(events.Compression(decision=self._number, codec=codec, text=text))


def transfer_bytes(task: SplitTask, shards: Sequence[Shard], num_agents: int) -> int:
    """Predict what the coordinator holds at its peak: messages, and one tensor of each shard."""
    num_values = MESSAGE_COPIES * min(MESSAGE_VALUES * num_agents, task.layout.size)
    for shard in shards if task.work.trains_all else ():
        num_values += max(part.largest_params for part in task.size.parts(shard))
    return BYTES_PER_VALUE * num_values


def _size(num_bytes: int) -> str:
    return format_size(num_bytes, "MB")
