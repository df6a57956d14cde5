"""Ordered streams of messages between two peers, with flow control. Nothing here does I/O.

A sender may be one window ahead of what its receiver has taken, so a message needs no request, and
a receiver that is still computing holds a bounded number of bytes.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass, field
from functools import partial
from typing import Any

CHUNK_OVERHEAD_BYTES = 256  # counts against the window, which thereby limits empty messages too
MIN_WINDOW_BYTES, MAX_WINDOW_BYTES = 1 << 17, 1 << 25  # The larger fills 1 Gbit/s at 250 ms.

# Futures complete only after the links' lock is released, because their callbacks may need it.
Completions = list[Callable[[], object]]
Target = memoryview | int | None  # a buffer, or the size of a new one, or None for any size


class PeerLost(ConnectionError):
    """A peer has closed a channel, or its connection has ended."""


class PeerSilent(PeerLost):
    """Nothing has arrived from a peer for too long, or no connection to it could be opened."""

    def __init__(self, peer: str, problem: str) -> None:
        super().__init__(f"{peer} {problem}")
        self.peer = peer


def window_bytes(num_peers: int) -> int:
    """Return how far each peer may send ahead. The peers of a group share one budget."""
    return max(MIN_WINDOW_BYTES, MAX_WINDOW_BYTES // max(1, num_peers))


@dataclass(slots=True)
class _Transfer:
    done: Future[Any]
    data: Target
    position: int = 0


class Stream:
    """Both directions of one lane between two peers."""

    def __init__(self, completions: Completions) -> None:
        self._completions = completions
        self._sends = deque[_Transfer]()
        self._receives = deque[_Transfer]()
        self._chunks = deque[tuple[int, memoryview]]()  # each with the size of its message
        self._sent_bytes = self._taken_bytes = self._granted_bytes = 0
        self._awaited_bytes = 0  # that the receives still lack, as far as it is known
        self.limit_bytes = 0  # what the receiver has granted

    @property
    def is_waiting(self) -> bool:
        """Whether a send or a receive is unfinished."""
        return bool(self._sends or self._receives)

    @property
    def is_receiving(self) -> bool:
        """Whether a receive is unfinished."""
        return bool(self._receives)

    @property
    def is_within_message(self) -> bool:
        """Whether a receive has taken a part of its message."""
        return bool(self._receives and self._receives[0].position)

    def add_send(self, data: memoryview, done: Future[None]) -> None:
        """Queue a message."""
        self._sends.append(_Transfer(done, data))

    def next_chunk(self, max_bytes: int, window: int) -> tuple[int, memoryview] | None:
        """Return the size of the next message and its next chunk, if that may be sent now."""
        if not self._sends or self._sent_bytes >= max(window, self.limit_bytes):
            return None
        send = self._sends[0]
        assert isinstance(send.data, memoryview)
        return len(send.data), send.data[send.position : send.position + max_bytes]

    def mark_sent(self, size: int, num_bytes: int) -> None:
        """Record that the chunk from `next_chunk` has been copied."""
        self._sent_bytes += num_bytes + CHUNK_OVERHEAD_BYTES
        self._sends[0].position += num_bytes
        if self._sends[0].position == size:
            self._completions.append(partial(self._sends.popleft().done.set_result, None))

    def add_receive(self, target: Target, done: Future[memoryview]) -> None:
        """Queue a receive."""
        self._receives.append(_Transfer(done, target))
        self._awaited_bytes += len(target) if isinstance(target, memoryview) else target or 0
        self._match()

    def add_chunk(self, size: int, chunk: memoryview) -> None:
        """Take the next chunk of a message of this size."""
        self._chunks.append((size, chunk))
        self._match()

    def grant(self, window: int, max_window: int) -> int:
        """Return a new limit for the sender, or 0 if that is not worth a message."""
        limit_bytes = self._taken_bytes + max(window, min(self._awaited_bytes, max_window))
        if limit_bytes - max(window, self._granted_bytes) < window // 4:
            return 0
        self._granted_bytes = limit_bytes
        return limit_bytes

    def fail(self, make_error: Callable[[], Exception]) -> None:
        """Fail the unfinished transfers, whose buffers are never touched again."""
        if self.is_within_message:  # The rest of that message must not pass for another one.
            self._chunks.clear()
        for transfer in (*self._sends, *self._receives):
            self._completions.append(partial(transfer.done.set_exception, make_error()))
        self._sends.clear()
        self._receives.clear()

    def _match(self) -> None:
        while self._chunks and self._receives:
            (size, chunk), receive = self._chunks.popleft(), self._receives[0]
            end = receive.position + len(chunk)
            if receive.data is None:
                receive.data, self._awaited_bytes = size, self._awaited_bytes + size
            expected = receive.data if isinstance(receive.data, int) else len(receive.data)
            if size != expected or end > size:
                self._chunks.clear()
                raise ValueError(f"has sent {size} bytes instead of {expected}")
            if isinstance(receive.data, int):
                receive.data = chunk if end == size else memoryview(bytearray(size))
            if receive.data is not chunk:
                receive.data[receive.position : end] = chunk
            receive.position = end
            self._taken_bytes += len(chunk) + CHUNK_OVERHEAD_BYTES
            self._awaited_bytes -= len(chunk)
            if end == size:
                self._receives.popleft()
                self._completions.append(partial(receive.done.set_result, receive.data))


@dataclass(eq=False)
class Conversation:
    """The streams of one channel with one peer. It may begin before this side has opened it."""

    number: int
    completions: Completions
    window_bytes: int = MAX_WINDOW_BYTES
    peer: str = ""  # for errors; it is empty until this side has opened the channel
    streams: dict[int, Stream] = field(default_factory=dict)
    is_used: bool = False  # whether a chunk or a grant has travelled
    problem: str = ""  # why it has ended
    is_silent: bool = False
    unconnected_s: float = 0.0  # for how long it has waited for a connection

    def stream(self, lane: int) -> Stream:
        """Return the stream of a lane, and create it on first use."""
        if lane not in self.streams:
            self.streams[lane] = Stream(self.completions)
        return self.streams[lane]

    def end(self, problem: str, is_silent: bool = False) -> None:
        """Fail all transfers. Messages that have arrived completely can still be received."""
        if not self.problem:
            self.problem = problem
            self.is_silent = is_silent
        for stream in self.streams.values():
            stream.fail(self._error)

    def _error(self) -> PeerLost:
        if self.is_silent:
            return PeerSilent(self.peer, self.problem)
        return PeerLost(f"{self.peer} {self.problem}")
