"""Trains on one device with a plain torch loop, and keeps the run's events and checkpoints."""

from __future__ import annotations

import math
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import psutil
import torch

from coterie.agents.runtime.raised_error import describe_raised, with_fitting_batch
from coterie.config.best_metric import best_metric_of
from coterie.config.job import Job
from coterie.coordinator.user_errors import failure_text
from coterie.errors import CheckpointError, CoterieError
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
from coterie.monitor.keras_callbacks import KerasCallbacks
from coterie.runs import checkpoint
from coterie.runs.best_weights import BEST_FILE, BestScore, known_value
from coterie.runs.checkpoint import LoadedCheckpoint
from coterie.runs.checkpoint_writer import CheckpointData, CheckpointWriter
from coterie.runs.event_log import BufferedEventLog
from coterie.runs.event_text import EventCallback
from coterie.runs.failure_rate import checkpoint_interval_s, failures_per_s
from coterie.runs.file_data import copy_parts
from coterie.runs.limits import RecentLoss, RecentSpeed, TimeLeft, done_fraction
from coterie.runs.load_code import weights_summary
from coterie.runs.memory_events import MemoryEvents
from coterie.runs.requests import take_request
from coterie.runs.signature import SIGNATURE_EVENT
from coterie.tasks.data_signature import describe_data
from coterie.training.learner import LearnerSetup, ModelLearner, Remarks
from coterie.training.optimizer_state import followed_by
from coterie.training.random_state import repeatable
from coterie.training.sample_order import sample_order_of
from coterie.training.serialization import Concatenation, tensor_parts
from coterie.training.snapshot import Snapshot

AGENT_NAME = "agent-0"
STRATEGY_TEXT = "plain torch loop"
PROGRESS_S = 0.5  # between two progress events


