"""Trains a split model, and hides the loss of agents from its caller.

The coordinator keeps a snapshot of the trained state on disk, and a list of the steps since then.
After a loss it splits the model again, restores the snapshot, and replays those steps with the same
samples, seeds and hyperparameters. A new snapshot replaces the old one only once it is complete.
"""

from __future__ import annotations

import asyncio
import functools
import math
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, cast

from coterie.cluster.transport.data.calls import CallLost
from coterie.cluster.workers.concurrency import cancel
from coterie.cluster.workers.connected import StageFailed
from coterie.errors import CheckpointError, NonFiniteError, TrainingError
from coterie.llm.models.seeds import named_seed, private_random_state
from coterie.machine.compute.precision import FLOAT16_REMEDY
from coterie.runs.log import events
from coterie.split.training.codecs import EXACT
from coterie.split.training.compression import choose_codec
from coterie.split.training.placement import Placement
from coterie.split.training.replicas import ReplicaChecks
from coterie.split.training.snapshot import Snapshot
from coterie.split.training.step import Pipelines
from coterie.split.training.task import SplitTask, StoredTask
from coterie.training.loss_scale import LossScale
from coterie.training.random_state import initial_seed
from coterie.training.sharded_state import ShardedState

SNAPSHOT_FRACTION = 0.03  # of the training time, during which a snapshot is in transit
MAX_LOSSES_IN_A_ROW = 10

# An operation also gets the tokens of a micro-batch.
type Operation[Result] = Callable[[Pipelines, int], Awaitable[Result]]


@dataclass(frozen=True)
class Step:
    """Everything that determines an optimizer step, besides the state before it."""

    number: int  # counted from 1
    samples: Sequence[Any]  # from the feed
    groups: Sequence[Mapping[str, Any]]  # the optimizer's hyperparameters
    seed: int


