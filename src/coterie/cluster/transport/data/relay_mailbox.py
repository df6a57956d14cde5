"""Sends and receives messages in chunks, reliably and in order, without opening a connection.

Order is kept for each channel between two peers. A `Window` limits the unacknowledged chunks to
a peer, which bounds all queues on the way. Chunks are kept until they are acknowledged, and
sent again after either end has reconnected, so that a short disconnection loses nothing.
"""

from __future__ import annotations

import contextlib
import secrets
import socket
import threading
import time
from collections import Counter, defaultdict, deque
from collections.abc import Callable

from coterie.cluster.transport.control.channel import Inbox
from coterie.cluster.transport.data.relay_chunks import (
    ACK,
    CHUNK,
    DISCARDED,
    MAX_MESSAGE_BYTES,
    NACK,
    PEER_JOINED,
    MessageChunk,
    RoundRobinQueue,
    split_message,
)
from coterie.cluster.transport.data.relay_window import MAX_WINDOW, Window
from coterie.errors import Aborted, TrainingError


class _SendBuffer:
    """Chunks to send, and chunks that were sent but not acknowledged."""

    def __init__(self) -> None:
        self.waiting = RoundRobinQueue()
        self.urgent: deque[MessageChunk] = deque()  # acknowledgements and repetitions
        self._in_flight: dict[tuple[str, int, int], MessageChunk] = {}
        self._num_in_flight: Counter[str] = Counter()
        self._windows = defaultdict[str, Window](Window)
        self._sent_s: dict[tuple[str, int, int], float] = {}

    def next_chunk(self) -> MessageChunk | None:
        if self.urgent:
            return self.urgent.popleft()
        chunk = self.waiting.take(lambda peer: self._num_in_flight[peer] < self._windows[peer].size)
        if chunk is None:
            return None
        self._num_in_flight[chunk.peer] += 1
        self._in_flight[chunk.key], self._sent_s[chunk.key] = chunk, time.monotonic()
        return self._with_previous(chunk)

    def _with_previous(self, chunk: MessageChunk) -> MessageChunk:
        if chunk.chunk_number:
            return chunk  # within a message the chunk number keeps the order
        earlier = (other for other in self._in_flight.values() if chunk.follows(other))
        return chunk._replace(previous_id=max((other.message_id for other in earlier), default=0))

    def on_answer(self, answer: MessageChunk) -> None:
        chunk = self._in_flight.get(answer.key)
        if chunk is None or (
            answer.kind == NACK and any(chunk.follows(other) for other in self._in_flight.values())
        ):
            return  # it will be sent again, after the missing one
        del self._in_flight[answer.key]
        delay_s = time.monotonic() - self._sent_s.pop(answer.key)
        self._windows[chunk.peer].acknowledge(delay_s, self._num_in_flight[chunk.peer])
        self._num_in_flight[chunk.peer] -= 1

    def resend(self, is_affected: Callable[[str], bool]) -> None:
        for peer in filter(is_affected, list(self._windows)):  # The path may be another one now.
            del self._windows[peer]
        kept = [chunk for chunk in self.urgent if chunk.kind >= ACK or not is_affected(chunk.peer)]
        lost = [chunk for chunk in self._in_flight.values() if is_affected(chunk.peer)]
        self.urgent = deque([*kept, *map(self._with_previous, lost)])

    def drop(self, is_unwanted: Callable[[str], bool]) -> None:
        self.waiting.drop(lambda _, channel: is_unwanted(channel))
        for key, chunk in self._in_flight.items():
            if is_unwanted(chunk.channel):  # the receiver still has to count it
                self._in_flight[key] = chunk._replace(kind=DISCARDED, payload=b"")


