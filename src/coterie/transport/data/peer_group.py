"""Collective operations on the channels of a group. Tensors are contiguous and in main memory.

The shape suffix N stands for the values of a vector.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from queue import SimpleQueue

import torch
from torch import Tensor

from coterie.transport.data.peer_channel import SMALL_BYTES, PeerChannel
from coterie.transport.data.peer_mesh import COLLECTIVE, DIRECT, Route

Work = Future[None]
Calls = SimpleQueue[tuple[Callable[[], None], Work] | None]


class PeerGroup:
    """Runs operations in background threads. All agents start collective ones in the same order.

    An operation that fails closes the group, so that no other agent keeps waiting for this one.
    """

    def __init__(self, rank: int, size: int, channels: Mapping[Route, PeerChannel]) -> None:
        self.rank, self.size, self._channels = rank, size, channels
        self._queues: dict[object, Calls] = {}  # Each queue has its own thread.
        self._lock, self._is_closed = threading.Lock(), False

    def all_reduce(self, vector: Tensor) -> Work:
        """Sum the agents' tensors in place. The result is bitwise identical on all of them."""
        add = self._sum_directly if vector.nbytes <= SMALL_BYTES else self._sum_in_ring
        vector_N = vector.data.view(-1)
        return self._start(COLLECTIVE, lambda: add(vector_N))

    def all_to_all(self, outgoing: Sequence[Tensor], incoming: Sequence[Tensor]) -> Work:
        """Send `outgoing[j]` to rank j, and fill `incoming[j]` with what rank j sends."""
        sources, targets = [*map(_bytes_of, outgoing)], [*map(_bytes_of, incoming)]
        return self._start(COLLECTIVE, lambda: self._exchange(sources, targets))

    def send(self, peer: int, tensor: Tensor) -> Work:
        """Send a tensor to one rank."""
        route, data = Route(DIRECT, self.rank, peer), _bytes_of(tensor)
        return self._start(route, lambda: self._channels[route].send(data))

    def receive(self, peer: int, tensor: Tensor) -> Work:
        """Fill a tensor with the next one that a rank sends."""
        route, target = Route(DIRECT, peer, self.rank), _bytes_of(tensor)
        return self._start(route, lambda: _receive(self._channels[route], target))

    def close(self) -> None:
        """Disconnect, which fails unfinished operations here and on the other agents."""
        with self._lock:
            self._is_closed = True
            while self._queues:
                self._queues.popitem()[1].put(None)
        for channel in self._channels.values():
            channel.close()

    def _sum_directly(self, vector_N: Tensor) -> None:
        """Gather the vectors and add them in the order of ranks, which takes one network delay."""
        rows = [torch.empty_like(vector_N) for _ in range(self.size)]
        self._exchange([_bytes_of(vector_N)] * self.size, [*map(_bytes_of, rows)])
        vector_N.copy_(sum(rows[1:], rows[0]))

    def _sum_in_ring(self, vector_N: Tensor) -> None:
        """Sum with a ring all-reduce (Patarasuk and Yuan 2009), which sends the fewest bytes."""
        chunks = vector_N.tensor_split(self.size)
        for step in range(2 * (self.size - 1)):
            outgoing, incoming = (chunks[(self.rank - step - i) % self.size] for i in (0, 1))
            sending = self._start_sending(1, _bytes_of(outgoing))
            if step < self.size - 1:
                _receive_and_add(self._from(1), incoming)
            else:
                _receive(self._from(1), _bytes_of(incoming))
            sending.result()

    def _exchange(self, sources: Sequence[memoryview], targets: Sequence[memoryview]) -> None:
        targets[self.rank][:] = sources[self.rank]
        steps = [
            (i, sources[(self.rank + i) % self.size], targets[self.rank - i])
            for i in range(1, self.size)
        ]
        if any(len(data) > SMALL_BYTES for data in (*sources, *targets)):
            for distance, source, target in steps:
                sending = self._start_sending(distance, source)
                _receive(self._from(distance), target)
                sending.result()
            return
        for distance, source, _ in steps:  # Writing a small message never blocks.
            self._from(distance).request()
            self._to(distance).write(source)
        for distance, _, target in steps:
            self._from(distance).read_into(target)
            self._to(distance).await_request()

    def _to(self, distance: int) -> PeerChannel:
        return self._channels[Route(COLLECTIVE, self.rank, (self.rank + distance) % self.size)]

    def _from(self, distance: int) -> PeerChannel:
        return self._channels[Route(COLLECTIVE, (self.rank - distance) % self.size, self.rank)]

    def _start_sending(self, distance: int, data: memoryview) -> Work:
        return self._start("sender", lambda: self._to(distance).send(data))

    def _start(self, queue: object, call: Callable[[], None]) -> Work:
        work: Work = Future()
        with self._lock:
            if self._is_closed:
                work.set_exception(ConnectionError("the connection was closed"))
                return work
            if queue not in self._queues:
                calls = self._queues[queue] = SimpleQueue()
                # A ThreadPoolExecutor would keep the process alive while a peer is silent.
                threading.Thread(target=self._serve, args=(calls,), daemon=True).start()
            self._queues[queue].put((call, work))
        return work

    def _serve(self, calls: Calls) -> None:
        torch.set_flush_denormal(False)  # Not every processor can flush, and sums must be equal.
        while (item := calls.get()) is not None:
            self._run(*item)
            del item  # An idle thread must not keep a large tensor alive.

    def _run(self, call: Callable[[], None], work: Work) -> None:
        try:
            call()
        except Exception as error:
            self.close()
            work.set_exception(error)
        else:
            work.set_result(None)


def _receive(channel: PeerChannel, target: memoryview) -> None:
    channel.request()
    channel.read_into(target)


def _receive_and_add(channel: PeerChannel, total_N: Tensor) -> None:
    channel.request()
    start = 0
    for record in filter(None, channel.read_records(total_N.nbytes)):
        part = torch.frombuffer(record, dtype=total_N.dtype)
        total_N[start : start + len(part)].add_(part)
        start += len(part)


def _bytes_of(tensor: Tensor) -> memoryview:
    # A tensor with at most one element counts as contiguous whatever its strides are.
    flat = tensor.detach().as_strided((tensor.numel(),), (1,))
    return flat.view(torch.uint8).numpy().data