@dataclass
class SingleDeviceRun:
    """A run on one device, in this process."""

    job: Job
    setup: LearnerSetup
    run_folder: Path
    show: EventCallback
    is_interrupted: bool = False
    metrics: dict[str, float] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.learner = ModelLearner(self.setup)
        self.num_train = self.learner.task.num_train
        check_batch(self.job.batch, self.num_train)
        self.num_epochs = 0  # finished ones
        self.unlearned_spans: dict[int, tuple[Span, ...]] = {}  # of each epoch that has begun
        self._data_warnings = Remarks(self.learner)
        self._stream = sample_order_of(self.learner.task, self.job.seed)
        self._log = BufferedEventLog(self.run_folder / "events.jsonl")
        self._writer = CheckpointWriter(self.run_folder, self.job.keep_checkpoints)
        self._last_checkpoint, self._write_error = self.run_folder, ""
        self._memory = MemoryEvents(self._log_event)
        self._num_samples = 0
        self._recent_loss, self._speed = RecentLoss(), RecentSpeed()
        self._time_left = TimeLeft(self.job.until)
        self._steps_of_others = 0  # of a resumed run's other members
        self._resume_fields: dict[str, Any] = {}
        self.save_cost_s = 0.0
        self._last_scored_epoch, self._last_scored_step, self._last_saved_step = 0, -1, 0
        assert self.job.task is not None
        self._best = best_metric_of(self.job.best, self.job.task.scores)
        self._best_value = known_value(self.run_folder, self._best)
        self._callbacks = self.show if isinstance(self.show, KerasCallbacks) else KerasCallbacks([])
        self._start_clocks()

    def _start_clocks(self) -> None:
        self.began_s = self._last_save_s = self._last_progress_s = time.monotonic()
        self._began_cpu_s = time.process_time()

    def restore(self, saved_checkpoint: LoadedCheckpoint, skipped_warning: str = "") -> None:
        """Resume from a checkpoint of one or several devices; `skipped_warning` is logged."""
        checkpoint.check_layout(self.learner.layout, saved_checkpoint.meta)
        snapshot = Snapshot.from_files(saved_checkpoint.files, AGENT_NAME)
        self.learner.restore(snapshot.weights, snapshot.private)
        meta: Mapping[str, Any] = saved_checkpoint.meta
        self.num_epochs, self.unlearned_spans = epoch_progress(meta, self.num_train)
        self._last_scored_epoch = self.num_epochs
        self._steps_of_others = meta["num_steps"] - self.learner.num_steps
        self._resume_fields = {
            "resumed_from": f"step {saved_checkpoint.step}",
            "resumed_round": meta["round"],
        }
        if skipped_warning:
            self._log_event("warning", text=skipped_warning)

    @property
    def num_steps(self) -> int:
        """Steps of the whole run, by which its checkpoints are numbered."""
        return self.learner.num_steps + self._steps_of_others

    def train(self) -> dict[str, Any]:
        """Train until a limit of the job is reached; the summary. TrainingError if it fails."""
        self._start_clocks()
        self._speed.update(self.began_s, self._num_samples)
        self._time_left.update(self.began_s, self._limit_values())
        self._callbacks.begin_training(
            getattr(self.learner.model, "keras", None),
            self.learner.optimizer,
            num_steps=math.ceil(self.num_train / self.job.batch),
        )
        self._log_start()
        with call_on_interrupt(self._on_interrupt), repeatable(self.job.deterministic):
            while not self._stop_reason(self.metrics):
                self._train_epoch()
        is_scored = self._last_scored_step == self.num_steps or self.is_interrupted
        if self._end_callbacks() or not is_scored:
            self._evaluate()
        self._save()
        if not self.is_interrupted:
            self.learner.hooks.finish()
        checkpoint_path = self._log_checkpoints()
        if self._write_error:
            raise CheckpointError(self._write_error)
        return self._summarise(checkpoint_path)

    def _end_callbacks(self) -> bool:
        """Whether callbacks have changed the weights at the end, as to the best ones."""
        if self._callbacks is not self.show:  # there are none, and a copy costs memory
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
            epoch_loss = loss_sum / max(1, num_done)
            self._log_event("epoch", data_epoch=data_epoch, loss=epoch_loss, steps=self.num_steps)
            is_due = self.num_epochs - self._last_scored_epoch >= self.job.score_every
            if is_due or followed_by(learner.scheduler) == "scores":
                self._evaluate()
            learner.end_epoch(data_epoch + 1, epoch_loss, self.metrics)

    def _epochs_done(self) -> float:
        """The number of epochs, each unfinished one counted by the part that was learned."""
        unlearned = map(count_positions, self.unlearned_spans.values())
        return self.num_epochs + sum((self.num_train - num) / self.num_train for num in unlearned)

    def _log_learned(self, data_epoch: int) -> None:
        """Log which samples were learned since the last such event, as `coterie audit` needs."""
        unlearned = self.unlearned_spans[data_epoch]
        learned = subtract_spans(self._unlogged_spans, unlearned)
        self._unlogged_spans = unlearned
        fields = {"data_epoch": data_epoch, "leases": {AGENT_NAME: learned}}
        self._log_event("committed", last_round=self.num_steps, **fields)

    def _between_steps(self, data_epoch: int) -> None:
        now_s = time.monotonic()
        if now_s - self._last_progress_s >= PROGRESS_S:
            self._last_progress_s = now_s
            self._log_event("progress", **self._progress_fields(now_s))
            self._log_data_warnings()
            self._log_checkpoints(wait=False)
            self._memory.record(AGENT_NAME, psutil.Process().memory_info().rss)
            if take_request(self.run_folder, "stop"):  # `|=` could undo a signal handler's change
                self.is_interrupted = True
            if take_request(self.run_folder, "save"):
                self._last_save_s = -math.inf
        if now_s - self._last_save_s >= self.save_every_s(now_s) and not self._writer.is_busy:
            self._log_checkpoints()
            self._log_learned(data_epoch)
            self._save()

    def save_every_s(self, now_s: float) -> float:
        """Seconds between checkpoints, chosen from the time that the last one took."""
        if self.job.checkpoint_every_s != "auto":
            return self.job.checkpoint_every_s
        rate_per_s = failures_per_s(0, now_s - self.began_s)
        return checkpoint_interval_s(self.save_cost_s, 1, rate_per_s)

    def _limit_values(self) -> dict[str, float]:
        minutes = (time.monotonic() - self.began_s) / 60
        steps = float(self.num_steps)
        return {"epochs": self._epochs_done(), "steps": steps, "minutes": minutes}

    def _stop_reason(self, metrics: dict[str, float]) -> str:
        if self._callbacks.has_stopped:
            self.is_interrupted = True
        if self.is_interrupted:
            return "interrupted"
        current = {**self._limit_values(), **metrics}
        for key, limit in self.job.until.items():
            if key in current and current[key] >= limit:
                return f"{key} {current[key]:.4g} reached {limit:g}"
        return ""

    def _log_data_warnings(self) -> None:
        for text in self._data_warnings.new_remarks():
            self._log_event("warning", text=text)

    def _evaluate(self) -> None:
        self._log_data_warnings()
        began_s = time.monotonic()
        try:
            self.metrics = self.learner.score()
        except BaseException:  # a faulty metric, or Ctrl-C: what was learned is not lost
            self._save()
            raise
        score_fields = {
            "metrics": self.metrics,
            "seconds": time.monotonic() - began_s,
            "epochs": self.num_epochs,
            "steps": self.num_steps,
        }
        self._log_event("scores", round=self.num_steps, member=AGENT_NAME, **score_fields)
        self._last_scored_epoch, self._last_scored_step = self.num_epochs, self.num_steps
        score = BestScore.of(self.metrics, self._best, self.num_steps, self._epochs_done())
        if score.beats(self._best_value):
            self._best_value = score.value
            parts = tensor_parts(self.learner.weight_views(), score.to_metadata())
            self._writer.add_best(BEST_FILE, copy_parts(parts))

    def _save(self) -> None:
        """Copy the learner's state; a thread writes it while training continues."""
        self._last_saved_step = self.num_steps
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
            "free": {str(epoch): spans for epoch, spans in self.unlearned_spans.items() if spans},
            "layout": checkpoint.describe_layout(learner.layout),
            "metrics": self.metrics,
            "job": self.job.model_dump(by_alias=True, mode="json"),
        }
        files = snapshot.files(AGENT_NAME)
        self._last_save_s = time.monotonic()
        self.save_cost_s = pause_s = self._last_save_s - began_s  # training waited for the copy
        self._writer.add(CheckpointData(self.num_steps, files, meta, pause_s))

    def _log_checkpoints(self, wait: bool = True) -> Path:
        """Log checkpoints and best weights once they are written; the last one's folder."""
        for written in self._writer.take_finished(wait):
            self._write_error = written.error  # fails the run only if it is the last one's
            if written.error:
                self._log_event("warning", text=written.error)
            else:
                self._log_event("checkpoint", **written.event_fields())
                self._last_checkpoint = written.path
        for kind, fields in self._writer.take_best_events(wait):
            self._log_event(kind, **fields)
        return self._last_checkpoint

    # -- events -----------------------------------------------------------------------------------

    def _log_event(self, kind: str, **fields: Any) -> dict[str, Any]:
        event = self._log.write(kind, **fields)
        self.show(event)
        return event

    def _log_start(self) -> None:
        self._log_event(
            "run",
            name=self.run_folder.name,
            folder=str(self.run_folder),
            agents=1,
            batch=self.job.batch,
            num_train=self.num_train,
            strategy=STRATEGY_TEXT,
            until=self.job.until,
            **self._resume_fields,
        )
        self._log_event("agent", member=AGENT_NAME, state="ready")
        self._log_event(SIGNATURE_EVENT, **describe_data(self.learner.task).model_dump())
        self._log_data_warnings()
        reason = "One device needs no synchronisation."
        chosen = {"strategy": STRATEGY_TEXT, "shares": {AGENT_NAME: self.job.batch}}
        self._log_event("decision", number=1, cause="one agent", chosen=chosen, reasons=[reason])

    def _progress_fields(self, now_s: float) -> dict[str, Any]:
        done = self._limit_values()
        return {
            "round": self.num_steps,
            "steps": self.num_steps,
            "data_epoch": self.num_epochs,
            "epochs": done["epochs"],
            "loss": self._recent_loss.report(),
            "samples": self._num_samples,
            "per_s": self._speed.update(now_s, self._num_samples),
            "elapsed_s": now_s - self.began_s,
            "eta_s": self._time_left.update(now_s, done),
            "fraction": done_fraction(self.job.until, done),
            "metrics": self.metrics,
        }

    def _summarise(self, checkpoint_path: Path) -> dict[str, Any]:
        seconds = time.monotonic() - self.began_s
        self._log_event("progress", **self._progress_fields(time.monotonic()))
        summary = {
            "accuracy": self.metrics.get("accuracy"),
            "metrics": self.metrics,
            "agents": 1,
            "shares": {AGENT_NAME: self.job.batch},
            "strategy": STRATEGY_TEXT,
            "per_s": self._num_samples / seconds,
            "steps_per_cpu_s": self._num_samples / (time.process_time() - self._began_cpu_s),
            "memory_bytes": psutil.Process().memory_info().rss,
            "steps": self.num_steps,
            "epochs": self.num_epochs,
            "seconds": seconds,
            "checkpoint": str(checkpoint_path),
            "folder": str(self.run_folder),
            **weights_summary(self.job, self.run_folder, checkpoint_path),
        }
        self._log_event("outcome", decision=1, achieved_per_s=summary["per_s"])
        event = self._log_event("summary", **summary)
        reason = self._stop_reason(self.metrics)
        self._log_event("stopped", reason=reason, ok=not self.is_interrupted, resumable=True)
        if unwritten_reason := self._log.flush():
            raise CoterieError(f"{len(self._log.pending_events()):,} {unwritten_reason}")
        return event

    def fail(self, reason: str) -> str:
        """Log that the run cannot continue; the reason with the last good checkpoint."""
        self._log_checkpoints()
        saved = checkpoint.newest_checkpoint(self.run_folder)
        checkpoint_note = f"; the last good checkpoint is {saved}" if saved else ""
        self._log_event("error", text=reason + checkpoint_note)
        self._log_event("stopped", reason=reason, ok=False, resumable=bool(saved))
        return reason + checkpoint_note

    def fail_by(self, error: Exception) -> str:
        """Save what was learned before the user's own code raised an exception; the reason."""
        if self.num_steps > self._last_saved_step:
            if self.unlearned_spans:
                self._log_learned(min(self.unlearned_spans))
            self._save()
        raised = with_fitting_batch(describe_raised(error), error, self.learner, self.job.batch)
        return self.fail(failure_text(self.job, AGENT_NAME, raised))

    def _on_interrupt(self) -> None:
        """Stop after the current step; the second time at once."""
        if self.is_interrupted:
            raise KeyboardInterrupt
        self.is_interrupted = True
