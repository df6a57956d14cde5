"""Holds a run's port for its invitation, until the coordinator's process takes the port over."""

from __future__ import annotations

import os
import socket
import threading
from contextlib import closing, suppress

from coterie.cluster.transport.control.port_forwarder import (
    LOOPBACK,
    RESERVATION_VARIABLE,
    PortForwarder,
    open_listen_socket,
)
from coterie.machine.network.addresses import split_host_port

POLL_S = 0.2


class PortReservation:
    """Forwards the exchanges of codes, and frees the port when `open_listen_socket` requests it."""

    def __init__(self, listen: str) -> None:
        self._forwarder = PortForwarder(open_listen_socket(listen), control_port=0)
        self.endpoint = self._forwarder.endpoint
        self._listener = socket.create_server((LOOPBACK, 0))
        self._listener.settimeout(POLL_S)
        self._closing = threading.Event()
        os.environ[RESERVATION_VARIABLE] = str(self._listener.getsockname()[1])
        self._thread = threading.Thread(target=self._serve, daemon=True)
        self._thread.start()

    def close(self) -> None:
        os.environ.pop(RESERVATION_VARIABLE, None)
        self._closing.set()
        self._thread.join()

    def _serve(self) -> None:
        with self._listener, closing(self._forwarder):
            while not self._closing.is_set():  # A restarted coordinator sends another request.
                with suppress(OSError), self._listener.accept()[0] as connection:
                    self._forwarder.close()
                    connection.sendall(split_host_port(self.endpoint)[1].to_bytes(2))