class SplitLearner:
    """A model whose shards are on other processes. `state` is a checkpoint to start from."""

    def __init__(
        self,
        task: SplitTask,
        placement: Placement,
        folder: Path,
        log: events.Log,
        state: ShardedState | None = None,
    ) -> None:
        self._task = task
        self._placement = placement
        self._folder = folder
        self._log = log
        self._state = state
        self._steps_since_state = list[Step]()
        self._pipelines: Pipelines | None = None
        self._cause = "first plan"  # of the next plan
        self._codec: str | None = None  # It is chosen again after each split and evaluation.
        self._loss_scale = LossScale()
        self._replica_checks = ReplicaChecks(log)
        self._unsaved_s = self.snapshot_s = 0.0
        self.snapshot_pause_s = 0.0  # for which the last snapshot held training up
        self._background: tuple[Snapshot, asyncio.Task[None]] | None = None
        self._lost_at_s: float | None = None
        self.num_losses = 0
        self.longest_pause_s = 0.0

    @property
    def is_ready(self) -> bool:
        """Whether the agents hold the current state."""
        return self._pipelines is not None

    @property
    def is_snapshot_due(self) -> bool:
        """Whether a snapshot costs little compared with the steps that a loss would repeat."""
        return SNAPSHOT_FRACTION * self._unsaved_s > self.snapshot_s

    @property
    def is_taking_snapshot(self) -> bool:
        """Whether a snapshot was begun whose outcome no step has seen yet."""
        return self._background is not None

    async def prepare(self) -> None:
        """Split the model and load its shards."""
        await self._surviving(self._current_codec)

    async def step(self, step: Step) -> float:
        """Take an optimizer step, and return the loss before it.

        Raises:
            NonFiniteError: If the loss or its gradient is not finite. No weight is changed.
        """
        loss, seconds = await self._surviving(functools.partial(self._take, step))
        self._steps_since_state.append(step)
        self._unsaved_s += seconds
        assert self._pipelines is not None
        self._placement.step_times.add_step(seconds)
        report = self._placement.report
        await report.add_step(self._pipelines, step.number, len(step.samples), seconds)
        return loss

    async def evaluate(self, score: Operation[dict[str, float]]) -> dict[str, float]:
        """Return the metrics on the held-out samples, and choose the compression again."""
        self._codec = None
        return await self.run(score)

    async def run[Result](self, operation: Operation[Result]) -> Result:
        """Run an operation that changes no weights. It is repeated if an agent is lost."""
        return await self._surviving(lambda pipelines: operation(pipelines, self._micro_tokens))

    async def snapshot(self) -> ShardedState:
        """Return the current state, from which later losses are recovered."""
        await self.abandon_snapshot()
        if self._state is None or self._steps_since_state:
            self._unsaved_s = 0.0
            self._state = await self._surviving(self._fetch_state)
            self._steps_since_state = []
        return self._state

    def begin_snapshot(
        self,
        on_complete: Callable[[ShardedState], object],
        on_error: Callable[[CheckpointError], object],
    ) -> None:
        """Fetch the current state during the next steps. A new split abandons that silently."""
        assert self._pipelines is not None
        assert self._background is None
        if self._state is not None and not self._steps_since_state:
            on_complete(self._state)
            return
        snapshot = Snapshot(self._task, self._pipelines.replicas[0], is_awaited=False)
        num_included = len(self._steps_since_state)

        async def fetch() -> None:
            try:
                self._state = await snapshot.fetch(self._folder)
            except CheckpointError as error:
                on_error(error)
            else:
                del self._steps_since_state[:num_included]
                self.snapshot_s = snapshot.seconds
                on_complete(self._state)

        self._unsaved_s = self.snapshot_pause_s = 0.0
        self._background = snapshot, asyncio.create_task(fetch())

    async def abandon_snapshot(self) -> None:
        """Stop the snapshot in the background, if there is one. The previous one stays valid."""
        if self._background is not None:
            (_, fetching), self._background = self._background, None
            await cancel([fetching])
            if fetching.cancelled() or fetching.exception():
                self._unsaved_s = math.inf  # The next one is due at once.

    async def _protect_snapshot(self) -> None:
        """Wait until the optimizers may step, and raise the error of a snapshot that has failed."""
        if self._background is not None:
            (snapshot, fetching), began_s = self._background, time.perf_counter()
            await snapshot.allows_step.wait()
            self.snapshot_pause_s += time.perf_counter() - began_s
            if fetching.done():
                fetching.result()
                self._background = None

    def split_again(self, cause: str) -> None:
        """Make a new plan before the next operation."""
        self._pipelines = None
        self._cause = cause

    @property
    def _micro_tokens(self) -> int:
        assert self._placement.plan is not None
        return self._placement.plan.micro_tokens

    async def _take(self, step: Step, pipelines: Pipelines) -> tuple[float, float]:
        """Return the loss of a step and its duration."""
        codec = await self._current_codec(pipelines)
        began_s = time.perf_counter()
        with private_random_state(), initial_seed(named_seed(step.seed, step.number)):
            # A replayed step must augment its samples in the same way.
            batches = self._task.micro_batches(step.samples, self._micro_tokens)
        seed = f"{step.seed}/{step.number}"
        is_scaled = self._task.scales_loss
        for scale in self._loss_scale.candidates() if is_scaled else [1.0]:
            loss, norm = await pipelines.compute_gradient(batches, seed, codec, scale)
            if math.isfinite(norm) or not math.isfinite(loss):
                break
            await pipelines.discard_gradient()
        for name, value in (("loss", loss), ("gradient norm", norm)):
            if not math.isfinite(value):
                raise NonFiniteError(
                    f"The {name} is {value} at step {step.number}. Lower the learning rate, or "
                    "check the data for invalid samples." + f" {FLOAT16_REMEDY}" * is_scaled
                )
        await self._protect_snapshot()
        self._loss_scale.accept(scale)
        await pipelines.apply_gradient(step.groups, norm, self._task.max_grad_norm, scale)
        seconds = time.perf_counter() - began_s
        await self._replica_checks.check_if_due(pipelines, step.number)
        return loss, seconds

    async def _current_codec(self, pipelines: Pipelines) -> str:
        plan = self._placement.plan
        if not (plan and plan.is_link_bound and self._task.allows_compression):
            return EXACT
        if self._codec is None:
            held_out = cast(StoredTask, self._task).validation_batches(self._micro_tokens)
            self._codec, reason = await choose_codec(pipelines, held_out)
            self._placement.report.log_compression(self._codec, reason)
        return self._codec

    async def _fetch_state(self, pipelines: Pipelines) -> ShardedState:
        snapshot = Snapshot(self._task, pipelines.replicas[0], is_awaited=True)
        state = await snapshot.fetch(self._folder)
        self.snapshot_s = self.snapshot_pause_s = snapshot.seconds
        return state

    async def _surviving[Result](
        self, operation: Callable[[Pipelines], Awaitable[Result]]
    ) -> Result:
        """Run an operation on the current state, and repeat it if an agent is lost or fails.

        An error that occurs twice belongs to the job and not to a machine, so it is raised.
        """
        has_failed = False
        num_failures = 0
        while num_failures < MAX_LOSSES_IN_A_ROW:
            num_failures += 1
            try:
                self._pipelines = self._pipelines or await self._restore()
                return await operation(self._pipelines)
            except CallLost as lost:
                cause = f"{lost.name} was lost"
                num_failures -= self._placement.has_left(lost.name)
            except StageFailed as failure:
                if failure.is_out_of_memory and self._placement.use_less_memory(failure.name):
                    self.split_again(f"{failure.name} ran out of memory")
                    continue
                if has_failed or not self._placement.set_aside_if_joined(failure):
                    raise
                has_failed, cause = not failure.is_out_of_memory, f"{failure.name} failed"
            self.num_losses += 1
            self._lost_at_s = self._lost_at_s or time.monotonic()
            self.split_again(cause)
        raise TrainingError(
            f"Agents were lost {MAX_LOSSES_IN_A_ROW} times without any progress. Most recently, "
            f"{self._cause}. If its machine runs out of memory, lower --memory."
        )

    async def _restore(self) -> Pipelines:
        await self.abandon_snapshot()
        pipelines = await self._placement.place(self._state, self._cause)
        self._codec = None
        for step in self._steps_since_state:
            await self._take(step, pipelines)
        if self._lost_at_s is not None:
            pause_s = time.monotonic() - self._lost_at_s
            self._lost_at_s = None
            self.longest_pause_s = max(self.longest_pause_s, pause_s)
            for stage in pipelines.stages:
                self._log(events.Pause(member=stage.agent.name, seconds=pause_s))
        return pipelines
