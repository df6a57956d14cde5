"""The recorder that every kind of run uses to keep its run folder.

A kind of training owns only its loop. The recorder owns the event log, checkpoints, best weights,
save and stop requests, the summary and the exit code.

>>> import tempfile
>>> with tempfile.TemporaryDirectory() as folder, RunRecorder(Path(folder)) as run:
...     run.start(events.Run(agents=1))
...     run.save(CheckpointData(20, {"model.safetensors": b"weights"}, {"round": 20}))
...     run.finish("steps 20 reached 20").exit_code
0
"""

from __future__ import annotations

import math
import shutil
import sys
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import chain
from pathlib import Path
from typing import Any, NamedTuple, Protocol, Self

from coterie.config.best_metric import best_metric_of
from coterie.config.job import Job
from coterie.config.support import ignored_settings
from coterie.errors import EXIT_FAILED, CoterieError, format_size, quoted
from coterie.machine.files.atomic_file import atomic_write
from coterie.machine.processes.child_process import EXIT_DONE, EXIT_INTERRUPTED
from coterie.runs.changed_settings import changed_settings
from coterie.runs.checkpoints import checkpoint
from coterie.runs.checkpoints.best_weights import (
    BEST_FILE,
    BestScore,
    event_fields,
    known_value,
    read_score,
)
from coterie.runs.checkpoints.checkpoint import LoadedCheckpoint
from coterie.runs.checkpoints.checkpoint_writer import CheckpointData, CheckpointWriter
from coterie.runs.checkpoints.failure_rate import checkpoint_interval_s, failures_per_s
from coterie.runs.checkpoints.file_data import FileData
from coterie.runs.folder.delivery import NOT_REPRODUCED, is_undeliverable, renew_check
from coterie.runs.folder.find_run import EVENTS_FILE
from coterie.runs.folder.liveness import mark_alive
from coterie.runs.folder.parent import read_parent
from coterie.runs.folder.requests import take_request
from coterie.runs.limits import INTERRUPTED, PROGRESS_INTERVAL_S
from coterie.runs.load_code import weights_summary
from coterie.runs.log import events
from coterie.runs.log.compaction import FORMAT_VERSION
from coterie.runs.log.event_log import WARNING_PREFIX, BufferedEventLog, StoredEvents
from coterie.runs.log.event_text import EventCallback
from coterie.runs.log.shown_metrics import describe_weakest
from coterie.runs.summary_history import UNREAD_KINDS, with_history
from coterie.runs.verdict import compare_with_baselines, withhold_outperformed

REQUEST_INTERVAL_S = 0.1  # between two checks for save and stop requests
SPACE_TIMEOUT_S = 3600.0
SPACE_RETRY_S = 2.0
KEPT_WITHOUT_JOB = 2  # checkpoints
MIN_MEMORY_CHANGE = 0.05
MEMORY_INTERVAL_S = 5.0  # memory use fluctuates within each step


class RunEnd(NamedTuple):
    """The exit code of a run and its summary, which has the key `error` if the run failed."""

    exit_code: int
    summary: dict[str, Any]


class CoordinatorOutput(Protocol):
    """The part of a coordinator's outbox that belongs in the run folder."""

    @property
    def events(self) -> Sequence[tuple[str, dict[str, Any]]]: ...

    @property
    def checkpoints(self) -> Sequence[CheckpointData]: ...

    @property
    def best_weights(self) -> Sequence[tuple[str, FileData]]: ...


