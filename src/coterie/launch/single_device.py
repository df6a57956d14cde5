"""Trains one task on one device with a plain PyTorch loop."""

from __future__ import annotations

import math
import time
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any

import psutil
import torch

from coterie.agents.runtime.raised_error import describe_raised, with_fitting_batch
from coterie.config.job import Job
from coterie.coordinator.message_handlers import failure_text
from coterie.leases import (
    Lease,
    Span,
    check_batch,
    count_positions,
    epoch_progress,
    split_spans,
    subtract_spans,
)
from coterie.machine.signals import call_on_interrupt
from coterie.machine.torch_device import best_device
from coterie.monitor.keras_callbacks import KerasCallbacks
from coterie.runs.checkpoints import checkpoint
from coterie.runs.checkpoints.checkpoint import LoadedCheckpoint
from coterie.runs.checkpoints.checkpoint_writer import CheckpointData
from coterie.runs.checkpoints.file_data import copy_parts
from coterie.runs.limits import INTERRUPTED, Limits, RecentLoss, RecentSpeed
from coterie.runs.log import events
from coterie.runs.recorder import MemoryEvents, RunEnd, RunRecorder
from coterie.tasks.datasets.data_signature import describe_data
from coterie.training.learner import LearnerSetup, ModelLearner, Remarks
from coterie.training.optimizer_state import followed_by, learning_rate_of
from coterie.training.random_state import repeatable
from coterie.training.sample_order import sample_order_of
from coterie.training.serialization import Concatenation, tensor_parts
from coterie.training.snapshot import Snapshot

AGENT_NAME = "agent-0"
STRATEGY_TEXT = "plain torch loop"


