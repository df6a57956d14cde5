"""Reads the next batches in workers while a device computes, and measures what still waits.

A task only calls `gather`. The pipeline observes which datasets a batch reads in that way, and
reads the following batches of those datasets ahead. Workers never change a batch: one that they
cannot deliver is read on the calling thread, which also raises the dataset's errors.
"""

from __future__ import annotations

import os
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, replace
from itertools import islice
from statistics import median
from typing import Any

import torch
from torch.utils.data import default_collate

from coterie.errors import JobError, SampleError, UserCodeError
from coterie.machine.dependencies.torch_internals import tree_leaves
from coterie.machine.limits.input_workers import num_input_workers
from coterie.tasks.inputs.idle_clock import IdleClock
from coterie.tasks.inputs.processes.refusals import OutdatedBatches
from coterie.tasks.inputs.starvation import (
    MIN_WAITED_S,
    NO_WORKERS,
    SLOW_DATASET,
    SLOW_LINK,
    starvation_warning,
)
from coterie.tasks.inputs.workers import (
    Collate,
    Pending,
    Workers,
    read_samples,
    reads_in_threads,
    workers_for,
)

Indices = Sequence[int]

CPU = torch.device("cpu")
MAX_SKIPPED_BATCHES = 64  # of the expected ones, such as those of cancelled rounds
# A user's dataset gets workers once reading it has cost more than they do.
SLOW_TOTAL_S = 0.25
SLOW_BATCH_S = 0.001
SLOW_FRACTION = 0.05  # of the time since its first batch
# The first batches are slow to stack only because their memory is new, so later ones are timed.
NUM_TIMED_STACKS = 16


class InputPipeline:
    """Prepares the batches that one loop reads, for a model on `device`.

    With `max_ahead_bytes`, threads read only as many batches ahead as fit, but at least one.

    >>> pipeline = InputPipeline()
    >>> pipeline.expect([[2, 0], [1]])
    >>> with pipeline.reading([2, 0]):
    ...     read_batch("abc", [2, 0], list)
    ['c', 'a']
    """

    def __init__(self, device: torch.device | str = CPU, max_ahead_bytes: int = 0) -> None:
        self.device = torch.device(device)
        self._max_ahead_bytes = max_ahead_bytes
        self.waited_s = 0.0  # the time in which the device has waited for its batches
        self.await_samples: Callable[[Indices], None] | None = None  # if they come from elsewhere
        self._clock = IdleClock(self.device)
        self._began_s = 0.0  # when the first batch was read
        self._num_batches = 0
        self._reported_s = 0.0
        self._expected: deque[Indices] = deque()
        self._later: Iterator[Indices] = iter(())
        self._readers: dict[int, _Reader] = {}
        weakref.finalize(self, _close_all, self._readers, os.getpid())

    def expect(self, batches: Iterable[Indices]) -> None:
        """Replace the batches that the loop will probably read next. They are iterated lazily."""
        self._expected.clear()
        self._later = iter(batches)

    @contextmanager
    def reading(self, indices: Indices) -> Iterator[None]:
        """Let `read_batch` use workers while the block builds this batch, and time the block."""
        self._began_s = self._began_s or time.perf_counter()
        self._num_batches += 1
        self._clock.start()
        try:
            if self.await_samples is not None:
                self.await_samples(indices)
            with _active(_Read(self, indices, lambda: self._after(indices), os.getpid())):
                yield
        except UserCodeError:
            raise
        except JobError as error:
            raise SampleError(str(error)) from error
        finally:
            self._clock.stop()
            self.waited_s += self._clock.take_idle_s()
        # Workers that wake up compete with this thread, so it first gives the device its batch.
        for reader in self._readers.values():
            reader.request_wanted()

    def take_waited_s(self) -> float:
        """Return the time that the device has waited since the last call."""
        waited_s = self.waited_s - self._reported_s
        self._reported_s = self.waited_s
        return waited_s

    def warning(self, name: str) -> str:
        """Return a warning with its remedy if this agent waits too much for input, or else ""."""
        if self.waited_s < MIN_WAITED_S:
            return ""
        slowest = max(self._readers.values(), key=lambda each: each.waited_s, default=None)
        remedy = SLOW_DATASET if slowest is None else slowest.remedy
        if self.await_samples is not None:
            remedy = SLOW_LINK
        elapsed_s = time.perf_counter() - self._began_s
        return starvation_warning(name, self.waited_s, elapsed_s, self._num_batches, remedy)

    def close(self) -> None:
        """End all workers. Later batches start new ones."""
        _close_all(self._readers, os.getpid())

    def _after(self, indices: Indices) -> Iterator[Indices]:
        """Yield the expected batches after this one, or none if this one was not expected."""
        wanted = list(indices)
        for number, batch in enumerate(islice(self._peek(), MAX_SKIPPED_BATCHES)):
            if list(batch) == wanted:
                for _ in range(number):  # This batch stays, since it may read other datasets too.
                    self._expected.popleft()
                return islice(self._peek(), 1, None)
        return iter(())

    def _peek(self) -> Iterator[Indices]:
        yield from list(self._expected)
        for batch in self._later:
            self._expected.append(batch)
            yield batch

    def _reader_of(self, dataset: Any, collate: Collate) -> _Reader:
        reader = self._readers.get(id(dataset))
        if reader is not None and reader.collate is collate:
            return reader
        if reader is not None:
            reader.close()
        self._readers[id(dataset)] = _Reader(dataset, collate, self._max_ahead_bytes)
        return self._readers[id(dataset)]