class RunRecorder:
    """Writes the events, checkpoints and best weights of one run.

    As a context manager, it records an exception that ends a started run as the run's failure.

    Args:
        folder: The run folder.
        job: The job. Without one, the caller decides when to save and which weights are best.
        show: A function that is called with each event after it is logged.
        clock: The virtual clock of a simulation.
    """

    def __init__(
        self,
        folder: Path,
        job: Job | None = None,
        show: EventCallback = lambda event: None,
        clock: Callable[[], float] | None = None,
    ) -> None:
        self.folder = folder
        self.show = show
        self._job = job
        self._log = BufferedEventLog(folder / EVENTS_FILE, clock or time.time)
        num_kept = job.keep_checkpoints if job else KEPT_WITHOUT_JOB
        self._writer = CheckpointWriter(folder, num_kept, clock or time.perf_counter)
        self.is_interrupted = self.is_save_requested = self._is_running = False
        self._has_given_up = False  # on a full disk
        self.write_error = ""  # why the newest checkpoint could not be written
        self.save_cost_s = 0.0  # how long training paused for the last checkpoint
        self._last_written: Path | None = None
        self._best_loss = math.inf
        self._best_value: float | None = None
        self._next_poll_s = -math.inf
        self.num_polls = 0  # It shows another thread that the run's loop is not stuck.
        self.has_checkpoints = True  # A batch job keeps its rows elsewhere.
        self._marked_round: int | None = None  # from which an undeliverable run was resumed
        self._num_steps = 0  # in the last `progress` event
        self._loss: float | None = None  # in that event
        self._log_lock = threading.RLock()  # That thread reports a stall.
        self.start_clock()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if self._is_running and isinstance(error, Exception):
            self.show = lambda event: None  # it may have raised the error
            with suppress(CoterieError):  # the log itself may have failed
                self.fail(quoted(error))
        self.close()

    def close(self) -> None:
        """Wait for the files that are being written, and close the log."""
        self._writer.close()
        self._log.close()

    # -- events -----------------------------------------------------------------------------------

    def start(
        self, event: events.Run, resumed: LoadedCheckpoint | None = None, warning: str = ""
    ) -> None:
        """Log the `run` event, completed with the folder and the checkpoint that is resumed."""
        fields: dict[str, Any] = {"name": self.folder.name, "folder": str(self.folder)}
        if resumed is not None:
            fields["resumed_from"] = f"step {resumed.step}"
            fields["resumed_round"] = resumed.meta["round"]
        if parent := read_parent(self.folder):
            fields["parent"] = parent.model_dump()
            if resumed is not None:  # Only the parent's log may have the epoch's other samples.
                fields["remaining"] = resumed.meta.get("free", {})
        self._is_running = True
        if is_undeliverable(self.folder):
            self._marked_round = (fields | event.fields()).get("resumed_round")
        self.log(events.Run(**fields | event.fields(), format_version=FORMAT_VERSION))
        if resumed is not None:
            self.log_changes(resumed)
        for text in filter(None, [warning, *(ignored_settings(self._job) if self._job else ())]):
            self.warn(text)

    def log_changes(self, resumed: LoadedCheckpoint) -> None:
        """Log the settings that differ from those of the checkpoint that is resumed."""
        if self._job and (settings := changed_settings(resumed.meta, self._job)):
            self.log(events.Changed(step=resumed.step, settings=settings))

    def log(self, event: events.Record) -> dict[str, Any]:
        """Log and show an event, and return it as it is stored."""
        return self.write(event.kind, **event.fields())

    def warn(self, text: str) -> None:
        """Log a warning."""
        self.log(events.RunWarning(text=text))

    def write(self, kind: str, **fields: Any) -> dict[str, Any]:
        """Log and show an event that has already been split into its kind and fields."""
        with self._log_lock:
            stored = self._log.write(kind, **fields)
        if kind == "progress" and self.has_checkpoints:
            self._num_steps = fields.get("steps") or 0
            self._loss = fields.get("loss")
        self.show(stored)
        return stored

    def record(self, output: CoordinatorOutput) -> None:
        """Log a coordinator's events, and write its checkpoints and best weights."""
        for kind, fields in output.events:
            self.write(kind, **fields)
        for data in output.checkpoints:
            self.save(data)
        for name, weights in output.best_weights:
            self.save_best(weights, name)
        self.log_written()

    def unwritten_events(self) -> list[dict[str, Any]]:
        """Return the events that wait in memory because the disk is full."""
        return self._log.pending_events()

    # -- time and requests ------------------------------------------------------------------------

    def start_clock(self) -> None:
        """Count the elapsed time and all intervals from now."""
        self._began_s = self._saved_s = self._progress_s = time.monotonic()

    @property
    def elapsed_s(self) -> float:
        """The time since `start_clock`."""
        return time.monotonic() - self._began_s

    def is_progress_due(self) -> bool:
        """Return True once in each interval between two `progress` events."""
        now_s = time.monotonic()
        if is_due := now_s - self._progress_s >= PROGRESS_INTERVAL_S:
            self._progress_s = now_s
        return is_due

    def interrupt(self) -> None:
        """Ask the run to save and stop. A second call raises KeyboardInterrupt to stop at once."""
        if self.is_interrupted:
            raise KeyboardInterrupt
        self.is_interrupted = True

    def poll_requests(self) -> None:
        """Check the run folder for save and stop requests. Frequent calls are cheap."""
        self.num_polls += 1
        if (now_s := time.monotonic()) < self._next_poll_s:
            return
        self._next_poll_s = now_s + REQUEST_INTERVAL_S
        if take_request(self.folder, "stop"):  # `|=` could undo a signal handler's change
            self.is_interrupted = True
        if take_request(self.folder, "save"):
            self.is_save_requested = True

    # -- checkpoints and best weights -------------------------------------------------------------

    @property
    def is_saving(self) -> bool:
        """Whether a checkpoint is being written."""
        return self._writer.is_busy

    @property
    def checkpoint_interval_s(self) -> float:
        """The time between checkpoints. With `auto`, it follows from the cost of the last one."""
        if self._job is not None and self._job.checkpoint_every_s != "auto":
            return self._job.checkpoint_every_s
        return checkpoint_interval_s(self.save_cost_s, 1, failures_per_s(0, self.elapsed_s))

    def is_checkpoint_due(self) -> bool:
        """Return whether a checkpoint was requested or is due, and none is being written."""
        is_due = time.monotonic() - self._saved_s >= self.checkpoint_interval_s
        return (is_due or self.is_save_requested) and not self.is_saving

    def save(self, data: CheckpointData, wait: bool = False, is_logged: bool = True) -> None:
        """Write a checkpoint in a thread. A failure sets `write_error` and logs a warning.

        Args:
            data: The checkpoint.
            wait: Whether to return only when it is on disk.
            is_logged: If False, the checkpoint is awaited, gets no event, and does not postpone
                the next regular one.
        """
        began_s = time.monotonic()
        if self._marked_round is not None and data.meta["round"] > self._marked_round:
            self._marked_round = None  # Without new steps, the lost state would not show again.
            renew_check(self.folder)
        self._writer.add(data)
        self._log_checkpoints(wait or not is_logged, is_logged)
        if is_logged:
            self._saved_s = time.monotonic()
            self.is_save_requested = False
            self.save_cost_s = data.pause_s + (self._saved_s - began_s if wait else 0.0)

    def new_best(
        self, metrics: Mapping[str, float], num_steps: int, num_epochs: float
    ) -> BestScore | None:
        """Return the score of an evaluation if it is the run's best so far, and otherwise None."""
        assert self._job is not None
        assert self._job.task is not None
        best = best_metric_of(self._job.best, self._job.task.scores)
        if self._best_value is None:
            self._best_value = known_value(self.folder, best)
            stored = read_score(self.folder / BEST_FILE)
            self._best_loss = stored.loss if stored else math.inf
        score = BestScore.of(metrics, best, num_steps, num_epochs)
        if not score.beats(self._best_value, self._best_loss):
            return None
        self._best_loss = score.loss
        self._best_value = score.value
        return score

    def save_best(self, weights: FileData, name: str = BEST_FILE) -> None:
        """Write a file of best weights in a thread, unless the run folder has better ones."""
        self._writer.add_best(name, weights, self._loss)

    def rescore_best(self, weights: FileData) -> None:
        """Replace the best weights with a copy that has their score on other data."""
        self.log_written(wait=True)
        path = self.folder / BEST_FILE
        with atomic_write(path) as partial:
            checkpoint.write_synced(partial, weights)
        self._best_value = None
        if score := read_score(path):
            self.write("best", **event_fields(path, score))

    def log_written(self, wait: bool = False) -> None:
        """Log the checkpoints and best weights that have been written since the last call."""
        self._log_checkpoints(wait)
        for event in self._writer.take_best_events(wait):
            self.log(event)
        with self._log_lock:
            self._log.flush()

    def _log_checkpoints(self, wait: bool, is_logged: bool = True) -> None:
        for written in self._writer.take_finished(wait):
            self.write_error = written.error
            self._last_written = None if written.error else written.path
            if written.error:
                self.warn(written.error)  # training continues on a full disk
            elif is_logged:
                self.log(written.event())

    def newest_checkpoint(self) -> Path | None:
        """Wait for all writes, and return the checkpoint from which the run would resume."""
        self.log_written(wait=True)
        return self._last_written or checkpoint.newest_checkpoint(self.folder)

    # -- the end ----------------------------------------------------------------------------------

    def await_space(self) -> None:
        """Wait until what a full disk has refused is written, since it would otherwise be lost.

        The run gives up if it is interrupted, or after `SPACE_TIMEOUT_S`.
        """
        self.log_written(wait=True)
        if not (self._writer.unwritten_bytes or self._log.flush()) or self._has_given_up:
            return
        began_s = due_s = time.monotonic()
        with suppress(KeyboardInterrupt):
            while self._writer.unwritten_bytes or self._log.flush():
                if self.is_interrupted or time.monotonic() >= began_s + SPACE_TIMEOUT_S:
                    break
                if time.monotonic() >= due_s:
                    self._retry_writes(is_first=due_s == began_s)
                    due_s = time.monotonic() + SPACE_RETRY_S
                    continue
                mark_alive()
                time.sleep(REQUEST_INTERVAL_S)
                self.poll_requests()
        self._has_given_up = bool(self._writer.unwritten_bytes or self._log.flush())

    def _retry_writes(self, is_first: bool) -> None:
        num_bytes = self._writer.unwritten_bytes
        if shutil.disk_usage(self.folder).free > num_bytes:
            self._writer.retry()
            self.log_written(wait=True)
        if is_first and (self._writer.unwritten_bytes or self._log.flush()):
            size = format_size(max(num_bytes, 10**6), "MB")
            text = (
                f"The run is waiting for {size} of free space on the disk of {self.folder}, to "
                "save its results. Press Ctrl-C to give them up."
            )
            with suppress(OSError):  # The log cannot be written, so screens would not show it.
                print(f"{WARNING_PREFIX}{text}", file=sys.stderr, flush=True)

    def finish(
        self, reason: str, summary: events.Summary | None = None, failure: str = ""
    ) -> RunEnd:
        """Log the summary and the `stopped` event.

        A run also fails if its last checkpoint or some of its events could not be written, or if
        its delivered model differs from the trained one. On a full disk, it first waits for space.

        Args:
            reason: The limit that was reached, or `INTERRUPTED`.
            summary: The results. The paths of the folder and of the weights are added.
            failure: The error that ended the run, which the caller has already logged.
        """
        results: dict[str, Any] = {}
        if reason != INTERRUPTED:
            self.await_space()
        saved = self.newest_checkpoint()
        self._is_running = False
        if self.write_error and not failure:
            failure = self.write_error
            self.log(events.Error(text=failure))
        if reason != INTERRUPTED and not failure and is_undeliverable(self.folder):
            failure = NOT_REPRODUCED
            self.log(events.Error(text=failure))
        if reason == INTERRUPTED and (text := unsaved_steps_warning(saved, self._num_steps)):
            self.warn(text)
        is_ok = not failure and reason != INTERRUPTED
        if summary is not None:
            with suppress(CoterieError):  # A damaged log must not cost the summary.
                stored = StoredEvents(self.folder / EVENTS_FILE, UNREAD_KINDS)
                summary = with_history(summary, chain(stored, self.unwritten_events()))
            if is_ok and self._job and self._job.task:
                summary.baseline = [*compare_with_baselines(self._job, self.folder, self.warn)]
                summary = _with_weakest_class(summary, self._job, self.folder)
                withhold_outperformed(self.folder, summary.baseline)
            weights = weights_summary(self._job, self.folder, saved) if self._job else {}
            path = str(saved) if saved else None
            results = self.log(
                replace(summary, checkpoint=path, folder=str(self.folder), **weights)
            )
        self.log(events.Stopped(reason=failure or reason, ok=is_ok, resumable=saved is not None))
        if (problem := self._log.flush()) and not failure:
            failure = f"{problem} The last {len(self.unwritten_events()):,} events are lost."
        if failure:
            return RunEnd(EXIT_FAILED, {**results, "error": _with_checkpoint(failure, saved)})
        return RunEnd(EXIT_DONE if is_ok else EXIT_INTERRUPTED, results)

    def fail(self, failure: str, traceback: str = "") -> RunEnd:
        """Log an error with the traceback of the user's code, and end the run with it."""
        text = _with_checkpoint(failure, self.newest_checkpoint())
        self.log(events.Error(text=text, traceback=traceback or events.OPTIONAL))
        return self.finish("", failure=failure)


