"""Runs the collective operations of a channel in order, in one background thread.

Tensors are contiguous and in main memory.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from functools import partial
from queue import SimpleQueue

import torch
from torch import Tensor

from coterie.cluster.transport.data.peer_channel import PeerChannel
from coterie.cluster.transport.data.peer_streams import PeerLost
from coterie.cluster.transport.data.peer_sums import Sums
from coterie.cluster.transport.data.peer_tensors import bytes_of
from coterie.cluster.transport.data.shared_memory_sums import AwaitPeer

Work = Future[None]


class PeerGroup:
    """The operations of a group. All members start them in the same order.

    An operation that fails closes the channel, so that no other member keeps waiting for this one.
    """

    def __init__(self, channel: PeerChannel) -> None:
        self.channel = channel
        self.rank = channel.rank
        self.size = channel.size
        self._sums = Sums(channel)
        self._calls = SimpleQueue[tuple[Callable[[], object], Work] | None]()
        self._thread: threading.Thread | None = None
        self._lock = threading.Lock()
        self._is_closed = False
        self._failure: Exception | None = None
        self._deferred: list[tuple[Tensor, Work]] = []
        self._last_started: Work | None = None

    def all_reduce(self, vector: Tensor, prepare: Callable[[], object] = lambda: None) -> Work:
        """Sum the members' tensors in place, once `prepare` has returned in the background."""
        vector_N = vector.data.view(-1)

        def add() -> None:
            prepare()
            self._sums.all_reduce(vector_N)

        return self.start(add)

    def defer_all_reduce(self, vector: Tensor) -> Work | None:
        """Keep a sum for `run_deferred`, or return None unless it can run in shared memory next.

        If another operation is started first, the sum runs in the background before that one.
        """
        is_idle = self._last_started is None or self._last_started.done()
        if not (is_idle and self._sums.shares_memory):
            return None
        self._deferred.append((vector.data.view(-1), work := Work()))
        return work

    def run_deferred(self, await_peer: AwaitPeer) -> None:
        """Run the deferred sums in this thread. `await_peer` may raise to leave the group."""
        flushes_denormals = not sys.float_info.min / 2
        torch.set_flush_denormal(False)  # as in the background
        try:
            while self._deferred:
                vector_N, work = self._deferred.pop(0)
                self._run(partial(self._sums.all_reduce, vector_N, await_peer), work)
        finally:
            torch.set_flush_denormal(flushes_denormals)

    def all_to_all(self, outgoing: Sequence[Tensor], incoming: Sequence[Tensor]) -> Work:
        """Send `outgoing[j]` to rank j, and fill `incoming[j]` with what rank j sends."""
        sources = [*map(bytes_of, outgoing)]
        targets = [*map(bytes_of, incoming)]
        others = [(self.rank + distance) % self.size for distance in range(1, self.size)]

        def exchange() -> None:
            sends = [self.channel.send(j, sources[j]) for j in others]
            receives = [self.channel.receive(j, targets[j]) for j in others]
            targets[self.rank][:] = sources[self.rank]
            self.channel.wait([*sends, *receives])

        return self.start(exchange)

    def start(self, call: Callable[[], object]) -> Work:
        """Run a function in the background, after the earlier ones."""
        while self._deferred:
            vector_N, work = self._deferred.pop(0)
            self._enqueue(partial(self._sums.all_reduce, vector_N), work)
        return self._enqueue(call, Future())

    def _enqueue(self, call: Callable[[], object], work: Work) -> Work:
        with self._lock:
            if self._is_closed:
                work.set_exception(self._failure or PeerLost("this side has left the group"))
                return work
            if self._thread is None:
                # A ThreadPoolExecutor would keep the process alive while a peer is silent.
                self._thread = threading.Thread(target=self._serve, daemon=True)
                self._thread.start()
            self._calls.put((call, work))
            self._last_started = work
        return work

    def close(self) -> None:
        """Leave the group, which fails unfinished operations here and on the other members."""
        with self._lock:
            was_closed, self._is_closed = self._is_closed, True
            self._calls.put(None)
        if not was_closed:
            self.channel.close()
            self._sums.close()

    def join(self) -> None:
        """Wait for a closed group's thread. One that is inside torch at exit aborts Python."""
        if self._thread is not None and not self.is_own_thread:
            self._thread.join()

    @property
    def is_own_thread(self) -> bool:
        """Whether the caller runs in a thread on which operations depend."""
        return threading.current_thread() in (self._thread, self.channel.links.thread)

    def _serve(self) -> None:
        torch.set_flush_denormal(False)  # Not every processor can flush, and sums must be equal.
        while (item := self._calls.get()) is not None:
            self._run(*item)
            del item  # An idle thread must not keep a large tensor alive.

    def _run(self, call: Callable[[], object], work: Work) -> None:
        try:
            if self._failure is None:
                call()
        except Exception as error:
            self._failure = error  # Later operations report the first cause too.
            self.close()
        if self._failure is None:
            work.set_result(None)
        else:
            work.set_exception(self._failure)
