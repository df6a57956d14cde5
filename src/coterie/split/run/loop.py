"""The training loop of a split model, which takes the same steps as a run on one device."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import chain, starmap
from pathlib import Path
from typing import Any, Protocol

from torch import nn

from coterie.cluster.workers.connected import RemoteAgent, Workers
from coterie.config.job import Job
from coterie.errors import CheckpointError, NonFiniteError, SampleError
from coterie.llm.post_training.user_process import RewardError
from coterie.model_split import describe_compact_state
from coterie.runs.checkpoints import checkpoint
from coterie.runs.checkpoints.checkpoint import LoadedCheckpoint
from coterie.runs.checkpoints.checkpoint_writer import CheckpointData
from coterie.runs.epoch_record import EpochRecord
from coterie.runs.folder.find_run import EVENTS_FILE
from coterie.runs.limits import INTERRUPTED
from coterie.runs.log import events
from coterie.runs.log.audit import audit
from coterie.runs.log.event_log import StoredEvents
from coterie.runs.log.event_text import numbers_of
from coterie.runs.recorder import RunEnd, RunRecorder
from coterie.runs.trained_time import earlier_training_s
from coterie.split.run.restart import BeforeCrash
from coterie.split.training.feed import Feed, FeedContext, Interrupted, feed_of
from coterie.split.training.learner import SplitLearner, Step
from coterie.split.training.placement import Placement
from coterie.split.training.schedule import HyperparameterSchedule
from coterie.split.training.step import Pipelines
from coterie.split.training.task import SplitTask, optimizer_factory
from coterie.tasks.datasets.columns import row_order_checksum
from coterie.tasks.datasets.data_signature import describe_data
from coterie.training.baseline import Baseline
from coterie.training.optimizer_choice import (
    KIND_8_BITS,
    may_choose_8_bits,
    with_optimizer,
    with_optimizer_bits,
)
from coterie.training.optimizer_state import learning_rate_of
from coterie.training.sample_order import sample_order_of, shuffle_fingerprint
from coterie.training.shard_optimizer import check_per_parameter, hyperparameters
from coterie.training.sharded_state import ShardedState

ALL_STAGES = "stages"  # Events name this in place of an agent.


class FinalOutputs(Protocol):
    """What the stages have computed for a few samples at the end of training."""

    def check(self, job: Job, task: SplitTask, run: Path) -> None:
        """Compare these outputs with those of the whole model that the run delivers."""


# The caller supplies this, because opening a delivered model belongs to serving.
MeasureOutputs = Callable[[Job, SplitTask, Pipelines, int], Awaitable[FinalOutputs | None]]


class SplitLoop:
    """Goes through the epochs of a job, and evaluates and saves the model."""

    _workers: Workers
    _placement: Placement
    _learner: SplitLearner
    _feed: Feed

    def __init__(
        self,
        job: Job,
        task: SplitTask,
        run: RunRecorder,
        resume: Path | None,
        measure_outputs: MeasureOutputs,
        before_crash: BeforeCrash | None = None,
    ) -> None:
        self._measure_outputs = measure_outputs
        self.before_crash = before_crash
        self._job = job
        self._task = task
        self._run = run
        spent_s = before_crash.elapsed_s if before_crash else 0.0
        if job.agents.in_pool:
            spent_s = earlier_training_s(job, run.folder) or 0.0
        self._lacks_agents = False  # for the other roles, although the learner is loaded
        self._record = EpochRecord(job, task.data.num_train, ALL_STAGES, spent_s)
        self._baseline = Baseline(task.data, nn.Module())  # The weights are on the stages.
        self._optimizer_values = check_per_parameter(optimizer_factory(job), task.layout)
        self._schedule = HyperparameterSchedule(job, task.layout)
        self._order_digest = shuffle_fingerprint(job.seed) ^ row_order_checksum(task.data)
        self._unsaved: tuple[ShardedState, dict[str, Any]] | None = None  # a snapshot and its meta
        self._resumed: LoadedCheckpoint | None = None
        self._skipped_warning = ""  # why a newer checkpoint was skipped
        self._resumed_state = self._restore(resume) if resume else None
        self._snapshot_error = ""
        self._outputs: FinalOutputs | None = None
        self._remaining_s = math.inf
        self.has_begun = self.has_ended = False

    def _restore(self, resume: Path) -> ShardedState:
        self._resumed, self._skipped_warning = checkpoint.load_resumable(resume, reads_files=False)
        checkpoint.check_layout(self._task.layout, self._resumed.meta)
        self._record.restore(self._resumed.meta)
        checkpoint.check_order(self._order_digest, self._job, self._resumed.meta)
        self._record.patience.restore(self._run.folder, self._record.num_steps)
        if self.before_crash:  # The run may have reached its goal just before the crash.
            self._record.metrics = numbers_of(self._resumed.meta, "metrics")
        state = ShardedState.open(self._resumed.folder)
        self._settle_optimizer_bits(8 if state.trainer["optimizer_kind"] == KIND_8_BITS else 32)
        self._schedule.resume(state.trainer, self._record.num_steps)
        return state

    def _settle_optimizer_bits(self, bits: int) -> None:
        """Replace `auto` with the bits of the checkpoint or of the first plan."""
        if may_choose_8_bits(self._job):
            self._job = with_optimizer_bits(self._job, bits)
            self._schedule = HyperparameterSchedule(self._job, self._task.layout)

    @property
    def num_steps(self) -> int:
        """The steps of the whole run."""
        return self._record.num_steps

    @property
    def fraction(self) -> float | None:
        """How much of the run is done, or None if only metrics end it."""
        return self._record.fraction(self._run.elapsed_s)

    @property
    def can_save(self) -> bool:
        """Whether the current state can be saved without waiting for agents to load it."""
        return self.has_begun and self._learner.is_ready

    def follow_waits(self) -> None:
        """Keep the time in which a run in a pool waits for agents out of its minutes."""
        if self.has_begun and self._job.agents.in_pool:
            self._record.trained.follow(
                self._run.elapsed_s, self._lacks_agents or not self.can_save
            )

    def _log_for_feed(self, event: events.Record) -> None:
        if isinstance(event, events.Waiting):
            self._lacks_agents = not event.over
        self._run.log(event)

    def needs(self, agent: RemoteAgent) -> bool:
        """Return whether an agent may hold steps that are not saved."""
        return self.can_save and self._placement.is_working(agent)

    async def train(self, workers: Workers) -> None:
        """Train on the workers until a limit is reached, and save the result."""
        run = self._run
        task = self._task
        self._workers = workers

        def new_learner(state: ShardedState | None = None) -> SplitLearner:
            return SplitLearner(task, self._placement, run.folder, run.log, state)

        context = FeedContext(workers, self._log_for_feed, lambda: run.is_interrupted, new_learner)
        self._feed = feed_of(task, context)
        work = replace(task.work, optimizer_values=self._optimizer_values)
        work = with_optimizer(work, self._job)
        agents = self._job.agents
        engine = self._job.engine
        can_grow = agents.remote > 0 or (engine.kind == "ray" and engine.most != agents.local)
        can_grow = can_grow or bool(self.before_crash)
        self._placement = Placement(workers, task, work, run.log, can_grow, self._feed.narrow)
        self._placement.may_choose_8_bits = may_choose_8_bits(self._job)
        self._learner = new_learner(self._resumed_state)
        # The state's files take disk space for as long as they are open.
        self._resumed_state = None
        try:
            await self._feed.prepare()
            await self._learner.prepare()
            self._settle_optimizer_bits(self._placement.optimizer_bits)
            if self._placement.optimizer_bits == 8:
                run.log(events.Note(text=describe_compact_state(task.size.compact_params)))
            await self._feed.begin(self._learner, self._record.num_steps, self._later_batches())
            with suppress(Interrupted):
                await self._train_and_evaluate()
        except NonFiniteError, RewardError, SampleError:
            await self._snapshot()
            raise
        finally:
            await self._feed.close()
        await self._snapshot()
        self.save_snapshot()
        await self._placement.report.measure_memory()
        self._log_progress()
        self.has_ended = True

    async def _train_and_evaluate(self) -> None:
        self.has_begun = True
        self._run.start_clock()
        self._log_progress()
        try:
            if self._feed.evaluates_start and not self._record.num_steps:
                await self._evaluate()
            while not self._stop_reason():
                await self._train_epoch()
        finally:
            await self._learner.abandon_snapshot()
        if not (self._record.is_evaluated or self._run.is_interrupted):
            await self._evaluate()
        if not self._run.is_interrupted:
            measure = partial(self._measure_outputs, self._job, self._task)
            self._outputs = await self._learner.run(measure)

    async def check_delivery(self) -> None:
        """Compare the delivered model with the stages, after their agents have freed the memory."""
        run = self._run
        run.log_written(wait=True)
        if self._outputs is not None and not (run.is_interrupted or run.write_error):
            await asyncio.to_thread(self._outputs.check, self._job, self._task, run.folder)

    def _later_batches(self) -> Iterator[Sequence[int]]:
        """Return the indices of all further steps, whatever limit ends the run."""
        order = sample_order_of(self._task.data, self._job.seed)
        return chain.from_iterable(starmap(order.batches, self._record.later_leases()))

    async def _train_epoch(self) -> None:
        record = self._record
        order = sample_order_of(self._task.data, self._job.seed)
        lease = record.begin_epoch()
        self._schedule.begin_epoch(record.data_epoch)
        for indices in order.batches(record.data_epoch, lease):
            await self._step(indices)
            if record.is_epoch_complete:
                await self._end_epoch()
            every = self._feed.evaluate_every
            if every and record.num_steps % every == 0 and not self._run.is_interrupted:
                await self._evaluate()
            if self._stop_reason():
                return
            await self._between_steps()

    async def _step(self, indices: Sequence[int]) -> None:
        number = self._record.num_steps + 1
        groups = hyperparameters(self._schedule.optimizer)
        samples = await self._feed.samples(self._learner, indices)
        loss = await self._learner.step(Step(number, samples, groups, self._job.seed))
        self._schedule.end_step()
        self._record.add_step(number, len(indices), loss)
        await self._feed.end_step(self._learner)
        if self._run.is_progress_due():
            self._log_progress()

    async def _end_epoch(self) -> None:
        self._log_committed()
        epoch = self._record.end_epoch()
        self._run.log(epoch if self._feed.has_telling_loss else replace(epoch, loss=None))
        self._schedule.begin_epoch(epoch.data_epoch + 1, epoch.loss)
        is_due = self._record.is_evaluation_due and not self._feed.evaluate_every
        if is_due and not self._run.is_interrupted:
            await self._evaluate()

    async def _save_and_dismiss(self) -> None:
        """Save a checkpoint, and only then let the stages leave that have received SIGTERM."""
        await self._try_snapshot()
        self.save_snapshot()
        self._log_progress()
        if leaving := self._workers.leaving:
            self._workers.dismiss(leaving)
            self._learner.split_again(f"{', '.join(agent.name for agent in leaving)} left")

    async def _between_steps(self) -> None:
        if any(map(self.needs, self._workers.leaving)):
            await self._save_and_dismiss()
            return
        learner = self._learner
        is_due = self._run.is_checkpoint_due()
        cause = self._placement.reason_to_move()
        num_losses = learner.num_losses
        if cause or (is_due and self._run.is_save_requested):
            await self._try_snapshot()
            if is_due:
                self.save_snapshot()
        elif (is_due or learner.is_snapshot_due) and not learner.is_taking_snapshot:
            self._begin_snapshot(is_checkpoint=is_due)
        if cause and learner.num_losses == num_losses:  # A loss has already led to a new plan.
            learner.split_again(cause)
        else:
            self._placement.check_balance(learner.snapshot_s, self._remaining_s)

    async def _evaluate(self) -> None:
        state = await self._try_snapshot()  # A failed evaluation then loses no training.
        record = self._record
        began_s = time.monotonic()
        metrics = await self._feed.evaluate(self._learner)
        baseline = self._baseline.scores()
        self._run.log(record.add_evaluation(metrics, time.monotonic() - began_s, baseline))
        if state is None or (self._feed.evaluates_start and not record.num_steps):
            return  # The base model is only the baseline, even if later weights score the same.
        if best := self._run.new_best(metrics, record.num_steps, record.epochs_done):
            self._run.save_best(state.weights_file(best.to_metadata()))

    def _stop_reason(self) -> str:
        if self._run.is_interrupted:
            return INTERRUPTED
        return self._record.reached_limit(self._run.elapsed_s)

    # -- checkpoints ------------------------------------------------------------------------------

    async def _try_snapshot(self) -> ShardedState | None:
        """Take a snapshot, or warn if the disk is full, which does not stop training."""
        try:
            return await self._snapshot()
        except CheckpointError as error:
            self._warn_once(error)
            return None

    def _warn_once(self, error: CheckpointError) -> None:
        if str(error) != self._snapshot_error:
            self._snapshot_error = str(error)
            self._run.warn(self._snapshot_error)

    async def _snapshot(self) -> ShardedState:
        state = replace(await self._learner.snapshot(), trainer=self._schedule.state())
        self._unsaved = state, self._commit()
        return state

    def _begin_snapshot(self, is_checkpoint: bool) -> None:
        """Take a snapshot in the background, with the schedule and the counts of this step."""
        trainer = self._schedule.state()
        meta = self._commit()

        def keep(state: ShardedState) -> None:
            self._unsaved = replace(state, trainer=trainer), meta
            # A request that has arrived in the meantime must get the newest step.
            if is_checkpoint and not self._run.is_save_requested:
                self.save_snapshot()

        self._learner.begin_snapshot(keep, self._warn_once)

    def _commit(self) -> dict[str, Any]:
        """Log the samples so far, and return the metadata for a checkpoint of this step."""
        self._log_committed()
        return self._record.checkpoint_meta(self._task.layout, self._order_digest)

    def save_snapshot(self) -> None:
        """Write the last snapshot as a checkpoint, which needs no agents."""
        if self._unsaved is not None:
            (state, meta), self._unsaved = self._unsaved, None
            pause_s = self._learner.snapshot_pause_s
            self._run.save(CheckpointData(meta["num_steps"], state.files(), meta, pause_s))
            # A transfer in the background still loads the links, so it must stay as rare.
            self._run.save_cost_s = self._learner.snapshot_s

    # -- events -----------------------------------------------------------------------------------

    def log_start(self, endpoint: str, offers: Sequence[str] = ()) -> None:
        """Log the start of the run, with the address at which other machines can join."""
        run = self._run
        job = self._job
        resumed = self._resumed
        start = replace(self._record.start_event(job.strategy), endpoint=endpoint)
        start.offers = offers or events.OPTIONAL
        start.is_split = True
        if self.before_crash and resumed is None:
            start.resumed_from = "its start"
            start.resumed_round = 0
        run.start(start, resumed, self._skipped_warning)
        if self.before_crash:
            origin = "its last checkpoint" if resumed else "its start"
            run.warn(f"The coordinator was killed and restarted. The run continues from {origin}.")
        run.log(events.ModelSignature(**describe_data(self._task.data).model_dump()))
        for text in self._task.warnings:
            run.warn(text)

    def _logged_events(self) -> Iterator[dict[str, Any]]:
        return chain(StoredEvents(self._run.folder / EVENTS_FILE), self._run.unwritten_events())

    def _log_committed(self) -> None:
        if committed := self._record.commit():
            self._run.log(committed)

    def _log_progress(self) -> None:
        learning_rate = learning_rate_of(self._schedule.optimizer)
        progress = self._record.progress(self._run.elapsed_s, learning_rate)
        self._run.log(progress if self._feed.has_telling_loss else replace(progress, loss=None))
        self._remaining_s = math.inf if progress.eta_s is None else progress.eta_s

    def finish(self, num_rejoined: int) -> RunEnd:
        """Wait for the last checkpoint, and log the summary."""
        report = self._placement.report
        learner = self._learner
        seconds = self._run.elapsed_s
        self._run.log_written(wait=True)
        report.end_plan()
        plan = self._placement.plan
        counts = audit(self._logged_events())
        summary = replace(
            self._record.summary(seconds, report.strategy, report.shares),
            reasons=list(plan.reasons) if plan else [],
            kills_survived=learner.num_losses,
            rejoined=num_rejoined,
            pause_s=learner.longest_pause_s or None,
            samples_lost=counts.num_lost,
            samples_repeated=counts.num_repeated,
        )
        return self._run.finish(self._stop_reason(), summary)
