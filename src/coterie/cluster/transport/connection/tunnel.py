"""Connects a ZeroMQ socket to a service behind a run's port.

ZeroMQ has a SOCKS5 client of its own, but libzmq 4.3.5 aborts the process if that is closed after
a failed attempt. So the socket connects to this tunnel on loopback, which asks for the service and
then copies the encrypted bytes.
"""

from __future__ import annotations

import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress

from coterie.cluster.transport.connection import socks
from coterie.cluster.transport.connection.silence import RUN_SILENCE_S
from coterie.cluster.transport.connection.sockets import LOOPBACK
from coterie.machine.network.addresses import dialable_host, endpoint_of, split_host_port

# Each call has to wait for the interpreter lock, so calls block and move as much as they can.
COPY_BYTES = 1 << 20
RETRY_S = 0.2
GRANT_TIMEOUT_S = 20.0  # The run's port waits 15 s for a service that is starting.
DRAIN_TIMEOUT_S = 10.0  # for the run to close its end after ZeroMQ has


class Tunnel:
    """Leads to a service at one endpoint. `prepare` receives each new connection to the run."""

    def __init__(
        self, endpoint: str, service: str, prepare: Callable[[socket.socket], object]
    ) -> None:
        host, port = split_host_port(endpoint)
        self._run_address = (dialable_host(host), port)
        self._service = service
        self._prepare = prepare
        self._listener = socket.create_server((LOOPBACK, 0))
        self.endpoint = endpoint_of(self._listener)
        self._open: set[socket.socket] = set()
        self._closing = threading.Event()
        threading.Thread(target=self._accept, name="tunnel", daemon=True).start()

    def close(self, linger_s: float = 0.0) -> None:
        """Close all connections, after waiting up to `linger_s` for them to end by themselves."""
        self._closing.set()
        with suppress(OSError):  # Only a connection wakes `accept` on every system.
            socket.create_connection(split_host_port(self.endpoint), RETRY_S).close()
        deadline_s = time.monotonic() + linger_s
        while self._open and time.monotonic() < deadline_s:
            time.sleep(0.005)
        _shut_down(*list(self._open))

    def _accept(self) -> None:
        with self._listener:
            while not self._closing.is_set():
                try:
                    local, _ = self._listener.accept()
                    threading.Thread(target=self._serve, args=(local,), daemon=True).start()
                except OSError, RuntimeError:  # It is out of descriptors, or it is exiting.
                    self._closing.wait(RETRY_S)

    def _serve(self, local: socket.socket) -> None:
        """Keep the client waiting until the run responds: closing would look like a wrong key."""
        with local:
            while not self._closing.is_set():
                try:
                    remote = self._connect()
                except OSError, UnicodeError:
                    self._closing.wait(RETRY_S)
                    continue
                with remote, suppress(OSError, RuntimeError):
                    self._copy_both_ways(local, remote)
                return

    def _connect(self) -> socket.socket:
        remote = socket.create_connection(self._run_address, RUN_SILENCE_S)
        try:
            remote.settimeout(GRANT_TIMEOUT_S)
            socks.request_service(remote, self._service)
        except OSError:
            remote.close()
            raise
        return remote

    def _copy_both_ways(self, local: socket.socket, remote: socket.socket) -> None:
        self._open |= (ends := {local, remote})
        try:
            if self._closing.is_set():
                return
            for end in ends:
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            remote.settimeout(None)
            self._prepare(remote)
            incoming = threading.Thread(target=_copy, args=(remote, local), daemon=True)
            incoming.start()
            _copy(local, remote)
            incoming.join(DRAIN_TIMEOUT_S)
            _shut_down(*ends)
            incoming.join()
        finally:
            self._open -= ends


def _copy(source: socket.socket, sink: socket.socket) -> None:
    buffer = memoryview(bytearray(COPY_BYTES))
    with suppress(OSError):
        while num_bytes := source.recv_into(buffer):
            sink.sendall(buffer[:num_bytes])
    with suppress(OSError):  # The other direction may still hold the run's last message.
        sink.shutdown(socket.SHUT_WR)


def _shut_down(*connections: socket.socket) -> None:
    for connection in connections:
        with suppress(OSError):
            connection.shutdown(socket.SHUT_RDWR)