def _close_all(readers: dict[int, _Reader], pid: int) -> None:
    while readers and os.getpid() == pid:  # A forked process must not end its parent's workers.
        readers.popitem()[1].close()


@dataclass(frozen=True)
class _Read:
    """The batch that is being built, and the batches after it."""

    pipeline: InputPipeline
    indices: Indices
    following: Callable[[], Iterable[Indices]]
    pid: int


_current: ContextVar[_Read | None] = ContextVar("read", default=None)


@contextmanager
def _active(read: _Read | None) -> Iterator[None]:
    token = _current.set(read)
    try:
        yield
    finally:
        _current.reset(token)


def _current_read() -> _Read | None:
    read = _current.get()
    return read if read is not None and read.pid == os.getpid() else None


def input_device() -> torch.device:
    """Return the device of the model that the batch being built is meant for."""
    read = _current_read()
    return CPU if read is None else read.pipeline.device


def end_wait() -> None:
    """Declare that the batch has arrived, and that the rest of building it is the device's work."""
    if (read := _current_read()) is not None:
        read.pipeline._clock.stop()


@contextmanager
def reading_part(select: Callable[[Indices], Indices]) -> Iterator[None]:
    """Declare that the block reads the indices which `select` computes from those of a batch."""
    whole = _current_read()
    if whole is None:
        yield
        return

    def following() -> Iterator[Indices]:
        return filter(len, map(select, islice(whole.following(), MAX_SKIPPED_BATCHES)))

    with _active(replace(whole, indices=select(whole.indices), following=following)):
        yield


def read_batch(dataset: Any, indices: Indices, collate: Collate) -> Any:
    """Return the collated samples at `indices`, which workers may have read already."""
    read = _current_read()
    if read is None or not len(indices) or list(indices) != list(read.indices):
        return collate(read_samples(dataset, indices))
    with _active(None):  # A dataset that reads another one gets no second set of workers.
        return read.pipeline._reader_of(dataset, collate).read(indices, read.following())


def _dense_bytes(data: Any) -> int:
    tensors = (part for part in tree_leaves(data) if isinstance(part, torch.Tensor))
    return sum(each.numel() * each.element_size() for each in tensors)


