"""The workers that read a dataset's batches in the background, and the choice among them."""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import suppress
from typing import Any, Protocol

from torch.utils.data import default_collate

from coterie.machine.limits.input_workers import wake_up_gently
from coterie.tasks.inputs.processes.process_workers import ProcessWorkers

Collate = Callable[[list[Any]], Any]

THREAD_DEPTH = 3  # All threads share each batch, so more batches would only take memory.
MIN_CHUNK_SAMPLES = 4
THREAD_PREFIX = "coterie-input"
POLL_S = 0.2  # On Windows, Ctrl-C does not end a wait without a time-out.


class Pending(Protocol):
    """A batch that workers are reading."""

    def result(self) -> Any:
        """Wait for the collated batch. If this raises, the caller must read it without workers."""

    def cancel(self) -> object:
        """Discard the batch without waiting."""


class Workers(Protocol):
    """Reads the batches of one dataset, with the results of reading them on the calling thread."""

    depth: int  # the number of batches to keep in flight

    def submit(self, indices: Sequence[int]) -> Pending:
        """Begin to read a batch."""

    def close(self) -> None:
        """End the workers without waiting for their batches."""


def read_samples(dataset: Any, indices: Sequence[int]) -> list[Any]:
    """Return the samples at `indices`, in one call if the dataset supports that."""
    get_items = getattr(dataset, "__getitems__", None)
    return get_items(list(indices)) if get_items else [dataset[index] for index in indices]


def reads_in_threads(source: object) -> bool:
    """Return whether a dataset or collate function draws no random numbers and is thread-safe."""
    if source is default_collate or source is list:
        return True
    with suppress(Exception):  # A user's `__getattr__` may raise anything.
        return getattr(source, "reads_in_threads", False) is True
    return False


def is_worker_thread() -> bool:
    """Return whether this thread reads ahead, so that no step waits for it yet."""
    return threading.current_thread().name.startswith(THREAD_PREFIX)


def workers_for(dataset: Any, collate: Collate, num_workers: int, sample_s: float) -> Workers:
    """Return workers that cannot change this dataset's batches. A sample takes `sample_s`."""
    if reads_in_threads(dataset):
        return ThreadWorkers(dataset, collate, num_workers)

    def read(indices: Sequence[int]) -> Any:
        return collate(read_samples(dataset, indices))

    return ProcessWorkers(read, {"dataset": dataset, "collate": collate}, num_workers, sample_s)


class ThreadWorkers:
    """Divides each batch among threads, for datasets whose decoding releases the GIL."""

    depth = THREAD_DEPTH

    def __init__(self, dataset: Any, collate: Collate, num_workers: int) -> None:
        self._dataset = dataset
        self._collate = collate
        self._num_workers = num_workers
        # The extra thread keeps the cores busy while another one waits for the disk.
        num_threads = num_workers + 1
        self._threads = ThreadPoolExecutor(num_threads, THREAD_PREFIX, wake_up_gently)

    def submit(self, indices: Sequence[int]) -> Pending:
        size = max(MIN_CHUNK_SAMPLES, -(-len(indices) // self._num_workers))
        chunks = [indices[start : start + size] for start in range(0, len(indices), size)]
        batch = _ThreadBatch(self._dataset, self._collate, len(chunks))
        batch.reads = [self._threads.submit(batch.read, *each) for each in enumerate(chunks)]
        return batch

    def close(self) -> None:
        self._threads.shutdown(wait=False, cancel_futures=True)


class _ThreadBatch:
    """A batch in chunks. The thread that finishes last collates them, so that no thread waits."""

    def __init__(self, dataset: Any, collate: Collate, num_chunks: int) -> None:
        self.reads: list[Future[None]] = []
        self._dataset = dataset
        self._collate = collate
        self._is_collated = reads_in_threads(collate)  # A user's function runs in `result`.
        self._num_chunks = num_chunks
        self._chunks: dict[int, list[Any]] = {}
        self._lock = threading.Lock()
        self._data: Any = None

    def read(self, number: int, indices: Sequence[int]) -> None:
        chunk = read_samples(self._dataset, indices)
        with self._lock:
            self._chunks[number] = chunk
            if len(self._chunks) < self._num_chunks:
                return
        # This thread also frees the samples, since each tensor would cost the caller its GIL.
        samples = [each for at in range(self._num_chunks) for each in self._chunks.pop(at)]
        self._data = self._collate(samples) if self._is_collated else samples

    def result(self) -> Any:
        while wait(self.reads, POLL_S).not_done:
            continue
        for read in self.reads:
            read.result()
        return self._data if self._is_collated else self._collate(self._data)

    def cancel(self) -> None:
        for read in self.reads:
            read.cancel()
