"""Threads that prepare the inputs of later rows while a device computes, in bounded memory.

Workers never change a result. If they cannot deliver one, its reader computes it on its own
thread, which also raises the errors.
"""

from __future__ import annotations

import heapq
import itertools
import threading
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from coterie.tasks.inputs.workers import POLL_S

MAX_HELD_BYTES = 256 << 20  # Each worker may exceed this by the one result that it is computing.
CLOSE_S = 1.0  # Ctrl-C does not wait until a long recording is decoded.
PIXEL_BYTES = 4  # of a decoded image in Pillow

Decode = Callable[[Any], Any]


@dataclass(order=True)
class Pending:
    """Work for the row at `position`. Its result can be taken once."""

    position: int
    number: int
    work: Callable[[], Any] = field(compare=False)
    workers: ReadAhead = field(compare=False)
    value: Any = field(default=None, compare=False)
    num_bytes: int = field(default=0, compare=False)
    is_done: bool = field(default=False, compare=False)

    def result(self) -> Any:
        """Wait for the result, or compute it here if no worker delivers it."""
        value = self.workers.take(self)
        return self.work() if value is None else value


class ReadAhead:
    """Runs work in the order of its rows, and pauses while the results take too much memory.

    >>> workers = ReadAhead(2)
    >>> workers.submit(0, "text".upper).result(), workers.close()
    ('TEXT', None)
    """

    def __init__(self, num_workers: int) -> None:
        self.held_bytes = 0
        self._waiting: list[Pending] = []
        self._numbers = itertools.count()
        self._needed = -1  # the position for which the reader waits
        self._is_closed = False
        self._changed = threading.Condition()
        self._threads = [
            threading.Thread(target=self._work, name=f"input_{number}", daemon=True)
            for number in range(num_workers)
        ]
        for thread in self._threads:
            thread.start()

    def submit(self, position: int, work: Callable[[], Any]) -> Pending:
        """Begin work that draws no random numbers, and that may run on several threads at once."""
        with self._changed:
            pending = Pending(position, next(self._numbers), work, self)
            heapq.heappush(self._waiting, pending)
            self._changed.notify_all()
        return pending

    def take(self, pending: Pending) -> Any:
        """Wait for a result, and return None if its work has failed or was discarded."""
        with self._changed:
            while not (pending.is_done or self._is_closed):
                self._needed = pending.position
                self._changed.notify_all()
                self._changed.wait(POLL_S)
            value = pending.value
            self.discard(pending)
        return value

    def discard(self, pending: Pending) -> None:
        """Free a result, or cancel its work."""
        with self._changed:
            if self.held_bytes >= MAX_HELD_BYTES:
                self._changed.notify_all()
            self.held_bytes -= pending.num_bytes
            pending.value = None
            pending.num_bytes = 0
            pending.is_done = True

    def close(self) -> None:
        """End the workers."""
        with self._changed:
            self._is_closed = True
            self._waiting.clear()
            self._changed.notify_all()
        deadline_s = time.monotonic() + CLOSE_S
        for thread in self._threads:
            thread.join(max(0.0, deadline_s - time.monotonic()))

    def _work(self) -> None:
        while pending := self._next():
            self._run(pending)

    def _next(self) -> Pending | None:
        with self._changed:
            while not self._is_closed:
                if not self._may_begin():
                    self._changed.wait()
                elif not (pending := heapq.heappop(self._waiting)).is_done:
                    return pending
        return None

    def _may_begin(self) -> bool:
        if not self._waiting:
            return False
        return self.held_bytes < MAX_HELD_BYTES or self._waiting[0].position <= self._needed

    def _run(self, pending: Pending) -> None:
        try:
            value = pending.work()
            num_bytes = _num_bytes(value)
        except BaseException:  # A tokenizer's panic is no `Exception`. The reader repeats the work.
            value = None
            num_bytes = 0
        with self._changed:
            if not pending.is_done:
                pending.value = value
                pending.num_bytes = num_bytes
                pending.is_done = True
                self.held_bytes += num_bytes
            self._changed.notify_all()


def _num_bytes(value: Any) -> int:
    if isinstance(value, Mapping):
        return sum(map(_num_bytes, value.values()))
    if hasattr(value, "nbytes"):
        return int(value.nbytes)
    return int(getattr(value, "width", 0) * getattr(value, "height", 0) * PIXEL_BYTES)


@dataclass(frozen=True, eq=False)
class Decoding:
    """Stands for a file among a model's inputs while a worker decodes it."""

    raw: Any
    decode: Decode
    pending: Pending


def decoded(decode: Decode, cell: Any) -> Any:
    """Decode a file, unless a worker has done so with the same function.

    >>> decoded(bytes.decode, b"text")
    'text'
    """
    if not isinstance(cell, Decoding):
        return decode(cell)
    return cell.pending.result() if cell.decode == decode else decode(cell.raw)
