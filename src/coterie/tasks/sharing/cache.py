"""Requests samples ahead of their use, and keeps them in memory within a limit."""

from __future__ import annotations

import os
import threading
import time
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future, wait
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import accumulate, pairwise
from typing import Any, TypeVar

import numpy as np

from coterie.errors import CoterieError, UserCodeError
from coterie.tasks.datasets.passes import get_rng_states, set_rng_states
from coterie.tasks.sharing.codec import decode, encode

T = TypeVar("T")
ENTRY_BYTES = 220  # what Python needs for a cached sample in addition to its content
REQUEST_BYTES = 1 << 20  # Batches are combined into requests of about this size.
MAX_PLANNED_BATCHES = 4096
PROBE_S = 0.1
POLL_S = 0.1
DECAY = 0.9  # of earlier transfer times, at each request


@dataclass(eq=False)
class RemoteStore:
    """The address of a dataset at the source, and what the cache knows about it."""

    address: dict[str, Any]
    num_samples: int
    sample_bytes: int
    varies: bool  # whether its samples are random, so that each read is a request
    is_reused: bool  # whether later epochs use the same indices
    num_cached: int = 0
    last_batch: dict[int, bytes] = field(default_factory=dict)  # It may exceed the cache.
    transfer_s: float = 0.0
    num_transferred: float = 0.0

    @property
    def cost_s(self) -> float:
        """The expected seconds of transfer per sample, apart from those within a step."""
        if self.varies or not self.num_transferred:
            return 0.0
        hit_rate = self.num_cached / self.num_samples if self.is_reused else 0.0
        return (1 - hit_rate) * self.transfer_s / self.num_transferred


RemoteBatch = tuple[RemoteStore, list[int]]


def _size_bytes(batch: RemoteBatch) -> int:
    return len(batch[1]) * (batch[0].sample_bytes + ENTRY_BYTES)


