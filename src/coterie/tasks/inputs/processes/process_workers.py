"""Decides whether a batch from a worker process is the one that the training thread would read.

It is if the worker changed nothing while it read the batch, and if nothing that the dataset can
reach has changed in this process since the fork. Otherwise, the caller reads the batch itself.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future, wait
from dataclasses import dataclass
from typing import Any, NoReturn

import psutil
import torch

from coterie.machine.compute.memory_limit import own_limit_bytes
from coterie.machine.compute.torch_device import active_accelerator
from coterie.machine.limits.resources import MEMORY_FRACTION, memory_available_bytes
from coterie.machine.processes.isolated_fork import can_fork_isolated
from coterie.tasks.inputs.processes import refusals
from coterie.tasks.inputs.processes.forks import Forks, Outcome
from coterie.tasks.inputs.processes.module_variables import Namespace, Variable, user_namespaces
from coterie.tasks.inputs.processes.packing import Packed, is_same
from coterie.tasks.inputs.processes.state_watch import MAX_OBJECTS, StateWatch, Unwatchable
from coterie.tasks.inputs.processes.worker import Response, Worker

MAX_FAILURES = 4.0  # in a row
BATCHES_PER_FAILURE = 4  # This many good batches make up for a failure.
MIN_PATIENCE_S = 2.0
PATIENCE_READS = 4  # A worker may need this many times as long as the training thread.
READS_BETWEEN_COMPARISONS = 100  # The comparisons then take a hundredth of the time.
MIN_COMPARISON_INTERVAL_S = 5.0
MAX_CHECK_FRACTION = 0.5  # of the time that reading a batch takes
NEGLIGIBLE_CHECK_S = 0.005
OBJECT_CHECK_S = 5e-8  # the least time in which one object is checked
MAX_THREADED_WORKERS = 2
WORKER_BYTES = 32 << 20
OBJECT_BYTES = 200  # A worker copies each object whose reference count it changes.


class Declined(Exception):
    """The caller has to read this batch itself."""


@dataclass(eq=False)
class _Batch:
    workers: ProcessWorkers
    indices: Sequence[int]
    future: Future[Outcome] | None = None

    def result(self) -> Any:
        return self.workers.result_of(self)

    def cancel(self) -> None:
        self.workers.forget(self)


class ProcessWorkers:
    """Reads batches in forks of this process, until `refusal` says why that is not possible.

    Args:
        read: A function that reads the batch with the given indices.
        roots: The dataset and the collate function that `read` uses, by their names.
        num_workers: The largest number of processes.
        sample_s: The time that `read` has taken so far for one sample.
    """

    def __init__(
        self,
        read: Callable[[Sequence[int]], Any],
        roots: dict[str, object],
        num_workers: int,
        sample_s: float,
    ) -> None:
        self.refusal = "" if can_fork_isolated() else refusals.NO_FORK
        self.depth = num_workers + 1
        self.num_delivered = 0
        self._read = read
        self._roots = roots
        self._num_workers = num_workers
        self._num_threads = 1
        if torch.are_deterministic_algorithms_enabled() and torch.get_num_threads() > 1:
            self._use_all_threads()  # One compared batch does not show how all others round.
        self._sample_s = sample_s
        self._forks: Forks | None = None
        self._batches: list[_Batch] = []
        self._namespaces: dict[int, Namespace] = {}
        self._variables: set[Variable] = set()
        self._num_failures = 0.0
        self._num_slow_checks = 0
        self._next_comparison_s = 0.0
        self._has_matched = False

    def submit(self, indices: Sequence[int]) -> _Batch:
        batch = _Batch(self, indices)
        self._batches.append(batch)
        self._request_all()
        return batch

    def forget(self, batch: _Batch) -> None:
        if batch in self._batches:
            self._batches.remove(batch)
        if batch.future is not None:
            batch.future.cancel()

    def close(self) -> None:
        for batch in self._batches:
            if batch.future is not None:
                batch.future.cancel()
            batch.future = None
        if self._forks is not None:
            self._forks.close()
        self._forks = None

    def result_of(self, batch: _Batch) -> Any:
        """Return a batch, or raise Declined."""
        try:
            response = self._response_to(batch)
            while response.variables:
                self._variables |= response.variables
                self.close()
                response = self._response_to(batch)
        finally:
            self.forget(batch)
        if response.refusal:
            self._refuse(response.refusal)
        if response.failure:
            self._fail(response.failure)
        if time.monotonic() >= self._next_comparison_s:
            return self._compare(batch.indices, response.batch)
        self._num_failures = max(0.0, self._num_failures - 1 / BATCHES_PER_FAILURE)
        self.num_delivered += 1
        return response.batch

    def _request_all(self) -> None:
        # A single batch would gain nothing from a fork.
        if self._forks is None and not self.refusal and len(self._batches) > 1:
            try:
                self._forks = self._fork()
            except Unwatchable as error:
                self.refusal = str(error)
            except MemoryError:
                self.refusal = refusals.NO_MEMORY
            except OSError:
                self.refusal = refusals.NO_PROCESS
            except Exception as error:  # The user's objects may raise anything when they are read.
                self.refusal = refusals.unwatchable(f"an object that raises {type(error).__name__}")
        for number, batch in enumerate(self._batches):
            if self._forks is not None and batch.future is None:
                must_repeat = number == 0 and not self._has_matched
                batch.future = self._forks.request(batch.indices, must_repeat)

    def _fork(self) -> Forks:
        variables = [(self._namespaces[address], name) for address, name in self._variables]
        read_s = self._sample_s * len(self._batches[0].indices)
        max_objects = min(MAX_OBJECTS, int(_allowed_check_s(read_s) / OBJECT_CHECK_S))
        watch = StateWatch(self._roots, variables, max_objects)
        self._namespaces |= {id(each): each for each in user_namespaces()} | watch.namespaces
        worker_bytes = WORKER_BYTES + OBJECT_BYTES * watch.num_objects
        num_workers = min(self._num_workers, _spare_bytes() // worker_bytes)
        if num_workers < 1:
            raise MemoryError
        self._num_workers = num_workers
        self.depth = num_workers + 1
        namespaces = list(self._namespaces.values())
        worker = Worker(self._read, watch, namespaces, self._variables, self._num_threads)
        return Forks(worker, num_workers)

    def _response_to(self, batch: _Batch) -> Response:
        self._request_all()
        if self._forks is None or batch.future is None:
            raise Declined
        watch = self._forks.worker.watch
        read_s = self._sample_s * len(batch.indices)
        # The death of the last worker looks like a change of all large arrays.
        if not batch.future.done() or isinstance(batch.future.result(), Packed):
            self._check(watch, read_s)
        # A cancelled batch may precede this one, and a part of the first one is read twice.
        if not wait([batch.future], MIN_PATIENCE_S + PATIENCE_READS * read_s).done:
            self.close()
            self._num_failures += MAX_FAILURES / 2 - 1  # Each attempt costs the whole wait.
            self._fail(refusals.HANGS)
        outcome = batch.future.result()
        if not isinstance(outcome, Packed):
            self.close()
            if outcome in refusals.BY_EXIT_CODE:
                self._refuse(refusals.BY_EXIT_CODE[outcome])
            self._fail(refusals.DIES)
        try:
            response: Response = outcome.unpack(watch.definitions)
        except Exception as error:
            self._refuse(refusals.unsendable(error))
        return response

    def _check(self, watch: StateWatch, read_s: float) -> None:
        """Discard the workers if their copy of the dataset is outdated."""
        began_s = time.thread_time()
        changed = watch.change()
        is_slow = time.thread_time() - began_s > _allowed_check_s(read_s)
        self._num_slow_checks = self._num_slow_checks + 1 if is_slow else 0
        if self._num_slow_checks >= MAX_FAILURES:
            self._refuse(refusals.TOO_LARGE)
        if changed:
            self.close()
            self._fail(refusals.changing(changed))

    def _compare(self, indices: Sequence[int], received: Any) -> Any:
        """Read a batch here too, which the worker has shown to be free of side effects."""
        began_s = time.monotonic()
        own = self._read(indices)
        read_s = time.monotonic() - began_s
        self._sample_s = max(self._sample_s, read_s / len(indices))
        if is_same(own, received):
            self._has_matched = True
            self._limit_memory()  # It can take longer than the read, since it visits every page.
            spent_s = time.monotonic() - began_s
            interval_s = max(MIN_COMPARISON_INTERVAL_S, READS_BETWEEN_COMPARISONS * spent_s)
            self._next_comparison_s = time.monotonic() + interval_s
            return own
        self.close()
        if self._num_threads < torch.get_num_threads() and not self._has_matched:
            self._use_all_threads()
            return own
        self.refusal = refusals.DIFFERENT
        if self.num_delivered:
            raise refusals.OutdatedBatches(refusals.LATE_DIFFERENCE_ERROR)
        return own

    def _use_all_threads(self) -> None:
        """Round as the training thread does, since a large sum depends on the number of threads."""
        self._num_threads = torch.get_num_threads()
        self._num_workers = min(self._num_workers, MAX_THREADED_WORKERS)

    def _limit_memory(self) -> None:
        """Continue with half of the workers if they have taken too much memory."""
        if self._forks is not None and _spare_bytes(self._forks.private_bytes()) < WORKER_BYTES:
            self._num_workers //= 2
            self.close()

    def _fail(self, refusal: str) -> NoReturn:
        self._num_failures += 1
        if self._num_failures >= MAX_FAILURES:
            self._refuse(refusal)
        raise Declined

    def _refuse(self, refusal: str) -> NoReturn:
        self.refusal = refusal
        self.close()
        raise Declined


def _allowed_check_s(read_s: float) -> float:
    return max(NEGLIGIBLE_CHECK_S, MAX_CHECK_FRACTION * read_s)


def _spare_bytes(workers_bytes: int = 0) -> int:
    """Return the memory that workers may still take. With a GPU, `--memory` limits only the GPU."""
    spare_bytes = int(MEMORY_FRACTION * memory_available_bytes()) // 2
    limit_bytes = own_limit_bytes()
    if limit_bytes is None or active_accelerator():
        return spare_bytes
    return min(spare_bytes, limit_bytes - psutil.Process().memory_info().rss - workers_bytes)
