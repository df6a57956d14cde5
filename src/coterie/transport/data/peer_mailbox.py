"""Tagged messages between two ranks, which may be received in any order and from any sender.

A send completes when its message has met a receive, so a sender cannot fill the receiver's memory.
"""

from __future__ import annotations

import functools
import itertools
import struct
import threading
from concurrent.futures import Future
from dataclasses import dataclass

from torch import Tensor

from coterie.transport.data.peer_channel import SMALL_BYTES
from coterie.transport.data.peer_collectives import MismatchError
from coterie.transport.data.peer_group import PeerGroup, Work, bytes_of
from coterie.transport.data.peer_mesh import DIRECT, Route

ENVELOPE = struct.Struct("<?QqQ32p")  # whether it is a receipt, number, tag, size and dtype


@dataclass(eq=False)
class _Message:
    sender: int
    number: int
    tag: int
    dtype: str
    data: memoryview


@dataclass(eq=False)
class _Receive:
    senders: set[int]
    tag: int
    target: Tensor
    done: Future[int]

    def accepts(self, message: _Message) -> bool:
        return message.sender in self.senders and message.tag == self.tag


class Mailbox:
    """Takes over a group's direct channels. Each future yields the rank at the other end."""

    def __init__(self, group: PeerGroup) -> None:
        self._group, self._lock, self._numbers = group, threading.RLock(), itertools.count()
        self._messages: list[_Message] = []
        self._receives: list[_Receive] = []
        self._sends: dict[int, dict[int, Future[int]]] = {}  # by peer and number
        self._lost: set[int] = set()

    def send(self, peer: int, tensor: Tensor, tag: int) -> Future[int]:
        """Send a contiguous tensor."""
        done, data, number = Future[int](), bytes_of(tensor), next(self._numbers)
        with self._lock:
            self._listen(peer)
            self._sends[peer][number] = done
            self._fail_hopeless()
        envelope = ENVELOPE.pack(False, number, tag, len(data), str(tensor.dtype).encode())
        self._write(peer, envelope, data)
        return done

    def receive(self, peer: int | None, tensor: Tensor, tag: int) -> Future[int]:
        """Fill a contiguous tensor from one rank, or from any rank if `peer` is None."""
        senders = set(range(self._group.size)) - {self._group.rank} if peer is None else {peer}
        receive = _Receive(senders, tag, tensor, Future())
        with self._lock:
            for sender in senders:
                self._listen(sender)
            if message := next(filter(receive.accepts, self._messages), None):
                self._messages.remove(message)
                self._deliver(message, receive)
            else:
                self._receives.append(receive)
                self._fail_hopeless()
        return receive.done

    def _listen(self, peer: int) -> None:
        if peer not in self._sends:
            self._sends[peer] = {}
            route = Route(DIRECT, peer, self._group.rank)
            reading = self._group.start(route, functools.partial(self._read_all, route))
            reading.add_done_callback(lambda _: self._lose(peer))

    def _read_all(self, route: Route) -> None:
        try:
            while True:
                self._read(route)
        except OSError:  # The group stays open, because the peer may simply have finished.
            self._group.channel(route).close()
            self._group.channel(Route(DIRECT, route.receiver, route.sender)).close()

    def _read(self, route: Route) -> None:
        channel = self._group.channel(route)
        is_receipt, number, tag, num_bytes, dtype = ENVELOPE.unpack(channel.read(ENVELOPE.size))
        if is_receipt:
            with self._lock:
                self._sends[route.sender].pop(number).set_result(route.sender)
            return
        if num_bytes > SMALL_BYTES:
            channel.request()
        message = _Message(route.sender, number, tag, dtype.decode(), channel.read(num_bytes))
        with self._lock:
            if receive := next((each for each in self._receives if each.accepts(message)), None):
                self._receives.remove(receive)
                self._deliver(message, receive)
            else:
                self._messages.append(message)

    def _deliver(self, message: _Message, receive: _Receive) -> None:
        target, num_bytes = receive.target, len(message.data)
        if (num_bytes, message.dtype) != (target.nbytes, str(target.dtype)):
            problem = (
                f"rank {message.sender} sent {num_bytes} bytes of {message.dtype}, but rank "
                f"{self._group.rank} expects {target.nbytes} bytes of {target.dtype}"
            )
            receive.done.set_exception(MismatchError(problem))
            self._group.close()
            return
        bytes_of(target)[:] = message.data
        # The receipt is written first, because this process may exit as soon as it has the data.
        writing = self._write(message.sender, ENVELOPE.pack(True, message.number, 0, 0, b""))
        writing.add_done_callback(lambda _: receive.done.set_result(message.sender))

    def _write(self, peer: int, envelope: bytes, data: memoryview | None = None) -> Work:
        route = Route(DIRECT, self._group.rank, peer)

        def write() -> None:
            channel = self._group.channel(route)
            channel.write(memoryview(envelope))
            if data is not None:
                if len(data) > SMALL_BYTES:
                    channel.await_request()
                channel.write(data)

        return self._group.start(route, write)

    def _lose(self, peer: int) -> None:
        with self._lock:
            self._lost.add(peer)
            self._fail_hopeless()

    def _fail_hopeless(self) -> None:
        hopeless = [each.done for each in self._receives if each.senders <= self._lost]
        self._receives = [each for each in self._receives if not each.senders <= self._lost]
        for peer in self._lost:
            hopeless += self._sends[peer].values()
            self._sends[peer].clear()
        for done in hopeless:
            done.set_exception(ConnectionError("the connection was closed"))
