"""Trains one task on one device with a plain PyTorch loop."""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain, tee
from typing import TYPE_CHECKING, NamedTuple

import psutil
import torch

from coterie.config.job import Job
from coterie.errors import Aborted, NonFiniteError
from coterie.launch.start.command_clock import command_age_s
from coterie.machine.compute.torch_device import best_device
from coterie.monitor.keras_callbacks import KerasCallbacks
from coterie.rounds.agents.runtime.raised_error import describe_raised, with_fitting_batch
from coterie.rounds.coordinator.failure_text import failure_text
from coterie.rounds.coordinator.progress_watch import train_watched
from coterie.runs.checkpoints import checkpoint
from coterie.runs.checkpoints.checkpoint import LoadedCheckpoint
from coterie.runs.checkpoints.checkpoint_writer import CheckpointData
from coterie.runs.checkpoints.file_data import FileData, copy_parts
from coterie.runs.epoch_record import EpochRecord
from coterie.runs.limits import (
    INTERRUPTED,
    NOT_EVALUATED,
    NOT_TRAINED,
    ROLLOUT_GRACE_S,
    evaluation_time_s,
)
from coterie.runs.log import events
from coterie.runs.recorder import MemoryEvents, RunEnd, RunRecorder
from coterie.serving.loading.delivery import check_delivery
from coterie.tasks.kept_environments import close_environments
from coterie.training.learner import LearnerSetup, ModelLearner
from coterie.training.optimizer_state import followed_by, learning_rate_of
from coterie.training.random_state import repeatable
from coterie.training.remarks import Remarks
from coterie.training.sample_order import sample_order_of
from coterie.training.serialization import Concatenation, tensor_parts
from coterie.training.snapshot import Snapshot
from coterie.training.started_step import StartedStep

if TYPE_CHECKING:
    from coterie.tasks.reinforcement.evaluation_schedule import Occasion

AGENT_NAME = "agent-0"
STRATEGY_TEXT = "plain torch loop"


def checkpoint_files(learner: ModelLearner, num_steps: int) -> dict[str, FileData]:
    """Copy the state of a learner that trains alone."""
    snapshot = Snapshot(
        round=num_steps,
        strategy="",
        memory=(),
        agreed_N=Concatenation(learner.trained.value_parts()),
        weights=learner.weight_views(),
        private=learner.private_state(),
    )
    return snapshot.files(AGENT_NAME)


class _RunningStep(NamedTuple):
    """A step whose loss has not been read."""

    started: StartedStep
    number: int
    batch: list[int]


