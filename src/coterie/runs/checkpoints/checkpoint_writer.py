"""Writes checkpoints and best weights in a thread, so that training can continue."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar

from coterie.errors import CheckpointError
from coterie.machine.files.cache_space import NO_SPACE, drop_cached_images
from coterie.runs.checkpoints import best_weights, checkpoint
from coterie.runs.checkpoints.file_data import FileData
from coterie.runs.log import events

T = TypeVar("T")


@dataclass(frozen=True)
class ResumeState:
    """A stored checkpoint to resume from."""

    files: Mapping[str, bytes]
    meta: Mapping[str, Any]


@dataclass(frozen=True)
class CheckpointData:
    """A complete checkpoint that has not been written yet."""

    step: int
    files: Mapping[str, FileData]
    meta: Mapping[str, Any]
    pause_s: float = 0.0  # the longest time that an agent paused training for it


@dataclass(frozen=True)
class WrittenCheckpoint:
    """A checkpoint that was written, or the error that prevented it."""

    checkpoint: CheckpointData
    path: Path
    seconds: float
    error: str = ""

    def event(self) -> events.Checkpoint:
        """Return the event that reports this checkpoint."""
        return events.Checkpoint(
            path=str(self.path),
            step=self.checkpoint.step,
            num_bytes=sum(map(len, self.checkpoint.files.values())),
            seconds=self.seconds,
            round=self.checkpoint.meta.get("round", 0),  # A guest saves none.
            pause_s=self.checkpoint.pause_s,
        )


class CheckpointWriter:
    """Writes checkpoints in order. If several are queued, only the newest is written.

    >>> import tempfile
    >>> with tempfile.TemporaryDirectory() as run:
    ...     writer = CheckpointWriter(Path(run), num_kept=3)
    ...     writer.add(CheckpointData(20, {"model": b"weights"}, {"round": 5}))
    ...     [(done.path.name, done.error) for done in writer.close()]
    [('step-20', '')]
    """

    def __init__(
        self, run_folder: Path, num_kept: int, clock: Callable[[], float] = time.perf_counter
    ) -> None:
        self._run_folder = run_folder
        self._num_kept = num_kept
        self._clock = clock
        self._thread = ThreadPoolExecutor(1, "checkpoints")
        self._pending: deque[Future[WrittenCheckpoint]] = deque()
        self._pending_best: deque[Future[list[events.Record]]] = deque()
        # What a full disk has refused. Only the thread changes these.
        self._unwritten: CheckpointData | None = None
        self._unwritten_best: dict[str, FileData] = {}

    @property
    def is_busy(self) -> bool:
        """Whether a checkpoint is queued or being written."""
        return any(not future.done() for future in self._pending)

    @property
    def unwritten_bytes(self) -> int:
        """The size of the checkpoint and the best weights that a full disk has refused."""
        files = self._unwritten.files.values() if self._unwritten else ()
        return sum(map(len, (*files, *self._unwritten_best.values())))

    def retry(self) -> None:
        """Queue again what a full disk has refused."""
        if self._unwritten is not None:
            self.add(self._unwritten)
        for name, data in [*self._unwritten_best.items()]:
            self.add_best(name, data)

    def add(self, new_checkpoint: CheckpointData) -> None:
        """Queue a checkpoint, replacing any that is still queued."""
        for future in self._pending:
            future.cancel()  # has no effect on the one that is being written
        self._pending.append(self._submit(self._write, new_checkpoint))

    def take_finished(self, wait: bool = False) -> list[WrittenCheckpoint]:
        """Return the checkpoints finished since the last call. With `wait`, wait for all."""
        finished: list[WrittenCheckpoint] = []
        while self._pending and (wait or self._pending[0].done()):
            future = self._pending.popleft()
            if not future.cancelled():
                finished.append(future.result())
        return finished

    def add_best(self, name: str, data: FileData, training_loss: float | None = None) -> None:
        """Queue a file of best weights, which is kept only if it is better."""
        self._pending_best.append(self._submit(self._write_best, name, data, training_loss))

    def take_best_events(self, wait: bool = False) -> list[events.Record]:
        """Return an event for each file of best weights that was written or failed."""
        taken: list[events.Record] = []
        while self._pending_best and (wait or self._pending_best[0].done()):
            taken += self._pending_best.popleft().result()
        return taken

    def close(self) -> list[WrittenCheckpoint]:
        """Wait for all writes, end the thread, and return the finished checkpoints."""
        finished = self.take_finished(wait=True)
        self._thread.shutdown()
        return finished

    def _submit(self, write: Callable[..., Any], *args: object) -> Future[Any]:
        try:
            return self._thread.submit(write, *args)
        except KeyboardInterrupt:
            # A thread that was started but not yet registered would keep the process from ending.
            self._thread.shutdown(wait=False)
            raise

    def _making_room(self, write: Callable[..., T], *args: object) -> T:
        """Write into the run folder, at the cost of the cache if there is no room for both."""
        try:
            return write(self._run_folder, *args)
        except CheckpointError as failure:
            if not (_is_from_full_disk(failure) and drop_cached_images(self._run_folder)):
                raise
        return write(self._run_folder, *args)

    def _write_best(self, name: str, data: FileData, loss: float | None) -> list[events.Record]:
        try:
            score = self._making_room(best_weights.keep_if_better, name, data, loss)
        except CheckpointError as failure:
            if _is_from_full_disk(failure):
                self._unwritten_best = self._unwritten_best | {name: data}
            return [events.RunWarning(text=str(failure))]
        self._unwritten_best = {n: each for n, each in self._unwritten_best.items() if n != name}
        path = self._run_folder / name
        return [] if score is None else [events.Best(**best_weights.event_fields(path, score))]

    def _write(self, new_checkpoint: CheckpointData) -> WrittenCheckpoint:
        began_s = self._clock()
        path = self._run_folder
        error = ""
        self._unwritten = None
        try:
            path = self._making_room(
                checkpoint.save,
                new_checkpoint.step,
                new_checkpoint.files,
                new_checkpoint.meta,
                self._num_kept,
            )
        except CheckpointError as failure:
            error = str(failure)
            self._unwritten = new_checkpoint if _is_from_full_disk(failure) else None
        return WrittenCheckpoint(new_checkpoint, path, self._clock() - began_s, error)


def _is_from_full_disk(failure: CheckpointError) -> bool:
    return getattr(failure.__cause__, "errno", None) in NO_SPACE
