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
from torch.utils.dlpack import from_dlpack, to_dlpack  # type: ignore[attr-defined]

from coterie.transport.data.peer_channel import SMALL_BYTES, PeerChannel
from coterie.transport.data.peer_mesh import COLLECTIVE, DIRECT, Route

Work = Future[None]
Calls = SimpleQueue[tuple[Callable[[], None], Work] | None]
Combine = Callable[[Tensor, Tensor], object]  # updates the first tensor with the second

SERIAL_NUMEL = 1 << 15  # For more values, torch starts threads that would compete with training.


class PeerGroup:
    """Runs operations in background threads. All agents start collective ones in the same order.

    An operation that fails closes the group, so that no other agent keeps waiting for this one.
    """

    def __init__(self, rank: int, size: int, channels: Mapping[Route, PeerChannel]) -> None:
        self.rank, self.size, self._channels = rank, size, channels
        self._queues: dict[object, Calls] = {}  # Each queue has its own thread.
        self._threads: list[threading.Thread] = []
        self._lock, self._is_closed = threading.Lock(), False

    def all_reduce(self, vector: Tensor) -> Work:
        """Sum the agents' tensors in place. The result is bitwise identical on all of them."""
        add = self._sum_directly if vector.nbytes <= SMALL_BYTES else self._sum_in_ring
        vector_N = vector.data.view(-1)
        return self.start(COLLECTIVE, lambda: add(vector_N))

    def all_to_all(self, outgoing: Sequence[Tensor], incoming: Sequence[Tensor]) -> Work:
        """Send `outgoing[j]` to rank j, and fill `incoming[j]` with what rank j sends."""
        sources, targets = [*map(bytes_of, outgoing)], [*map(bytes_of, incoming)]
        return self.start(COLLECTIVE, lambda: self._exchange(sources, targets))

    def send(self, peer: int, tensor: Tensor) -> Work:
        """Send a tensor to one rank."""
        route, data = Route(DIRECT, self.rank, peer), bytes_of(tensor)
        return self.start(route, lambda: self.channel(route).send(data))

    def receive(self, peer: int, tensor: Tensor) -> Work:
        """Fill a tensor with the next one that a rank sends."""
        route, target = Route(DIRECT, peer, self.rank), bytes_of(tensor)
        return self.start(route, lambda: _receive(self.channel(route), target))

    def close(self) -> None:
        """Disconnect, which fails unfinished operations here and on the other agents."""
        with self._lock:
            self._is_closed = True
            while self._queues:
                self._queues.popitem()[1].put(None)
            channels, self._channels = self._channels, {}  # This releases their descriptors.
        for channel in channels.values():
            channel.close()

    def join(self) -> None:
        """Wait for a closed group's threads. One that is inside torch at exit aborts Python."""
        for thread in self._threads:
            if thread is not threading.current_thread():
                thread.join()

    @property
    def is_own_thread(self) -> bool:
        """Whether the caller runs in one of the group's threads."""
        return threading.current_thread() in self._threads

    def channel(self, route: Route) -> PeerChannel:
        """Return a channel, or raise ConnectionError if the group is closed."""
        if channels := self._channels:
            return channels[route]
        raise ConnectionError("the connection was closed")

    def _sum_directly(self, vector_N: Tensor) -> None:
        """Gather the vectors and add them in the order of ranks, which takes one network delay."""
        rows = [torch.empty_like(vector_N) for _ in range(self.size)]
        self._exchange([bytes_of(vector_N)] * self.size, [*map(bytes_of, rows)])
        vector_N.copy_(sum(rows[1:], rows[0]))

    def _sum_in_ring(self, vector_N: Tensor) -> None:
        """Sum with a ring all-reduce (Patarasuk and Yuan 2009), which sends the fewest bytes."""
        chunks = vector_N.tensor_split(self.size)
        for step in range(2 * (self.size - 1)):
            outgoing, incoming = (chunks[(self.rank - step - i) % self.size] for i in (0, 1))
            sending = self._start_sending(1, bytes_of(outgoing))
            if step < self.size - 1:
                self._from(1).request()
                read_and_combine(self._from(1), incoming, Tensor.add_)
            else:
                _receive(self._from(1), bytes_of(incoming))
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
        return self.channel(Route(COLLECTIVE, self.rank, (self.rank + distance) % self.size))

    def _from(self, distance: int) -> PeerChannel:
        return self.channel(Route(COLLECTIVE, (self.rank - distance) % self.size, self.rank))

    def _start_sending(self, distance: int, data: memoryview) -> Work:
        return self.start("sender", lambda: self._to(distance).send(data))

    def start(self, queue: object, call: Callable[[], None]) -> Work:
        """Run a function in the background, after the earlier ones of the same queue."""
        work: Work = Future()
        with self._lock:
            if self._is_closed:
                work.set_exception(ConnectionError("the connection was closed"))
                return work
            if queue not in self._queues:
                calls = self._queues[queue] = SimpleQueue()
                # A ThreadPoolExecutor would keep the process alive while a peer is silent.
                thread = threading.Thread(target=self._serve, args=(calls,), daemon=True)
                thread.start()
                self._threads.append(thread)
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


def read_and_combine(channel: PeerChannel, total_N: Tensor, combine: Combine) -> None:
    """Reduce a message into a vector while it arrives."""
    start, step_bytes = 0, SERIAL_NUMEL * total_N.itemsize
    for record in filter(None, channel.read_records(total_N.nbytes)):
        for offset in range(0, len(record), step_bytes):
            part = torch.frombuffer(record[offset : offset + step_bytes], dtype=total_N.dtype)
            combine(total_N[start : start + part.numel()], part)
            start += part.numel()


def bytes_of(tensor: Tensor) -> memoryview:
    """Return the memory of a contiguous tensor, without copying it."""
    # A tensor with at most one element counts as contiguous whatever its strides are.
    flat = tensor.detach().as_strided((tensor.numel(),), (1,))
    # Calling `numpy` on the tensor itself would forbid resizing its storage, which FSDP does.
    return from_dlpack(to_dlpack(flat.view(torch.uint8))).numpy().data
