"""What both ends of the fetch channel share: the message format, and a thread for the socket."""

from __future__ import annotations

import socket
import threading
import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Literal

import zmq
from pydantic import BaseModel

from coterie.cluster.transport.connection.dialer import TICK_S
from coterie.errors import CoterieError

FRAME_BYTES = 1 << 18  # A ping has to wait for the frame that is being sent.


class FetchError(CoterieError):
    """A request has failed."""


class ProviderUnavailable(FetchError):
    """The run does not provide the service, or it cannot be reached."""


class Header(BaseModel, frozen=True):
    """The first frame of a message. The other frames are its body."""

    kind: Literal["request", "response", "error", "unavailable"]
    number: int = 0
    service: str = ""


def to_frames(header: Header, body: bytes = b"") -> list[Any]:
    """Return the frames of a message."""
    view = memoryview(body)
    parts = (view[start : start + FRAME_BYTES] for start in range(0, len(view), FRAME_BYTES))
    return [header.model_dump_json().encode(), *parts]


def join_body(frames: list[zmq.Frame]) -> bytes:
    """Return the body that `to_frames` has split."""
    return b"".join(frame.buffer for frame in frames)


class Endpoint(ABC):
    """Uses a socket from one thread only, because ZeroMQ sockets are not thread-safe."""

    def __init__(self, zmq_socket: zmq.Socket[bytes]) -> None:
        self._socket = zmq_socket
        self._readers: dict[Any, Callable[[], None]] = {self._socket: self._on_message}
        self._calls = deque[Callable[[], object]]()
        self._wakeup_reader, self._wakeup_writer = socket.socketpair()
        self._wakeup_writer.setblocking(False)
        self._is_closed = False
        self._thread = threading.Thread(target=self._run, name="fetch", daemon=True)

    def close(self) -> None:
        """Disconnect. Calling it again does nothing."""
        if self._is_closed:
            return
        self._is_closed = True
        self._call_soon(lambda: None)
        self._thread.join()
        self._on_close()
        self._disconnect()
        self._wakeup_reader.close()
        self._wakeup_writer.close()

    def _call_soon(self, call: Callable[[], object]) -> None:
        self._calls.append(call)
        with suppress(OSError):  # The thread has been woken already, or it has ended.
            self._wakeup_writer.send(b"\0")

    def _run(self) -> None:
        readers = {self._wakeup_reader.fileno(): self._run_calls, **self._readers}
        poller = zmq.Poller()
        next_tick_s = 0.0
        for source in readers:
            poller.register(source, zmq.POLLIN)
        while not self._is_closed:
            for source, _ in poller.poll(int(1000 * TICK_S)):
                readers[source]()
            if time.monotonic() >= next_tick_s:
                next_tick_s = time.monotonic() + TICK_S
                self._on_tick()

    def _run_calls(self) -> None:
        self._wakeup_reader.recv(4096)
        while self._calls:
            self._calls.popleft()()

    @abstractmethod
    def _on_message(self) -> None: ...

    def _on_tick(self) -> None:
        return

    @abstractmethod
    def _on_close(self) -> None: ...

    @abstractmethod
    def _disconnect(self) -> None: ...
