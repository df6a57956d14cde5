"""The training loop of a split model, which takes the same steps as a run on one device."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from coterie.config.job import Job
from coterie.errors import CheckpointError, NonFiniteError
from coterie.leases import (
    Lease,
    Span,
    check_batch,
    count_positions,
    epoch_progress,
    merge_spans,
    split_spans,
)
from coterie.runs.checkpoints import checkpoint
from coterie.runs.checkpoints.checkpoint import LoadedCheckpoint
from coterie.runs.checkpoints.checkpoint_writer import CheckpointData
from coterie.runs.folder.run_folder import ResumePoint
from coterie.runs.limits import INTERRUPTED, Limits, RecentLoss, RecentSpeed
from coterie.runs.log import events
from coterie.runs.recorder import RunEnd, RunRecorder
from coterie.stages.pool import AgentPool
from coterie.stages.training.learner import SplitLearner, Step
from coterie.stages.training.placement import Placement
from coterie.stages.training.schedule import HyperparameterSchedule
from coterie.stages.training.task import SplitTask, optimizer_factory
from coterie.tasks.datasets.columns import row_order_checksum
from coterie.tasks.datasets.data_signature import describe_data
from coterie.training.optimizer_state import learning_rate_of
from coterie.training.sample_order import sample_order_of, shuffle_fingerprint
from coterie.training.shard_optimizer import check_per_parameter, hyperparameters
from coterie.training.sharded_state import ShardedState

ALL_STAGES = "stages"  # Events name this in place of an agent.


class SplitLoop:
    """Goes through the epochs of a job, and evaluates and saves the model."""

    _placement: Placement
    _learner: SplitLearner

    def __init__(
        self, job: Job, task: SplitTask, run: RunRecorder, resume_point: ResumePoint | None
    ) -> None:
        self._job, self._task, self._run, self._resume_point = job, task, run, resume_point
        self._num_train = task.data.num_train
        check_batch(job.batch, self._num_train)
        self._optimizer_values = check_per_parameter(optimizer_factory(job), task.layout)
        self._schedule = HyperparameterSchedule(job, task.layout)
        self._order_digest = shuffle_fingerprint(job.seed) ^ row_order_checksum(task.data)
        self._limits = Limits(job.until)
        self._recent_loss, self._speed = RecentLoss(), RecentSpeed()
        self._num_steps = self._num_epochs = self._num_samples = 0
        self._remaining: dict[int, tuple[Span, ...]] = {}  # the samples left in started epochs
        self._unlogged: dict[int, list[Span]] = {}  # trained samples by epoch
        self._metrics: dict[str, float] = {}
        self._unsaved: tuple[ShardedState, dict[str, Any]] | None = None  # a snapshot and its meta
        self._resumed: LoadedCheckpoint | None = None
        self._resumed_state = self._restore(resume_point) if resume_point else None
        self._scored_epoch, self._scored_step = self._num_epochs, -1
        self._snapshot_error = ""
        self.has_begun = False

    def _restore(self, resume_point: ResumePoint) -> ShardedState:
        folder = resume_point.checkpoint_folder
        self._resumed, _ = checkpoint.load_resumable(folder, reads_files=False)
        meta: Mapping[str, Any] = self._resumed.meta
        checkpoint.check_layout(self._task.layout, meta)
        self._num_epochs, self._remaining = epoch_progress(meta, self._num_train)
        self._num_steps, state = meta["num_steps"], ShardedState.open(folder)
        self._schedule.restore(state.trainer)
        return state

    @property
    def can_save(self) -> bool:
        """Whether the current state can be saved without waiting for agents to load it."""
        return self.has_begun and self._learner.is_ready

    async def train(self, pool: AgentPool) -> None:
        """Train on the agents of a pool until a limit is reached, and save the result."""
        run, task = self._run, self._task
        work = replace(task.work, optimizer_values=self._optimizer_values)
        self._placement = Placement(pool, task, work, run.log, self._job.agents.remote > 0)
        state, self._resumed_state = self._resumed_state, None
        self._learner = SplitLearner(task, self._placement, run.folder, run.log, state)
        del state  # Its files take disk space for as long as they are open.
        await self._learner.prepare()
        self.has_begun = True
        run.start_clock()
        self._log_progress()
        try:
            while not self._stop_reason():
                await self._train_epoch()
        except NonFiniteError:
            await self._snapshot()
            raise
        if self._scored_step != self._num_steps and not run.is_interrupted:
            await self._evaluate()
        await self._snapshot()
        self.save_snapshot()
        await self._placement.report.measure_memory()
        self._log_progress()

    async def _train_epoch(self) -> None:
        data_epoch = min(self._remaining, default=self._num_epochs)
        spans = self._remaining.setdefault(data_epoch, ((0, self._num_train),))
        self._schedule.begin_epoch(data_epoch)
        order, loss_sum = sample_order_of(self._task.data, self._job.seed), 0.0
        for indices in order.batches(data_epoch, Lease(spans, self._job.batch)):
            loss_sum += len(indices) * await self._step(data_epoch, indices)
            if not self._remaining[data_epoch]:
                await self._end_epoch(data_epoch, loss_sum / count_positions(spans))
            if self._stop_reason():
                return
            await self._between_steps()

    async def _step(self, data_epoch: int, indices: Sequence[int]) -> float:
        groups = hyperparameters(self._schedule.optimizer)
        loss = await self._learner.step(Step(self._num_steps + 1, indices, groups, self._job.seed))
        self._schedule.end_step()
        self._num_steps, self._num_samples = self._num_steps + 1, self._num_samples + len(indices)
        done, self._remaining[data_epoch] = split_spans(self._remaining[data_epoch], len(indices))
        self._unlogged.setdefault(data_epoch, []).extend(done)
        self._recent_loss.add(loss, len(indices), self._num_steps)
        if self._run.is_progress_due():
            self._log_progress()
        return loss

    async def _end_epoch(self, data_epoch: int, loss: float) -> None:
        self._log_committed()
        del self._remaining[data_epoch]
        self._num_epochs += 1
        self._run.log(events.Epoch(data_epoch=data_epoch, loss=loss, steps=self._num_steps))
        self._schedule.begin_epoch(data_epoch + 1, loss)
        is_due = self._num_epochs - self._scored_epoch >= self._job.score_every
        if is_due and not self._run.is_interrupted:
            await self._evaluate()

    async def _between_steps(self) -> None:
        cause, is_due = await self._placement.reason_to_move(), self._run.is_checkpoint_due()
        if cause or is_due or self._learner.is_snapshot_due:
            await self._try_snapshot()
        if is_due:
            self.save_snapshot()
        if cause:
            self._learner.split_again(cause)

    async def _evaluate(self) -> None:
        state = await self._try_snapshot()  # A failed evaluation then loses no training.
        began_s = time.monotonic()
        self._metrics = await self._learner.evaluate()
        self._scored_epoch, self._scored_step = self._num_epochs, self._num_steps
        scores = events.Scores(
            round=self._num_steps,
            member=ALL_STAGES,
            metrics=self._metrics,
            seconds=time.monotonic() - began_s,
            epochs=self._num_epochs,
            steps=self._num_steps,
        )
        self._run.log(scores)
        num_epochs = self._done()["epochs"]
        if state and (best := self._run.new_best(self._metrics, self._num_steps, num_epochs)):
            self._run.save_best(state.weights_file(best.to_metadata()))

    def _done(self) -> dict[str, float]:
        trained = (self._num_train - count_positions(spans) for spans in self._remaining.values())
        epochs = self._num_epochs + sum(trained) / self._num_train
        return {"epochs": epochs, "steps": self._num_steps, "minutes": self._run.elapsed_s / 60}

    def _stop_reason(self) -> str:
        if self._run.is_interrupted:
            return INTERRUPTED
        return self._limits.reached(self._done(), self._metrics)

    # -- checkpoints ------------------------------------------------------------------------------

    async def _try_snapshot(self) -> ShardedState | None:
        """Take a snapshot, or warn if the disk is full, which does not stop training."""
        try:
            return await self._snapshot()
        except CheckpointError as error:
            if str(error) != self._snapshot_error:
                self._snapshot_error = str(error)
                self._run.warn(self._snapshot_error)
            return None

    async def _snapshot(self) -> ShardedState:
        state = replace(await self._learner.snapshot(), trainer=self._schedule.state())
        self._log_committed()  # A resume from this state must not divide a `committed` event.
        meta = {
            "round": self._num_steps,
            "num_steps": self._num_steps,
            "num_epochs": self._num_epochs,
            "num_train": self._num_train,
            "order_digest": self._order_digest,
            "free": {str(epoch): spans for epoch, spans in self._remaining.items()},
            "layout": checkpoint.describe_layout(self._task.layout),
            "metrics": self._metrics,
            "job": self._job.model_dump(by_alias=True, mode="json"),
        }
        self._unsaved = state, meta
        return state

    def save_snapshot(self) -> None:
        """Write the last snapshot as a checkpoint, which needs no agents."""
        if self._unsaved is not None:
            (state, meta), self._unsaved = self._unsaved, None
            pause_s = self._learner.snapshot_s
            self._run.save(CheckpointData(meta["num_steps"], state.files(), meta, pause_s))

    # -- events -----------------------------------------------------------------------------------

    def log_start(self, endpoint: str) -> None:
        """Log the start of the run, with the address at which other machines can join."""
        run, job, resumed = self._run, self._job, self._resumed
        start = events.Run(
            agents=job.agents.num_requested or 0,
            batch=job.batch,
            num_train=self._num_train,
            strategy=job.strategy,
            until=job.until,
            endpoint=endpoint,
        )
        run.start(start, resumed, self._resume_point.skipped_warning if self._resume_point else "")
        run.log(events.ModelSignature(**describe_data(self._task.data).model_dump()))
        meta = resumed.meta if resumed else {}
        changed = checkpoint.changed_order_warning(self._order_digest, meta)
        for text in filter(None, (changed, *self._task.warnings)):
            run.warn(text)

    def _log_committed(self) -> None:
        """Log the samples that were trained on since the last call, for `coterie audit`."""
        for data_epoch, spans in self._unlogged.items():
            leases = {ALL_STAGES: merge_spans(spans)}
            self._run.log(
                events.Committed(last_round=self._num_steps, data_epoch=data_epoch, leases=leases)
            )
        self._unlogged = {}

    def _log_progress(self) -> None:
        done, elapsed_s = self._done(), self._run.elapsed_s
        progress = events.Progress(
            round=self._num_steps,
            steps=self._num_steps,
            data_epoch=self._num_epochs,
            epochs=done["epochs"],
            loss=self._recent_loss.report(),
            learning_rate=learning_rate_of(self._schedule.optimizer),
            samples=self._num_samples,
            per_s=self._speed.update(elapsed_s, self._num_samples),
            elapsed_s=elapsed_s,
            eta_s=self._limits.time_left_s(elapsed_s, done),
            fraction=self._limits.fraction(done),
            metrics=self._metrics,
        )
        self._run.log(progress)

    def finish(self) -> RunEnd:
        """Wait for the last checkpoint, and log the summary."""
        report, learner, seconds = self._placement.report, self._learner, self._run.elapsed_s
        self._run.log_written(wait=True)
        report.end_plan()
        summary = events.Summary(
            metrics=self._metrics,
            agents=len(report.shares),
            shares=report.shares,
            strategy=report.strategy,
            per_s=self._num_samples / seconds,
            steps=self._num_steps,
            epochs=self._num_epochs,
            seconds=seconds,
        )
        if learner.num_losses:
            summary.kills_survived, summary.pause_s = learner.num_losses, learner.longest_pause_s
        return self._run.finish(self._stop_reason(), summary)