class _ReceiveBuffer:
    """Received messages: incomplete ones, and complete ones by channel in order of arrival."""

    def __init__(self) -> None:
        self.complete: dict[str, deque[tuple[str, bytes]]] = {}
        self.oldest_version = 0
        self._partial: dict[tuple[str, int], tuple[str, list[bytes]]] = {}
        self._finished_ids: dict[str, deque[int]] = {}  # the latest of each peer

    def add_chunk(self, chunk: MessageChunk) -> int:
        """Add a chunk, and return the acknowledgement to send: ACK or NACK."""
        key = (chunk.peer, chunk.message_id)
        finished = self._finished_ids.setdefault(chunk.peer, deque(maxlen=8 * MAX_WINDOW))
        if chunk.kind == DISCARDED or 0 <= _version_of(chunk.channel) < self.oldest_version:
            self._partial.pop(key, None)
            finished.append(chunk.message_id)
        if chunk.message_id in finished:
            return ACK  # a repetition, or no longer needed
        lacks_previous = (
            chunk.previous_id and chunk.previous_id not in finished and not chunk.chunk_number
        )
        if lacks_previous or chunk.chunk_number > len(self._partial.get(key, ("", []))[1]):
            return NACK
        _, chunks = self._partial.setdefault(key, (chunk.channel, []))
        if chunk.chunk_number == len(chunks):
            chunks.append(bytes(chunk.payload))
            if chunk.is_last:
                del self._partial[key]
                finished.append(chunk.message_id)
                self.deliver(chunk.peer, chunk.channel, b"".join(chunks))
        return ACK

    def deliver(self, origin: str, channel: str, data: bytes) -> None:
        self.complete.setdefault(channel, deque()).append((origin, data))

    def find(self, channel: str, origin: str) -> tuple[str, bytes] | None:
        messages = self.complete.get(channel, ())
        return next((message for message in messages if origin in ("", message[0])), None)

    def num_chunks(self, channel: str, origin: str) -> int:
        """Count the chunks of incomplete messages, which show that a sender is alive."""
        partial = self._partial.items()
        return sum(len(c) for (o, _), (ch, c) in partial if ch == channel and origin in ("", o))

    def drop_old_sessions(self, peer: str, session: int) -> None:
        for origin, message_id in list(self._partial):
            if origin == peer and message_id >> 32 != session >> 32:
                del self._partial[origin, message_id]

    def drop(self, is_unwanted: Callable[[str], bool]) -> None:
        self.complete = {ch: m for ch, m in self.complete.items() if not is_unwanted(ch)}
        for (origin, message_id), (channel, _) in list(self._partial.items()):
            if is_unwanted(channel):
                del self._partial[origin, message_id]
                self._finished_ids[origin].append(message_id)  # so its other chunks are ignored