@dataclass
class SingleDeviceRun:
    """A run on one device, in this process."""

    job: Job
    setup: LearnerSetup
    run: RunRecorder

    def __post_init__(self) -> None:
        self.learner = ModelLearner(self.setup)
        self._record = EpochRecord(self.job, self.learner.task.num_train, AGENT_NAME)
        self._data_warnings = Remarks(self.learner, timed_agent=AGENT_NAME)
        self._stream = sample_order_of(self.learner.task, self.job.seed)
        self._memory = MemoryEvents(self.run.log)
        if best_device() == "cpu":
            self._memory.limits_bytes[AGENT_NAME] = self.job.agents.memory
        self._resumed: LoadedCheckpoint | None = None
        self._steps_of_others = 0  # steps that other agents took before a resume
        self._running: deque[_RunningStep] = deque()
        self._last_saved_step = 0
        self._is_saved = False  # whether nothing has changed since the last checkpoint
        self._compute_s = self._padding_s = self._baseline_s = 0.0
        self._stopping_since_s = math.inf
        self._needs_scores = followed_by(self.learner.scheduler) == "scores"
        is_regular = self.job.has_patience or self.job.score_every > 1 or self._needs_scores
        evaluator = self.learner.evaluator
        self._is_adaptive = bool(evaluator and evaluator.is_adaptive) and not is_regular
        show = self.run.show
        self._callbacks = show if isinstance(show, KerasCallbacks) else KerasCallbacks([])

    def restore(self, saved_checkpoint: LoadedCheckpoint) -> None:
        """Resume from a checkpoint that one or several agents have written."""
        checkpoint.check_layout(self.learner.layout, saved_checkpoint.meta)
        snapshot = Snapshot.from_files(saved_checkpoint.files, AGENT_NAME)
        with self.learner.resuming(snapshot.private):
            self.learner.restore(snapshot.weights, snapshot.private)
        self._record.restore(saved_checkpoint.meta)
        checkpoint.check_order(self.learner.order_digest, self.job, saved_checkpoint.meta)
        self._record.patience.restore(self.run.folder, self._record.num_steps)
        self._steps_of_others = self._record.num_steps - self.learner.num_steps
        self._resumed = replace(saved_checkpoint, files={})  # the files would only take memory

    @property
    def num_steps(self) -> int:
        """The steps of the whole run, by which its checkpoints are numbered."""
        return self.learner.num_steps + self._steps_of_others

    def train(self, warning: str = "") -> RunEnd:
        """Train until a limit is reached or the run is interrupted, and end the run's log.

        Call this once, and call `restore` before it to resume. A run that reaches its limit ends
        with an evaluation and a checkpoint. An interrupted run skips that evaluation. Pass an
        exception from the user's code to `fail_by`, which saves the steps that were complete.
        """
        run = self.run
        began_cpu_s = time.process_time()
        run.start_clock()
        self._record.progress(0.0, None)  # The speed is measured from here.
        self._callbacks.begin_training(
            getattr(self.learner.model, "keras", None),
            self.learner.optimizer,
            num_steps=math.ceil(self._record.num_train / self.job.batch),
        )
        self._log_start(warning)
        try:
            return train_watched(run, AGENT_NAME, partial(self._train, began_cpu_s), self._rescue)
        finally:
            close_environments(self.learner.task)

    def _train(self, began_cpu_s: float) -> RunEnd:
        run = self.run
        with repeatable(self.job.deterministic):
            if not self.num_steps:
                self.learner.baseline.scores(is_untrained=True)
                self._baseline_s = run.elapsed_s
            while not self._stop_reason():
                self._train_epoch()
        is_scored = self._record.is_evaluated or run.is_interrupted
        if self._end_callbacks() or not is_scored:
            self._evaluate()
        if not (self._record.is_evaluated or run.is_interrupted):
            run.warn(NOT_EVALUATED if self.num_steps else NOT_TRAINED)
        if self._is_saved:
            run.log_written(wait=True)  # Only then is it known whether the write has failed.
        if not self._is_saved or run.write_error:
            self._save()
        if not run.is_interrupted:
            self.learner.hooks.finish()
        run.log_written(wait=True)
        if not run.is_interrupted:
            check_delivery(run.folder, self.learner.task, self.learner.model)
        self._log_progress()
        summary = self._summary(time.process_time() - began_cpu_s)
        run.log(events.Outcome(decision=1, achieved_per_s=summary.per_s))
        return run.finish(self._stop_reason(), summary)

    def _end_callbacks(self) -> bool:
        """End the Keras callbacks, and return whether they have changed the weights."""
        if self._callbacks is not self.run.show:  # without callbacks, avoid copying the weights
            return False
        params_N = self.learner.vector()
        self._callbacks.end_training()
        return not torch.equal(self.learner.vector(), params_N)

    def _train_epoch(self) -> None:
        """Train on the rest of the current epoch, or until the run has to stop."""
        learner = self.learner
        record = self._record
        lease = record.begin_epoch()
        learner.end_epoch(record.data_epoch, None)
        learner.hooks.before_epoch()
        self._callbacks.begin_epoch(record.data_epoch)
        batches, upcoming = tee(self._stream.batches(record.data_epoch, lease))
        learner.inputs.expect(chain(upcoming, self._next_epoch_batches()))
        for index, batch in enumerate(batches):
            self._is_saved = False
            self._callbacks.begin_batch(index)
            try:
                self._take_step(batch)
            except Aborted:
                break
            self._callbacks.end_batch(index, record.epoch_loss)
            self._between_steps()
            if not record.is_epoch_complete:
                self._evaluate_if_worthwhile()
            if self._stop_reason():
                break
        self._finish_steps()
        self._log_committed()
        if record.is_epoch_complete:
            self._is_saved = False
            epoch = record.end_epoch()
            self.run.log(epoch)
            self._evaluate_if_worthwhile()
            if (record.is_evaluation_due or self._needs_scores) and not self._is_adaptive:
                self._evaluate()
            learner.end_epoch(record.data_epoch + 1, epoch.loss, record.metrics)

    def _take_step(self, batch: list[int]) -> None:
        """Start a step, and read the previous one's loss while a GPU computes this one."""
        learner = self.learner
        learning_rate = learning_rate_of(learner.optimizer)
        try:
            with learner.checking_rollouts(self._check_rollout):
                started = learner.start_step(batch)
        except Exception:
            self._finish_steps()  # The cause may be an earlier loss that was not finite.
            raise
        self._running.append(_RunningStep(started, self.num_steps + 1, batch))
        learner.count_step()
        has_callbacks = self._callbacks is self.run.show  # They may read the loss and the weights.
        has_previous = len(self._running) > 1
        try:
            self._finish_steps(num_kept=1 if started.is_late and not has_callbacks else 0)
            if has_previous and self.run.is_progress_due():  # The record still ends with that step.
                self._report_progress(learning_rate)
        finally:
            self._record.add_samples(self.num_steps, len(batch))

    def _finish_steps(self, num_kept: int = 0) -> None:
        """Wait for started steps, or raise NonFiniteError if their weights must not be used."""
        while len(self._running) > num_kept:
            started, number, batch = self._running[0]
            started.wait()
            self._running.popleft()
            self._compute_s += started.seconds
            self._padding_s += started.seconds * self.learner.padding_fraction([batch])
            self._record.add_loss(number, len(batch), started.loss)

    def _next_epoch_batches(self) -> Iterator[list[int]]:
        record = self._record
        later = (each for each in record.later_leases() if each[0] > record.data_epoch)
        yield from self._stream.batches(*next(later))

    def _log_committed(self) -> None:
        committed = self._record.commit()
        if committed:
            self.run.log(committed)

    def _report_progress(self, learning_rate: float | None) -> None:
        self.run.log(self._record.progress(self.run.elapsed_s, learning_rate))
        self._log_data_warnings()
        self.run.log_written()
        self._memory.record(AGENT_NAME, psutil.Process().memory_info().rss)

    def _between_steps(self) -> None:
        run = self.run
        if not self._running and run.is_progress_due():
            self._report_progress(learning_rate_of(self.learner.optimizer))
        run.poll_requests()
        if run.is_checkpoint_due() and not run.is_interrupted:  # A stopping run saves at its end.
            run.log_written()
            self._save()

    def _stop_reason(self) -> str:
        if self._callbacks.has_stopped:
            self.run.is_interrupted = True
        if self.run.is_interrupted:
            return INTERRUPTED
        return self._record.reached_limit(self.run.elapsed_s)

    def _log_data_warnings(self) -> None:
        for text in self._data_warnings.new_remarks():
            if text in self._data_warnings.check_lines:
                self.run.log(events.Note(text=text))
            else:
                self.run.warn(text)

    def _check_rollout(self) -> None:
        """Abort a rollout that keeps the run from stopping."""
        run = self.run
        run.poll_requests()
        if run.is_progress_due():
            self._report_progress(learning_rate_of(self.learner.optimizer))
        if self._stop_reason():
            self._stopping_since_s = min(self._stopping_since_s, run.elapsed_s)
        if run.elapsed_s > self._stopping_since_s + ROLLOUT_GRACE_S:
            raise Aborted("the run has to stop")

    @property
    def _minutes(self) -> float:
        return self._record.trained.total_s(self.run.elapsed_s) / 60

    def _evaluation_time_s(self) -> float:
        self.run.poll_requests()
        if self.run.is_interrupted or not self.num_steps:
            return 0.0
        return evaluation_time_s(self.job.until, self._minutes)

    def _evaluate_if_worthwhile(self) -> None:
        evaluator = self.learner.evaluator
        if evaluator is None:
            return
        occasion = evaluator.occasion(self._record.epochs_done)
        if evaluator.is_last_chance(self._minutes, evaluator.copies.step_s):
            occasion = "required"
        if occasion and self._is_adaptive and not self._stop_reason():
            self._log_committed()
            self._evaluate(occasion)

    def _score(self, occasion: Occasion) -> dict[str, float] | None:
        """Return the metrics, or None if the evaluation of a policy has ended without any."""
        evaluator = self.learner.evaluator
        if evaluator is None:
            return self.learner.score()
        metrics = evaluator.evaluate(occasion, self._record.epochs_done, self._evaluation_time_s)
        return metrics or None

    def _evaluate(self, occasion: Occasion = "required") -> None:
        self._finish_steps()
        self._log_data_warnings()
        began_s = time.monotonic()
        self._is_saved = False
        try:
            metrics = self._score(occasion)
        except BaseException:  # keep the training progress after a faulty metric or Ctrl-C
            self._save()
            raise
        if metrics is None:
            return
        baseline = self.learner.baseline.scores()
        duration_s = time.monotonic() - began_s + self._baseline_s
        self._baseline_s = 0.0
        losses = self.learner.baseline.batch_losses()
        if losses:
            self.run.log(losses.event())
        self.run.log(self._record.add_evaluation(metrics, duration_s, baseline))
        best = self.run.new_best(metrics, self.num_steps, self._record.epochs_done)
        if best:
            parts = tensor_parts(self.learner.weight_views(), best.to_metadata())
            self.run.save_best(copy_parts(parts))

    def _save(self) -> None:
        """Copy the learner's state, which a thread writes while training continues."""
        self._finish_steps()
        self._log_committed()
        self._last_saved_step = self.num_steps
        self._is_saved = True
        learner = self.learner
        began_s = time.monotonic()
        meta = self._record.checkpoint_meta(learner.layout, learner.order_digest)
        files = checkpoint_files(learner, self.num_steps)
        self.run.save(CheckpointData(self.num_steps, files, meta, time.monotonic() - began_s))

    # -- events -----------------------------------------------------------------------------------

    def _log_start(self, warning: str) -> None:
        run = self.run
        job = self.job
        start = replace(self._record.start_event(STRATEGY_TEXT), prepared_s=command_age_s())
        run.start(start, self._resumed, warning)
        run.log(events.Agent(member=AGENT_NAME, state="ready"))
        signature = self.learner.signature()
        run.log(events.ModelSignature(**signature.model_dump()))
        self._log_data_warnings()
        reason = "One device needs no synchronisation."
        chosen = {"strategy": STRATEGY_TEXT, "shares": {AGENT_NAME: job.batch}}
        run.log(events.Decision(number=1, cause="one agent", chosen=chosen, reasons=[reason]))

    def _log_progress(self) -> None:
        learning_rate = learning_rate_of(self.learner.optimizer)
        self.run.log(self._record.progress(self.run.elapsed_s, learning_rate))

    def _summary(self, cpu_s: float) -> events.Summary:
        return replace(
            self._record.summary(self.run.elapsed_s, STRATEGY_TEXT, {AGENT_NAME: self.job.batch}),
            compute_s=self._compute_s,
            padding_s=self._padding_s,
            input_s=self.learner.inputs.waited_s,
            steps_per_cpu_s=self._record.num_samples / cpu_s,
            memory_bytes=psutil.Process().memory_info().rss,
        )

    def fail_by(self, error: Exception) -> RunEnd:
        """Save the run, and end it with an exception that the user's code has raised."""
        try:
            self._save_steps()
        except NonFiniteError as earlier:
            return self.run.fail(str(earlier))
        raised = with_fitting_batch(describe_raised(error), error, self.learner, self.job.batch)
        return self.run.fail(failure_text(self.job, AGENT_NAME, raised), raised.traceback)

    def _save_steps(self) -> None:
        """Save the steps that were complete when an exception was raised."""
        if self.num_steps > self._last_saved_step:
            self._record.num_steps = self.num_steps  # A scheduler fails after its step is taken.
            self._save()

    def _rescue(self) -> None:
        if not self.learner.is_updating:
            self._save_steps()
        self._log_progress()