def _with_weakest_class(summary: events.Summary, job: Job, run: Path) -> events.Summary:
    best = read_score(run / BEST_FILE)
    classes = getattr(job.task, "classes", None) or ()
    lines = describe_weakest(best.metrics if best else summary.metrics, classes)
    notes = () if summary.notes is events.OPTIONAL else summary.notes
    return replace(summary, notes=[*lines, *notes]) if lines else summary


def unsaved_steps_warning(saved: Path | None, num_steps: int) -> str:
    """Say what an interrupted run has not saved, or return "" if it has saved all its steps.

    >>> unsaved_steps_warning(Path("step-40"), 40), unsaved_steps_warning(None, 0)
    ('', '')
    >>> unsaved_steps_warning(Path("step-40"), 52)
    'The run has reached step 52, but its newest checkpoint is from step 40.'
    """
    if saved is None:
        return "The run has saved no checkpoint." if num_steps else ""
    step = saved.name.removeprefix("step-")
    if not step.isdecimal() or int(step) >= num_steps:
        return ""
    reached = f"The run has reached step {num_steps:,}"
    return f"{reached}, but its newest checkpoint is from step {int(step):,}."


def _with_checkpoint(failure: str, saved: Path | None) -> str:
    if saved is None:
        return failure
    stop = "" if failure.endswith((".", "?", "!")) else "."
    return f"{failure}{stop} The last good checkpoint is {saved}."