class Mailbox:
    """Sends messages to peers and receives theirs, from any thread."""

    def __init__(self, me: str, inbox: Inbox) -> None:
        self.me = me
        self.lost_reason = ""  # why no message can arrive now, if so
        self.sent_bytes = self.received_bytes = 0  # with headers, without those of ZeroMQ
        self._inbox = inbox
        self._lock = threading.Lock()
        self._outgoing = _SendBuffer()
        self._incoming = _ReceiveBuffer()
        self._session = secrets.randbits(32) << 32
        self._num_messages = 0
        self._is_closing = False
        self._wakeup_reader, self._wakeup_writer = socket.socketpair()
        self._wakeup_reader.setblocking(False)
        self._wakeup_writer.setblocking(False)

    def send_message(self, to: str, channel: str, data: bytes | bytearray | memoryview) -> None:
        """Queue a message and return at once. It is held until its peer has connected."""
        if len(data) > MAX_MESSAGE_BYTES:
            raise TrainingError(
                f"A message of {len(data)} bytes exceeds the limit of {MAX_MESSAGE_BYTES}. "
                "Compress the updates with a codec."
            )
        data = bytes(data)  # a copy, unless it is immutable already
        with self._lock:
            self._num_messages += 1
            if to == self.me:
                self._incoming.deliver(to, channel, data)
            else:
                for chunk in split_message(to, channel, self._session + self._num_messages, data):
                    self._outgoing.waiting.put(chunk)
        self._inbox.notify() if to == self.me else self._wake_up()

    def receive_message(
        self, channel: str, origin: str = "", timeout_s: float | None = None
    ) -> tuple[str, bytes]:
        """Wait for the next message, and return its origin and its data.

        Raises Aborted if an urgent message arrives first, if the server cannot be reached, or if no
        part of a message arrives for `timeout_s`.
        """
        num_chunks = 0
        while not self._inbox.wait(lambda: self._can_receive(channel, origin), timeout_s):
            with self._lock:
                before, num_chunks = num_chunks, self._incoming.num_chunks(channel, origin)
            if self._inbox.has_urgent():
                raise Aborted("the membership has changed")
            if num_chunks == before:
                sender = origin or "any peer"
                raise Aborted(f"no message from {sender} on {channel} for {timeout_s:g} s")
        with self._lock:
            message = self._incoming.find(channel, origin)
            if message is None:
                raise Aborted(self.lost_reason or "the message was discarded")
            self._incoming.complete[channel].remove(message)
            if not self._incoming.complete[channel]:
                del self._incoming.complete[channel]
        return message

    def await_message(self, channel: str, timeout_s: float) -> bool:
        """Wait for a message as long as data flows, because a slow link may need a long time.

        Returns:
            False if an urgent order arrives, or if nothing was sent or received for `timeout_s`.
        """
        num_bytes = -1
        while not self._inbox.wait(lambda: self.has_message(channel), timeout_s):
            previous, num_bytes = num_bytes, self.sent_bytes + self.received_bytes
            if num_bytes == previous or self._inbox.has_urgent():
                return False
        return True

    def has_message(self, channel: str, origin: str = "") -> bool:
        """Return whether a complete message has arrived."""
        with self._lock:
            return self._incoming.find(channel, origin) is not None

    def discard(self, prefix: str) -> None:
        """Discard messages to and from channels with this prefix."""
        self._discard_where(lambda channel: channel.startswith(prefix))

    def _discard_older(self, group_version: int) -> None:
        self._incoming.oldest_version = group_version  # first: chunks may arrive meanwhile
        self._discard_where(lambda channel: 0 <= _version_of(channel) < group_version)

    def _discard_where(self, is_unwanted: Callable[[str], bool]) -> None:
        with self._lock:
            self._outgoing.drop(is_unwanted)
            self._incoming.drop(is_unwanted)

    def _can_receive(self, channel: str, origin: str) -> bool:
        return bool(self.lost_reason) or self.has_message(channel, origin)

    def _next_chunk(self) -> MessageChunk | None:
        with self._lock:
            return self._outgoing.next_chunk()

    def _on_chunk(self, chunk: MessageChunk) -> None:
        with self._lock:
            if chunk.kind in (ACK, NACK):
                self._outgoing.on_answer(chunk)
            elif chunk.kind == PEER_JOINED:
                self._incoming.drop_old_sessions(chunk.peer, chunk.message_id)
                self._outgoing.resend(lambda peer: chunk.peer in (peer, self.me))
            else:
                answer = self._incoming.add_chunk(chunk)
                self._outgoing.urgent.append(
                    MessageChunk(answer, chunk.peer, "", chunk.message_id, chunk.chunk_number)
                )
        if chunk.kind == CHUNK and chunk.is_last:
            self._inbox.notify()  # outside the lock, which a waiting thread takes in its condition

    def _wake_up(self) -> None:
        with contextlib.suppress(OSError):  # full, so it wakes anyway; or closed
            self._wakeup_writer.send(b"!")

    def _clear_wakeup(self) -> None:
        with contextlib.suppress(BlockingIOError):
            while self._wakeup_reader.recv(4096):
                continue

    def _stop(self, thread: threading.Thread) -> None:
        self._is_closing = True
        self._wake_up()
        if thread.ident is not None:
            thread.join()  # ZeroMQ may abort the process if a socket is closed while in use
        for end in (self._wakeup_reader, self._wakeup_writer):
            end.close()


def group_channel(group_version: int, serial: int) -> str:
    """Return the channel of one message between two agents of a group.

    >>> group_channel(3, 17)
    'group-3/17'
    """
    return f"group-{group_version}/{serial}"


def _version_of(channel: str) -> int:
    """Return the group version in a channel's name, or -1."""
    number = channel.removeprefix("group-").partition("/")[0]
    return int(number) if channel.startswith("group-") and number.isdecimal() else -1
