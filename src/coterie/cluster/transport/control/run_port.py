"""A run's one public port, with the socket of its main channel behind it."""

from __future__ import annotations

import socket
from collections.abc import Callable
from contextlib import suppress

import zmq

from coterie.cluster.transport.connection import multicast
from coterie.cluster.transport.connection.channels import Channel
from coterie.cluster.transport.connection.sockets import Listener
from coterie.cluster.transport.control.port_forwarder import PortForwarder, open_listen_socket
from coterie.machine.network.addresses import (
    borrowed_socket,
    format_host_port,
    is_loopback,
    split_host_port,
)

MAX_UNREAD_BYTES = 32 << 20  # A client has to wait while it is this far ahead of the reader.


class RunPort:
    """Listens on HOST:PORT for the holders of known keys, and lets them find it after a move."""

    def __init__(
        self,
        listen: str,
        channel: Channel,
        secret: bytes,
        is_known: Callable[[bytes], bool],
        **options: int,
    ) -> None:
        listen_socket = open_listen_socket(listen)
        # A client that has to wait for the reader cannot respond to pings.
        self._listener = Listener(
            zmq.Context(), channel, secret, is_known, heartbeat_timeout=0, **options
        )
        self.socket: zmq.Socket[bytes] = self._listener.socket
        self.forwarder = PortForwarder(listen_socket, self._listener.port, MAX_UNREAD_BYTES)
        host, self._port = split_host_port(self.forwarder.endpoint)
        self._advertisement = None
        if multicast.is_discovery_allowed() and not is_loopback(host):
            self._advertisement = multicast.RunAdvertisement(
                zmq.curve_public(secret), self._port, self.forwarder.addresses.current
            )

    def endpoints(self) -> tuple[str, ...]:
        """Return the endpoints at which other machines can reach this port now."""
        hosts = self.forwarder.addresses.current()
        return tuple(format_host_port(host, self._port) for host in hosts if not is_loopback(host))

    def receive(self) -> list[zmq.Frame] | None:
        """Return the next sender's identity and its frames, or None if no message waits."""
        try:
            frames = self.socket.recv_multipart(zmq.NOBLOCK, copy=False)
        except zmq.Again:
            self.forwarder.mark_drained()
            return None
        with (
            suppress(OSError, zmq.ZMQError),  # The connection is gone.
            borrowed_socket(int(frames[-1].get(zmq.SRCFD))) as source,
        ):
            if source.family == socket.AF_INET:
                self.forwarder.mark_read(source.getpeername()[1], frames[0].bytes)
        return frames

    def close(self) -> None:
        """Send what is queued, then close the port."""
        if self._advertisement is not None:
            self._advertisement.close()
        self._listener.close()
        self.forwarder.close()