@dataclass
class MemoryEvents:
    """Logs an agent's memory use only when it has changed noticeably.

    >>> memory = MemoryEvents(lambda event: print(event.fields()), iter([0, 1, 9, 10]).__next__)
    >>> for used_bytes in (100, 200, 101, 300):
    ...     memory.record("pi", used_bytes)
    {'member': 'pi', 'used_bytes': 100}
    {'member': 'pi', 'used_bytes': 300}
    """

    log: events.Log
    clock: Callable[[], float] = time.monotonic
    _logged: dict[str, tuple[float, int]] = field(default_factory=dict)  # seconds and bytes
    limits_bytes: dict[str, int | None] = field(default_factory=dict)  # each is reported once

    def record(self, name: str, used_bytes: int) -> None:
        """Record a measurement, and log it if it differs enough from the last logged one."""
        if (limit_bytes := self.limits_bytes.get(name)) and used_bytes > limit_bytes:
            del self.limits_bytes[name]
            used = format_size(used_bytes, "GB")
            limit = format_size(limit_bytes, "GB")
            text = f"{name} uses {used} of memory, which exceeds its limit of {limit}."
            self.log(events.RunWarning(text=f"{text} Raise --memory, or use a smaller batch."))
        now_s = self.clock()
        (last_s, last_bytes) = self._logged.get(name, (-math.inf, 0))
        has_changed = abs(used_bytes - last_bytes) > MIN_MEMORY_CHANGE * last_bytes
        if has_changed and now_s - last_s >= MEMORY_INTERVAL_S:
            self._logged[name] = now_s, used_bytes
            self.log(events.Memory(member=name, used_bytes=used_bytes))

    def forget(self, name: str) -> None:
        """Forget an agent whose process was replaced, so that its next measurement is logged."""
        self._logged.pop(name, None)