class SampleCache:
    """A least-recently-used cache with one thread, which sends all requests.

    Args:
        send: Sends a request and returns the response, which is empty while the source is loading.
        limit_bytes: The size of the cache. Half of it may hold samples that are not yet used.
        check: Is called regularly during a wait, and ends the wait by raising an exception.
    """

    def __init__(
        self,
        send: Callable[[bytes], bytes],
        limit_bytes: int,
        check: Callable[[], None] = lambda: None,
    ) -> None:
        self.limit_bytes = limit_bytes
        self.num_bytes = 0
        self.waited_s = 0.0  # for samples that could have been cached
        self._send = send
        self._check = check
        self._pid = os.getpid()
        self._samples: OrderedDict[tuple[RemoteStore, int], bytes] = OrderedDict()
        self._changed = threading.Condition()
        self._is_closed = False
        self._calls: deque[tuple[Callable[[], Any], Future[Any]]] = deque()
        self._planned: deque[RemoteBatch] = deque(maxlen=MAX_PLANNED_BATCHES)
        self._prefetched: deque[RemoteBatch] = deque(maxlen=MAX_PLANNED_BATCHES)
        threading.Thread(target=self._run, name="samples", daemon=True).start()

    def close(self) -> None:
        """End the thread after its current request."""
        with self._changed:
            self._is_closed = True
            self._changed.notify()

    def describe(self, key: str) -> dict[str, Any]:
        """Return the source's description of some data."""
        return self._call(lambda: self._request({"key": key})[0])

    def plan(self, batches: Iterable[RemoteBatch], replaces: bool = False) -> None:
        """Prefetch batches that will be read in this order. The thread iterates over them."""

        def add() -> None:
            wanted = [(store, indices) for store, indices in batches if not store.varies]
            with self._changed:
                if replaces:
                    self._planned.clear()
                    self._prefetched.clear()
                self._planned.extend(wanted)

        self._submit(add)

    def holds(self, store: RemoteStore, indices: Iterable[int]) -> bool:
        """Return whether nothing remains to be prefetched for these samples. It never blocks.

        Samples that vary cannot be prefetched, so waiting for them would gain nothing.
        """
        return store.varies or all(
            (store, index) in self._samples or index in store.last_batch for index in indices
        )

    def read(self, store: RemoteStore, indices: list[int]) -> list[bytes]:
        """Return encoded samples, and wait for those that have not arrived."""
        if not store.varies and os.getpid() == self._pid:
            self._advance(store, indices[0])
        if (samples := self.load(store, indices)) is not None:
            return samples
        states = get_rng_states()
        response = self._call(lambda: self._request_samples(store, indices, states))
        set_rng_states(response["rng_states"])
        return _split(response)

    def load(
        self, store: RemoteStore, indices: list[int], check: Callable[[], None] = lambda: None
    ) -> list[bytes] | None:
        """Return samples without counting them as used, or return None if they vary."""
        if store.varies:
            return None
        with suppress(KeyError):
            return [self._samples.get((store, i)) or store.last_batch[i] for i in indices]
        began_s = time.monotonic()
        try:
            store.last_batch = found = self._call(lambda: self._fetch(store, indices), check)
        finally:
            self.waited_s += time.monotonic() - began_s
        return None if store.varies else [found[index] for index in indices]

    def probe(self, store: RemoteStore) -> None:
        """Measure the transfer time with growing requests, since small ones show only latency."""

        def run() -> None:
            most = min(store.num_samples, max(1, REQUEST_BYTES // _size_bytes((store, [0]))))
            for num in sorted({max(1, most // 64), max(1, most // 8), most}):
                store.transfer_s = store.num_transferred = 0.0
                self._request_samples(store, range(num))
                if store.transfer_s > PROBE_S:
                    return

        self._call(run)

    def _advance(self, store: RemoteStore, first: int) -> None:
        """Remove a batch from the plan, with earlier ones, whose rounds were cancelled."""
        with self._changed:
            for queue in (self._prefetched, self._planned):
                found = (n for n, b in enumerate(queue, 1) if b[0] is store and b[1][0] == first)
                if num := next(found, 0):
                    for _ in range(num):
                        queue.popleft()
                    if queue is self._planned:
                        self._prefetched.clear()
                    break
            if self._planned:
                self._changed.notify()

    def _submit(self, call: Callable[[], T]) -> Future[T]:
        result: Future[T] = Future()
        with self._changed:
            self._calls.append((call, result))
            self._changed.notify()
        return result

    def _call(self, call: Callable[[], T], check: Callable[[], None] = lambda: None) -> T:
        if os.getpid() != self._pid:  # A forked DataLoader worker does not have the thread.
            return call()
        result = self._submit(call)
        while not wait([result], POLL_S).done:
            check()
            self._check()
        return result.result()

    def _run(self) -> None:
        while not self._is_closed:
            with self._changed:
                batches = {} if self._calls else self._take_planned()
                if not (batches or self._calls or self._is_closed):
                    self._changed.wait()
            for store, indices in batches.items():
                with suppress(CoterieError):  # The step that needs these samples reports it.
                    self._fetch(store, indices)
            if self._calls:
                call, result = self._calls.popleft()
                try:
                    result.set_result(call())
                except Exception as error:
                    result.set_exception(error)

    def _take_planned(self) -> dict[RemoteStore, list[int]]:
        """Return the next samples to request, as far as there is room for them."""
        room_bytes = self.limit_bytes // 2 - sum(map(_size_bytes, self._prefetched))
        taken: dict[RemoteStore, list[int]] = {}
        num_bytes = 0
        while self._planned and num_bytes < REQUEST_BYTES:
            num_bytes += _size_bytes(self._planned[0])
            if num_bytes > room_bytes:
                break
            self._prefetched.append(batch := self._planned.popleft())
            taken.setdefault(batch[0], []).extend(batch[1])
        return taken

    def _fetch(self, store: RemoteStore, indices: list[int]) -> dict[int, bytes]:
        found = {i: self._samples[store, i] for i in indices if (store, i) in self._samples}
        for index in found:
            self._samples.move_to_end((store, index))
        if not (missing := [index for index in dict.fromkeys(indices) if index not in found]):
            return found
        response = self._request_samples(store, missing)
        received = {} if store.varies else dict(zip(missing, _split(response), strict=True))
        if os.getpid() == self._pid:  # Otherwise each DataLoader worker would fill a cache.
            self._keep(store, received)
        return found | received

    def _keep(self, store: RemoteStore, samples: dict[int, bytes]) -> None:
        for index, sample in samples.items():
            self._samples[store, index] = sample
            self.num_bytes += len(sample) + ENTRY_BYTES
        store.num_cached += len(samples)
        while self.num_bytes > self.limit_bytes:
            (owner, _), sample = self._samples.popitem(last=False)
            self.num_bytes -= len(sample) + ENTRY_BYTES
            owner.num_cached -= 1

    def _request_samples(
        self, store: RemoteStore, indices: Sequence[int], rng_states: Any = None
    ) -> dict[str, Any]:
        wanted = {"indices": np.array(indices, np.int64), "rng_states": rng_states}
        response, seconds = self._request(store.address | wanted)
        if "error" in response:
            key = store.address["key"]
            raise UserCodeError(f"The first machine could not send {key}: {response['error']}")
        store.varies |= "varies" in response
        if seconds is not None:
            store.transfer_s = DECAY * store.transfer_s + seconds
            store.num_transferred = DECAY * store.num_transferred + len(indices)
        return response

    def _request(self, request: dict[str, Any]) -> tuple[dict[str, Any], float | None]:
        """Return the response, and its duration unless the source had to start first."""
        body = encode(request)
        began_s = time.monotonic()
        was_ready = True
        while not (response := self._send(body)):
            was_ready = False
        return decode(response), time.monotonic() - began_s if was_ready else None


def _split(response: dict[str, Any]) -> list[bytes]:
    offsets = accumulate(response["sizes"].tolist(), initial=0)
    return [response["samples"][start:stop] for start, stop in pairwise(offsets)]
