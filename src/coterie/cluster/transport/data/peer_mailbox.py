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

from coterie.cluster.transport.data.peer_channel import DIRECT
from coterie.cluster.transport.data.peer_collectives import MismatchError
from coterie.cluster.transport.data.peer_group import PeerGroup
from coterie.cluster.transport.data.peer_links import listen
from coterie.cluster.transport.data.peer_tensors import bytes_of

ENVELOPE = struct.Struct("<?Qq32p")  # whether it is a receipt, number, tag and dtype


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
    """Takes over a group's direct lane. Each future yields the rank at the other end."""

    def __init__(self, group: PeerGroup) -> None:
        self._group = group
        self._lock = threading.RLock()
        self._numbers = itertools.count()
        self._messages: list[_Message] = []
        self._receives: list[_Receive] = []
        self._sends: dict[int, dict[int, Future[int]]] = {}  # by peer and number
        self._envelopes: dict[int, memoryview] = {}  # by peer, until the data follows
        self._lost: dict[int, BaseException] = {}

    def send(self, peer: int, tensor: Tensor, tag: int) -> Future[int]:
        """Send a contiguous tensor."""
        done = Future[int]()
        data = bytes_of(tensor)
        number = next(self._numbers)
        envelope = ENVELOPE.pack(False, number, tag, str(tensor.dtype).encode())
        with self._lock:
            self._listen(peer)
            self._sends[peer][number] = done
            self._fail_hopeless()
            for message in (memoryview(envelope), data):
                self._group.channel.send(peer, message, DIRECT)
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
            listen(
                functools.partial(self._group.channel.receive, peer, None, DIRECT),
                functools.partial(self._read, peer),
                functools.partial(self._lose, peer),  # The peer may simply have finished.
            )

    def _read(self, peer: int, data: memoryview) -> None:
        with self._lock:
            if (envelope := self._envelopes.pop(peer, None)) is None:
                is_receipt, number, *_ = ENVELOPE.unpack(data)
                if is_receipt:
                    self._sends[peer].pop(number).set_result(peer)
                else:
                    self._envelopes[peer] = data
                return
            _, number, tag, dtype = ENVELOPE.unpack(envelope)
            message = _Message(peer, number, tag, dtype.decode(), data)
            if receive := next((each for each in self._receives if each.accepts(message)), None):
                self._receives.remove(receive)
                self._deliver(message, receive)
            else:
                self._messages.append(message)

    def _deliver(self, message: _Message, receive: _Receive) -> None:
        target = receive.target
        num_bytes = len(message.data)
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
        receipt = memoryview(ENVELOPE.pack(True, message.number, 0, b""))
        writing = self._group.channel.send(message.sender, receipt, DIRECT)
        writing.add_done_callback(lambda _: receive.done.set_result(message.sender))

    def _lose(self, peer: int, error: BaseException) -> None:
        with self._lock:
            self._lost[peer] = error
            self._fail_hopeless()

    def _fail_hopeless(self) -> None:
        lost = self._lost.keys()
        hopeless = [(each.done, each.senders) for each in self._receives if each.senders <= lost]
        self._receives = [each for each in self._receives if not each.senders <= lost]
        for peer in lost:
            hopeless += [(done, {peer}) for done in self._sends[peer].values()]
            self._sends[peer].clear()
        for done, peers in hopeless:
            problems = "; ".join(str(self._lost[peer]) for peer in peers)
            done.set_exception(ConnectionError(problems or "there is no other rank"))
