"""Reads a ZeroMQ socket's monitor events to find out whether its connection was accepted."""

from __future__ import annotations

import os
import uuid
import weakref
from collections.abc import Callable, Mapping
from enum import Enum, auto
from typing import Any

import zmq
import zmq.utils.monitor

MAX_FAILURES = 3  # After this many failed handshakes in a row, the listener counts as wrong.


class Handshake(Enum):
    """What an event says about the connection."""

    PENDING = auto()
    ACCEPTED = auto()
    KEY_REFUSED = auto()
    WRONG_LISTENER = auto()  # it has another key, or speaks another protocol
    DISCONNECTED = auto()
    RUN_GONE = auto()  # its port has refused for so long that the run cannot exist any more


class HandshakeMonitor:
    """Interprets the events of a client's socket. Poll `socket` to wait for them.

    `on_connection` is called with the file descriptor of each new TCP connection. `close` stops
    the monitor, and so does dropping the last reference to it.
    """

    def __init__(
        self, client: zmq.Socket[Any], on_connection: Callable[[int], None] | None = None
    ) -> None:
        self._on_connection = on_connection
        self.socket: Any = client.get_monitor_socket(
            zmq.EVENT_HANDSHAKE_FAILED_AUTH
            | zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL
            | zmq.EVENT_HANDSHAKE_SUCCEEDED
            | zmq.EVENT_DISCONNECTED
            | (zmq.EVENT_CONNECTED if on_connection else 0),
            # The default address contains a file descriptor, which a closed socket may have had.
            f"inproc://monitor-{uuid.uuid4()}",
        )
        # This view blocks even if the socket is asynchronous.
        self._blocking: zmq.Socket[bytes] = zmq.Socket.shadow(self.socket.underlying)
        self._num_failures = 0  # in a row
        self.close = weakref.finalize(self, _stop, client, self.socket, os.getpid())
        self.close.atexit = False  # Another thread may still use the sockets.

    def read(self) -> Handshake:
        """Read the next event."""
        return self._interpret(zmq.utils.monitor.recv_monitor_message(self._blocking))

    def read_waiting(self) -> list[Handshake]:
        """Read the events that have arrived, without blocking."""
        events = []
        while self._blocking.poll(0):
            events.append(self.read())
        return events

    def _interpret(self, message: Mapping[str, Any]) -> Handshake:
        event = message["event"]
        if event == zmq.EVENT_CONNECTED and self._on_connection is not None:
            self._on_connection(message["value"])
            return Handshake.PENDING
        if event == zmq.EVENT_HANDSHAKE_SUCCEEDED:
            self._num_failures = 0
            return Handshake.ACCEPTED
        if event == zmq.EVENT_DISCONNECTED:
            return Handshake.DISCONNECTED
        if event == zmq.EVENT_HANDSHAKE_FAILED_AUTH:
            return Handshake.KEY_REFUSED
        self._num_failures += 1
        return Handshake.WRONG_LISTENER if self._num_failures == MAX_FAILURES else Handshake.PENDING


def _stop(client: zmq.Socket[Any], events: zmq.Socket[Any], owner_pid: int) -> None:
    # The order matters. An event that has no reader blocks the context's I/O thread for ever, and
    # with it all other sockets of that context (zeromq/libzmq#3575).
    if os.getpid() == owner_pid and not client.closed:
        client.disable_monitor()
    events.close(linger=0)
