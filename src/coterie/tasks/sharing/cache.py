"""Decides which samples to request and when, so that they arrive before their steps."""

from __future__ import annotations

import os
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future, wait
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, TypeVar

from coterie.errors import Aborted
from coterie.tasks.datasets.passes import get_rng_states, set_rng_states
from coterie.tasks.inputs.workers import is_worker_thread
from coterie.tasks.sharing.link import RemoteStore, SourceLink
from coterie.tasks.sharing.storage import ENTRY_BYTES, Key, SampleStorage, StorageLimits

T = TypeVar("T")
RemoteBatch = tuple[RemoteStore, list[int]]
REQUEST_BYTES = 1 << 20  # Batches are combined or divided into requests of about this size.
MAX_PLANNED_BATCHES = 1 << 14
PROBE_S = 0.1
POLL_S = 0.1


def _size_bytes(store: RemoteStore, num_samples: int) -> int:
    return num_samples * (store.sample_bytes + ENTRY_BYTES)


def _samples_per_request(store: RemoteStore) -> int:
    return max(1, REQUEST_BYTES // _size_bytes(store, 1))


@dataclass(eq=False)
class _Request:
    store: RemoteStore
    indices: list[int]
    is_urgent: bool = False  # whether a reader waits for it
    samples: Future[dict[int, bytes]] = field(default_factory=Future)


class SampleCache:
    """Prefetches samples with several requests in flight. Any thread may read from it.

    Args:
        send: Sends a request and returns the response, which is empty while the source is loading.
            Several threads call it at once.
        limits: The memory that samples may take, and whether later runs may reuse them.
        check: Is called regularly during a wait, and ends the wait by raising an exception.
    """

    def __init__(
        self,
        send: Callable[[bytes], bytes],
        limits: StorageLimits,
        check: Callable[[], None] = lambda: None,
    ) -> None:
        self.storage = SampleStorage(limits)
        self.waited_s = 0.0  # in which the training thread waited for samples that do not vary
        self._link = SourceLink(send)
        self._check = check
        self._pid = os.getpid()
        self._changed = threading.Condition()
        self._is_closed = False
        self._plans: deque[Callable[[], None]] = deque()
        self._planned: deque[RemoteBatch] = deque(maxlen=MAX_PLANNED_BATCHES)
        self._buffered: deque[RemoteBatch] = deque()  # requested and unread, but not to be held
        self._last_batch: dict[RemoteStore, dict[int, bytes]] = {}  # It may exceed the memory.
        self._requests: dict[Key, _Request] = {}  # by the samples that they will bring
        self._urgent: deque[_Request] = deque()
        self._queued: deque[_Request] = deque()
        self._num_in_flight = self._requested_bytes = 0
        threading.Thread(target=self._follow_plans, name="samples", daemon=True).start()

    def close(self) -> None:
        """Stop prefetching, end all waits, and delete the samples that are not kept."""
        if os.getpid() == self._pid:
            with self._changed:
                self._is_closed = True
                self._changed.notify()
            self.storage.close()

    def describe(self, key: str, wants_contents: bool = False) -> dict[str, Any]:
        """Return the source's description of some data, or the summary of its contents."""
        return self._call(partial(self._link.describe, key, wants_contents))

    def plan(
        self, batches: Iterable[RemoteBatch], replaces: bool = False, is_next: bool = False
    ) -> None:
        """Prefetch these batches in order. `batches` is consumed in a background thread.

        They follow the batches that are planned already, unless they replace or precede those.
        """

        def add() -> None:
            wanted = [b for b in batches if not b[0].varies and self.storage.not_held(*b)]
            with self._changed:
                if replaces:
                    self._planned.clear()
                    self._buffered.clear()
                if is_next:
                    self._planned.extendleft(reversed(wanted))
                else:
                    self._planned.extend(wanted)
                self._dispatch()

        with self._changed:
            self._plans.append(add)
            self._changed.notify()

    def holds(self, store: RemoteStore, indices: Iterable[int]) -> bool:
        """Return whether nothing remains to be prefetched for these samples. It never blocks.

        Samples that vary cannot be prefetched, so waiting for them would gain nothing.
        """
        return store.varies or not self._missing(store, indices)

    def read(self, store: RemoteStore, indices: list[int]) -> list[bytes]:
        """Return encoded samples, and wait for those that have not arrived."""
        if (samples := self.load(store, indices)) is not None:
            if os.getpid() == self._pid and self.storage.not_held(store, indices):
                self._advance(store, indices)
            return samples
        if is_worker_thread():
            raise Aborted("only the training thread may draw random samples")
        samples, states = self._call(partial(self._link.draw, store, indices, get_rng_states()))
        set_rng_states(states)
        return samples

    def load(self, store: RemoteStore, indices: list[int]) -> list[bytes] | None:
        """Return samples without counting them as used, or return None if they vary."""
        last_batch = self._last_batch.get(store, {})
        found = {index: last_batch[index] for index in indices if index in last_batch}
        found |= self.storage.get(store, (index for index in indices if index not in found))
        while not store.varies and (missing := [i for i in indices if i not in found]):
            found |= self._receive(store, missing)
            found |= self.storage.get(store, (index for index in missing if index not in found))
        return None if store.varies else [found[index] for index in indices]

    def wait(
        self, store: RemoteStore, indices: list[int], check: Callable[[], None] = lambda: None
    ) -> None:
        """Wait until the next read finds these samples. `check` may end the wait by raising."""
        if store.varies or not self._missing(store, indices):
            return
        previous = self._last_batch.get(store, {})
        # What is only passing through may be pushed out by the samples that are about to arrive.
        found = {index: previous[index] for index in indices if index in previous}
        found |= self.storage.get(store, self.storage.not_held(store, indices))
        while not store.varies and (
            missing := [i for i in self.storage.not_held(store, indices) if i not in found]
        ):
            found |= self._receive(store, missing, check)
            found |= self.storage.get(store, (index for index in missing if index not in found))
        not_held = self.storage.not_held(store, indices)
        self._last_batch[store] = {index: found[index] for index in not_held if index in found}

    def probe(self, store: RemoteStore, negligible_s: float = 0.0) -> None:
        """Measure the transfer time with growing requests, since small ones show only latency.

        It ends early once a sample is known to take less than `negligible_s`.
        """

        def run() -> None:
            most = min(store.num_samples, _samples_per_request(store))
            for num in sorted({max(1, most // 64), max(1, most // 8), most}):
                store.transfer_s = store.num_transferred = 0.0
                self._link.fetch(store, range(num), True, {})
                if store.transfer_s > PROBE_S or store.cost_s < negligible_s:
                    return

        self._call(run)

    def _missing(self, store: RemoteStore, indices: Iterable[int]) -> list[int]:
        last_batch = self._last_batch.get(store, {})
        return [index for index in self.storage.missing(store, indices) if index not in last_batch]

    def _receive(
        self, store: RemoteStore, indices: list[int], check: Callable[[], None] = lambda: None
    ) -> dict[int, bytes]:
        """Wait for samples. The result lacks those that have just arrived, or need another try."""
        if os.getpid() != self._pid:  # A forked DataLoader worker does not have the threads.
            return self._fetch(_Request(store, list(dict.fromkeys(indices)), is_urgent=True))
        with self._changed:
            requests = self._request_urgently(store, indices)
        with self._timed():
            self._await([request.samples for request in requests], check)
        wanted = set(indices)
        received: dict[int, bytes] = {}
        for request in requests:
            # Another batch's broken sample is reported by the step that needs it.
            if request.samples.exception() is None or wanted.issuperset(request.indices):
                received |= request.samples.result()
        return received

    @contextmanager
    def _timed(self) -> Iterator[None]:
        began_s = time.monotonic()
        try:
            yield
        finally:
            if not is_worker_thread():
                self.waited_s += time.monotonic() - began_s

    def _await(self, futures: Sequence[Future[Any]], check: Callable[[], None]) -> None:
        while wait(futures, POLL_S).not_done:
            if self._is_closed:
                raise Aborted("this agent has left the run")
            check()
            self._check()

    def _call(self, call: Callable[[], T]) -> T:
        """Make a blocking call in a way that `check` can end."""
        if os.getpid() != self._pid:
            return call()
        result: Future[T] = Future()
        _start_thread(call, result)
        self._await([result], lambda: None)
        return result.result()

    def _advance(self, store: RemoteStore, indices: list[int]) -> None:
        """Remove a batch from the plan, with earlier ones, whose rounds were cancelled."""
        with self._changed:
            for queue in (self._buffered, self._planned):
                starts = (each is store and rows[:2] == indices[:2] for each, rows in queue)
                if num := next((n for n, is_same in enumerate(starts, 1) if is_same), 0):
                    for _ in range(num):
                        queue.popleft()
                    if queue is self._planned:
                        self._buffered.clear()
                    break
            self._dispatch()

    def _follow_plans(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._plans or self._is_closed)
                if self._is_closed:
                    return
                add = self._plans.popleft()
            with suppress(Exception):  # The step that needs these batches reports the error.
                add()

    # The following methods need the lock.

    def _request_urgently(self, store: RemoteStore, indices: list[int]) -> list[_Request]:
        """Put these samples before all prefetching, and return the requests that bring them."""
        self._enqueue(store, indices)
        found = (self._requests.get((store, index)) for index in indices)
        requests = [request for request in dict.fromkeys(found) if request is not None]
        for request in requests:
            if request in self._queued:
                self._queued.remove(request)
                request.is_urgent = True
                self._urgent.append(request)
        self._dispatch()
        return requests

    def _enqueue(self, store: RemoteStore, indices: list[int]) -> None:
        missing = self.storage.missing(store, dict.fromkeys(indices))
        new = [index for index in missing if (store, index) not in self._requests]
        size = _samples_per_request(store)
        for start in range(0, len(new), size):
            request = _Request(store, new[start : start + size])
            self._requests.update(((store, index), request) for index in request.indices)
            self._queued.append(request)
        self._requested_bytes += _size_bytes(store, len(new))

    def _dispatch(self) -> None:
        """Send requests until the window is full. Urgent ones have a second window."""
        while self._urgent and self._num_in_flight < 2 * self._link.window:
            self._start(self._urgent.popleft())
        while self._num_in_flight < self._link.window and not self._is_closed:
            if not self._queued:
                self._enqueue_planned()
            if not self._queued:
                return
            self._start(self._queued.popleft())

    def _enqueue_planned(self) -> None:
        """Take about one request of samples from the plan, as far as there is room for them."""
        buffered_bytes = sum(_size_bytes(store, len(rows)) for store, rows in self._buffered)
        taken: dict[RemoteStore, list[int]] = {}
        taken_bytes = 0
        while self._planned and taken_bytes < REQUEST_BYTES:
            store, indices = batch = self._planned[0]
            missing = [] if store.varies else self.storage.missing(store, indices)
            new = [index for index in missing if (store, index) not in self._requests]
            new_bytes = _size_bytes(store, len(new))
            if not self.storage.has_room(store, self._requested_bytes + taken_bytes + new_bytes):
                buffered_bytes += _size_bytes(store, len(indices))
                if buffered_bytes > self.storage.buffer_bytes // 2:
                    break
                self._buffered.append(batch)
            self._planned.popleft()
            taken.setdefault(store, []).extend(new)
            taken_bytes += new_bytes
        for store, indices in taken.items():
            self._enqueue(store, indices)

    def _start(self, request: _Request) -> None:
        self._num_in_flight += 1
        _start_thread(partial(self._complete, request), request.samples)

    # The following methods run in the thread of a request.

    def _complete(self, request: _Request) -> dict[int, bytes]:
        try:
            return self._fetch(request)
        finally:
            with self._changed:
                for index in request.indices:
                    del self._requests[request.store, index]
                self._requested_bytes -= _size_bytes(request.store, len(request.indices))
                self._num_in_flight -= 1
                self._dispatch()

    def _fetch(self, request: _Request) -> dict[int, bytes]:
        store = request.store
        earlier = self.storage.earlier(store, request.indices)
        samples = self._link.fetch(store, request.indices, request.is_urgent, earlier)
        self.storage.put(store, samples, earlier)
        return samples


def _start_thread[T](call: Callable[[], T], result: Future[T]) -> None:
    """Unlike an executor's threads, this one does not delay the exit while it waits for a run."""

    def run() -> None:
        try:
            result.set_result(call())
        except Exception as error:
            result.set_exception(error)

    threading.Thread(target=run, name="samples", daemon=True).start()