class _Reader:
    """Keeps the next batches of one dataset in flight."""

    def __init__(self, dataset: Any, collate: Collate, max_ahead_bytes: int) -> None:
        self.dataset = dataset
        self.collate = collate
        # Each process reads whole batches, so fewer batches would leave some processes idle.
        self._max_ahead_bytes = max_ahead_bytes if reads_in_threads(dataset) else 0
        self._sample_bytes = max_ahead_bytes  # until the first batch shows their size
        self._workers: Workers | None = None
        self._has_chosen = False
        self._pending: dict[tuple[int, ...], Pending] = {}
        self._wanted: list[tuple[int, ...]] = []  # the batches to have in flight
        self._began_s = time.perf_counter()
        self.waited_s = 0.0
        self._num_reads = 0
        self._num_samples = 0
        self._stacked_s = 0.0  # the part of `waited_s` in `default_collate`
        self._stack_times_s: deque[float] = deque(maxlen=NUM_TIMED_STACKS)

    @property
    def remedy(self) -> str:
        """Why the loop waits for this dataset, and what the user can do."""
        if not num_input_workers():
            return NO_WORKERS
        if reads_in_threads(self.dataset):  # Only such a dataset is one of ours.
            return getattr(self.dataset, "starvation_remedy", SLOW_DATASET)
        return getattr(self._workers, "refusal", "") or SLOW_DATASET

    def read(self, indices: Indices, following: Iterable[Indices]) -> Any:
        began_s = time.perf_counter()
        data = self._read(indices, following)
        self.waited_s += time.perf_counter() - began_s
        self._num_reads += 1
        self._num_samples += len(indices)
        if self._max_ahead_bytes and self._num_reads == 1:
            self._sample_bytes = _dense_bytes(data) // len(indices)
        return data

    def _read(self, indices: Indices, following: Iterable[Indices]) -> Any:
        if not self._has_chosen and (reads_in_threads(self.dataset) or self._is_slow()):
            self._has_chosen = True
            if num_workers := num_input_workers():
                sample_s = self.waited_s / max(1, self._num_samples)
                self._workers = workers_for(self.dataset, self.collate, num_workers, sample_s)
        if self._workers is not None:
            pending = self._advance(self._workers, indices, following)
            try:
                return pending.result()
            except Exception as error:  # After other failures, this thread reads the batch itself.
                if isinstance(error, OutdatedBatches):
                    raise
        samples = read_samples(self.dataset, indices)
        began_s = time.perf_counter()
        data = self.collate(samples)
        if self.collate is default_collate:
            self._stack_times_s.append(time.perf_counter() - began_s)
            self._stacked_s += self._stack_times_s[-1]
        return data

    def _is_slow(self) -> bool:
        elapsed_s = time.perf_counter() - self._began_s
        allowed_s = max(SLOW_TOTAL_S, SLOW_BATCH_S * self._num_reads, SLOW_FRACTION * elapsed_s)
        saved_s = self.waited_s - self._stacked_s
        if len(self._stack_times_s) == NUM_TIMED_STACKS:
            saved_s += self._num_reads * median(self._stack_times_s)
        return saved_s > allowed_s

    def _advance(self, workers: Workers, indices: Indices, following: Iterable[Indices]) -> Pending:
        """Return this batch, and plan the next ones. They begin at once if this one is late."""
        batch = tuple(indices)
        depth = workers.depth
        if self._max_ahead_bytes and (batch_bytes := self._sample_bytes * len(batch)):
            depth = min(depth, max(1, self._max_ahead_bytes // batch_bytes))
        self._wanted = [batch, *map(tuple, islice(following, depth))]
        for outdated in self._pending.keys() - set(self._wanted):
            self._pending.pop(outdated).cancel()
        if batch not in self._pending:
            self.request_wanted()
        del self._wanted[0]
        return self._pending.pop(batch)

    def request_wanted(self) -> None:
        """Submit the upcoming batches that no worker is reading yet."""
        for batch in self._wanted:
            if self._workers is not None and batch not in self._pending:
                self._pending[batch] = self._workers.submit(list(batch))

    def close(self) -> None:
        while self._pending:
            self._pending.popitem()[1].cancel()
        if self._workers is not None:
            self._workers.close()