@dataclass
class SingleDeviceRun:
    """A run on one device, in this process."""

    job: Job
    setup: LearnerSetup
    run: RunRecorder
    metrics: dict[str, float] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.learner = ModelLearner(self.setup)
        self.num_train = self.learner.task.num_train
        check_batch(self.job.batch, self.num_train)
        self.num_epochs = 0  # complete epochs
        # The samples that are left in each started epoch.
        self.unlearned_spans: dict[int, tuple[Span, ...]] = {}
        self._data_warnings = Remarks(self.learner)
        self._stream = sample_order_of(self.learner.task, self.job.seed)
        self._memory = MemoryEvents(self.run.log)
        if best_device() == "cpu":
            self._memory.limits_bytes[AGENT_NAME] = self.job.agents.memory
        self._num_samples = 0
        self._resumed: LoadedCheckpoint | None = None
        self._recent_loss, self._speed = RecentLoss(), RecentSpeed()
        self._limits = Limits(self.job.until)
        self._steps_of_others = 0  # steps that other agents took before a resume
        self._last_scored_epoch, self._last_scored_step, self._last_saved_step = 0, -1, 0
        self._is_saved = False  # whether nothing has changed since the last checkpoint
        show = self.run.show
        self._callbacks = show if isinstance(show, KerasCallbacks) else KerasCallbacks([])

    def restore(self, saved_checkpoint: LoadedCheckpoint) -> None:
        """Resume from a checkpoint that one or several agents have written."""
        checkpoint.check_layout(self.learner.layout, saved_checkpoint.meta)
        snapshot = Snapshot.from_files(saved_checkpoint.files, AGENT_NAME)
        self.learner.restore(snapshot.weights, snapshot.private)
        meta: Mapping[str, Any] = saved_checkpoint.meta
        self.num_epochs, self.unlearned_spans = epoch_progress(meta, self.num_train)
        self._last_scored_epoch = self.num_epochs
        self._steps_of_others = meta["num_steps"] - self.learner.num_steps
        self._resumed = replace(saved_checkpoint, files={})  # the files would only take memory

    @property
    def num_steps(self) -> int:
        """The steps of the whole run, by which its checkpoints are numbered."""
        return self.learner.num_steps + self._steps_of_others

    def train(self, warning: str = "") -> RunEnd:
        """Train until a limit is reached. The caller handles exceptions with `fail_by`."""
        run, began_cpu_s = self.run, time.process_time()
        run.start_clock()
        self._speed.update(0.0, self._num_samples)
        self._limits.time_left_s(0.0, self._done())
        self._callbacks.begin_training(
            getattr(self.learner.model, "keras", None),
            self.learner.optimizer,
            num_steps=math.ceil(self.num_train / self.job.batch),
        )
        self._log_start(warning)
        with call_on_interrupt(run.interrupt), repeatable(self.job.deterministic):
            while not self._stop_reason(self.metrics):
                self._train_epoch()
        is_scored = self._last_scored_step == self.num_steps or run.is_interrupted
        if self._end_callbacks() or not is_scored:
            self._evaluate()
        if self._is_saved:
            run.log_written(wait=True)  # Only then is it known whether the write has failed.
        if not self._is_saved or run.write_error:
            self._save()
        if not run.is_interrupted:
            self.learner.hooks.finish()
        run.log_written(wait=True)
        self._log_progress()
        summary = self._summary(time.process_time() - began_cpu_s)
        run.log(events.Outcome(decision=1, achieved_per_s=summary.per_s))
        return run.finish(self._stop_reason(self.metrics), summary)

    def _end_callbacks(self) -> bool:
        """End the Keras callbacks, and return whether they have changed the weights."""
        if self._callbacks is not self.run.show:  # without callbacks, avoid copying the weights
            return False
        params_N = self.learner.vector()
        self._callbacks.end_training()
        return not torch.equal(self.learner.vector(), params_N)

    def _train_epoch(self) -> None:
        learner = self.learner
        data_epoch = min(self.unlearned_spans, default=self.num_epochs)
        spans = self.unlearned_spans.setdefault(data_epoch, ((0, self.num_train),))
        learner.end_epoch(data_epoch, None)
        learner.hooks.before_epoch()
        self._unlogged_spans = spans
        loss_sum, num_done = 0.0, 0
        self._callbacks.begin_epoch(data_epoch)
        batches = self._stream.batches(data_epoch, Lease(spans, self.job.batch))
        for index, batch in enumerate(batches):
            self._is_saved = False
            self._callbacks.begin_batch(index)
            loss = learner.step(batch)
            self._recent_loss.add(loss, len(batch), self.num_steps)
            num_done += len(batch)
            loss_sum += loss * len(batch)
            self._callbacks.end_batch(index, loss_sum / num_done)
            self._num_samples += len(batch)
            self.unlearned_spans[data_epoch] = split_spans(spans, num_done)[1]
            self._between_steps(data_epoch)
            if self._stop_reason({}):
                break
        self._log_learned(data_epoch)
        if not self.unlearned_spans[data_epoch]:
            del self.unlearned_spans[data_epoch]
            self.num_epochs += 1
            self._is_saved = False
            epoch_loss = loss_sum / max(1, num_done)
            self.run.log(events.Epoch(data_epoch=data_epoch, loss=epoch_loss, steps=self.num_steps))
            is_due = self.num_epochs - self._last_scored_epoch >= self.job.score_every
            if is_due or followed_by(learner.scheduler) == "scores":
                self._evaluate()
            learner.end_epoch(data_epoch + 1, epoch_loss, self.metrics)

    def _epochs_done(self) -> float:
        """Return the number of epochs, including fractions of unfinished ones."""
        unlearned = map(count_positions, self.unlearned_spans.values())
        return self.num_epochs + sum((self.num_train - num) / self.num_train for num in unlearned)

    def _log_learned(self, data_epoch: int) -> None:
        """Log the samples trained on since the last call, for `coterie audit`."""
        unlearned = self.unlearned_spans[data_epoch]
        learned = subtract_spans(self._unlogged_spans, unlearned)
        self._unlogged_spans = unlearned
        leases = {AGENT_NAME: learned}
        self.run.log(
            events.Committed(last_round=self.num_steps, data_epoch=data_epoch, leases=leases)
        )

    def _between_steps(self, data_epoch: int) -> None:
        run = self.run
        if run.is_progress_due():
            self._log_progress()
            self._log_data_warnings()
            run.log_written()
            self._memory.record(AGENT_NAME, psutil.Process().memory_info().rss)
        run.poll_requests()
        if run.is_checkpoint_due() and not run.is_interrupted:  # A stopping run saves at its end.
            run.log_written()
            self._log_learned(data_epoch)
            self._save()

    def _done(self) -> dict[str, float]:
        minutes = self.run.elapsed_s / 60
        return {"epochs": self._epochs_done(), "steps": self.num_steps, "minutes": minutes}

    def _stop_reason(self, metrics: Mapping[str, float]) -> str:
        if self._callbacks.has_stopped:
            self.run.is_interrupted = True
        if self.run.is_interrupted:
            return INTERRUPTED
        return self._limits.reached(self._done(), metrics)

    def _log_data_warnings(self) -> None:
        for text in self._data_warnings.new_remarks():
            self.run.warn(text)

    def _evaluate(self) -> None:
        self._log_data_warnings()
        began_s, self._is_saved = time.monotonic(), False
        try:
            self.metrics = self.learner.score()
        except BaseException:  # keep the training progress after a faulty metric or Ctrl-C
            self._save()
            raise
        scores = events.Scores(
            round=self.num_steps,
            member=AGENT_NAME,
            metrics=self.metrics,
            seconds=time.monotonic() - began_s,
            epochs=self.num_epochs,
            steps=self.num_steps,
        )
        self.run.log(scores)
        self._last_scored_epoch, self._last_scored_step = self.num_epochs, self.num_steps
        if best := self.run.new_best(self.metrics, self.num_steps, self._epochs_done()):
            parts = tensor_parts(self.learner.weight_views(), best.to_metadata())
            self.run.save_best(copy_parts(parts))

    def _save(self) -> None:
        """Copy the learner's state, which a thread writes while training continues."""
        self._last_saved_step, self._is_saved = self.num_steps, True
        learner, began_s = self.learner, time.monotonic()
        snapshot = Snapshot(
            round=self.num_steps,
            strategy="",
            memory=(),
            agreed_N=Concatenation(learner.trained.value_parts()),
            weights=learner.weight_views(),
            private=learner.private_state(),
        )
        meta: dict[str, Any] = {
            "round": self.num_steps,
            "num_steps": self.num_steps,
            "num_epochs": self.num_epochs
            + sum(not spans for spans in self.unlearned_spans.values()),
            "num_train": self.num_train,
            "order_digest": learner.order_digest,
            "free": {str(epoch): spans for epoch, spans in self.unlearned_spans.items() if spans},
            "layout": checkpoint.describe_layout(learner.layout),
            "metrics": self.metrics,
            "job": self.job.model_dump(by_alias=True, mode="json"),
        }
        files = snapshot.files(AGENT_NAME)
        self.run.save(CheckpointData(self.num_steps, files, meta, time.monotonic() - began_s))

    # -- events -----------------------------------------------------------------------------------

    def _log_start(self, warning: str) -> None:
        run, job = self.run, self.job
        start = events.Run(
            agents=1,
            batch=job.batch,
            num_train=self.num_train,
            strategy=STRATEGY_TEXT,
            until=job.until,
        )
        run.start(start, self._resumed, warning)
        meta = self._resumed.meta if self._resumed else {}
        if changed := checkpoint.changed_order_warning(self.learner.order_digest, meta):
            run.warn(changed)
        run.log(events.Agent(member=AGENT_NAME, state="ready"))
        run.log(events.ModelSignature(**describe_data(self.learner.task).model_dump()))
        self._log_data_warnings()
        reason = "One device needs no synchronisation."
        chosen = {"strategy": STRATEGY_TEXT, "shares": {AGENT_NAME: job.batch}}
        run.log(events.Decision(number=1, cause="one agent", chosen=chosen, reasons=[reason]))

    def _log_progress(self) -> None:
        done, elapsed_s = self._done(), self.run.elapsed_s
        progress = events.Progress(
            round=self.num_steps,
            steps=self.num_steps,
            data_epoch=self.num_epochs,
            epochs=done["epochs"],
            loss=self._recent_loss.report(),
            learning_rate=learning_rate_of(self.learner.optimizer),
            samples=self._num_samples,
            per_s=self._speed.update(elapsed_s, self._num_samples),
            elapsed_s=elapsed_s,
            eta_s=self._limits.time_left_s(elapsed_s, done),
            fraction=self._limits.fraction(done),
            metrics=self.metrics,
        )
        self.run.log(progress)

    def _summary(self, cpu_s: float) -> events.Summary:
        seconds = self.run.elapsed_s
        return events.Summary(
            accuracy=self.metrics.get("accuracy"),
            metrics=self.metrics,
            agents=1,
            shares={AGENT_NAME: self.job.batch},
            strategy=STRATEGY_TEXT,
            per_s=self._num_samples / seconds,
            steps_per_cpu_s=self._num_samples / cpu_s,
            memory_bytes=psutil.Process().memory_info().rss,
            steps=self.num_steps,
            epochs=self.num_epochs,
            seconds=seconds,
        )

    def fail_by(self, error: Exception) -> RunEnd:
        """Save the run, and end it with an exception that the user's code has raised."""
        if self.num_steps > self._last_saved_step:
            if self.unlearned_spans:
                self._log_learned(min(self.unlearned_spans))
            self._save()
        raised = with_fitting_batch(describe_raised(error), error, self.learner, self.job.batch)
        return self.run.fail(failure_text(self.job, AGENT_NAME, raised))
