"""Keeps a client connected to a run, through outages and changes of either side's address."""

from __future__ import annotations

import socket
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import zmq

from coterie.cluster.transport.connection import sockets, tcp
from coterie.cluster.transport.connection.channels import Channel
from coterie.cluster.transport.connection.handshake import Handshake, HandshakeMonitor
from coterie.cluster.transport.connection.locator import Locator
from coterie.cluster.transport.connection.silence import RUN_SILENCE_S, read_tcp_state
from coterie.cluster.transport.connection.tunnel import Tunnel
from coterie.cluster.transport.connection.zero_copy import send_without_copy
from coterie.machine.limits.file_limit import limit_unsent_bytes
from coterie.machine.network.addresses import borrowed_socket, is_own_address

RECONNECT_MS = 200
TICK_S = 0.25
SUSPECT_S = 2.0  # After this silence, the search begins while the connection is still kept.
HANDSHAKE_ROUND_TRIPS = 3  # of the greeting and of CURVE


class Dialer:
    """A DEALER socket that reconnects for as long as its run may exist.

    The thread that uses `socket` calls `update` when `monitor` is readable, and soon after
    `next_check_s`. Messages that are under way when a connection breaks may be lost.
    `server_public` is the key of a service that does not have the run's.
    """

    def __init__(
        self,
        context: zmq.Context[Any],
        channel: Channel,
        locator: Locator,
        identity: bytes,
        server_public: bytes = b"",
    ) -> None:
        self.locator = locator
        self._channel = channel
        self.is_connected = False
        self.num_connections = 0
        self.round_trip_s = 0.0
        self.socket = dealer = sockets.make_socket(context, zmq.DEALER, channel)
        key = locator.key
        sockets.use_client_keys(dealer, server_public or key.server_public, key.agent_secret)
        dealer.identity = identity
        dealer.reconnect_ivl = RECONNECT_MS
        dealer.connect_timeout = int(1000 * RUN_SILENCE_S)  # TCP alone retries ever more rarely.
        self._service = "" if locator.is_direct else channel.service
        if self._service:
            dealer.handshake_ivl = 0  # The tunnel keeps it waiting while the run is unreachable.
        self._handshakes = HandshakeMonitor(dealer, None if self._service else self._on_descriptor)
        self.monitor = self._handshakes.socket
        self._tunnel: Tunnel | None = None
        self._connection: tuple[int, Any] | None = None  # its descriptor and its own address
        self._opened_s = self.next_check_s = 0.0
        self._is_refused = self._was_gone = self._is_suspect = False
        self._dial()
        locator.refused_limit_s = max(locator.refused_limit_s, channel.refused_s)
        locator.add(self)

    @property
    def is_responsive(self) -> bool:
        return self.is_connected and not self._is_suspect

    def update(self) -> list[Handshake]:
        """Repair the connection if necessary, and return what has happened since the last call."""
        events = [self._record(event) for event in self._handshakes.read_waiting()]
        if time.monotonic() >= self.next_check_s:
            self.next_check_s = time.monotonic() + TICK_S
            events += [] if self._is_refused else map(self._record, self._check())
        return [event for event in events if event is not Handshake.PENDING]

    def send(self, frames: Sequence[Any], copies: bool = False) -> None:
        """Queue a message without blocking. It is discarded if the key was refused."""
        with suppress(zmq.Again):
            if copies:
                self.socket.send_multipart(frames, zmq.NOBLOCK)
            else:
                send_without_copy(self.socket, frames, zmq.NOBLOCK)

    def close(self, delivers: bool = True) -> None:
        """Disconnect, by default after sending what is queued."""
        self.locator.remove(self)
        self._handshakes.close()
        self.socket.close(linger=sockets.LINGER_MS if delivers else 0)
        if self._tunnel is not None:
            self._tunnel.close(sockets.LINGER_MS / 1000 if delivers else 0.0)

    def _record(self, event: Handshake) -> Handshake:
        if event is Handshake.ACCEPTED:
            self.is_connected = True
            self._is_suspect = False
            self.num_connections += 1
            self.round_trip_s = (time.monotonic() - self._opened_s) / HANDSHAKE_ROUND_TRIPS
            self._is_broken()  # The kernel's round trip is more exact.
            self.locator.record_contact(known[1][0] if (known := self._connection) else "")
        elif event is Handshake.DISCONNECTED:
            self.is_connected, self._dialed_s = False, time.monotonic()
            self._is_suspect = False
            if not self._service:  # A tunnel may have reported its next connection already.
                self._connection = None
        elif event is Handshake.KEY_REFUSED:
            self._is_refused = True
        return event

    def _check(self) -> list[Handshake]:
        if self._is_broken() or (self._is_suspect and self._endpoint != self.locator.endpoint):
            self._redial()
            return [Handshake.DISCONNECTED]
        was_gone, self._was_gone = self._was_gone, self.locator.is_gone and not self.is_connected
        if self._was_gone and not was_gone:
            return [Handshake.RUN_GONE]
        # An attempt that has begun during an outage may wait for seconds before TCP repeats it.
        is_stale = bool(self._service) and self.locator.found_s > self._dialed_s
        if not self.is_connected and (is_stale or self._endpoint != self.locator.endpoint):
            self._redial()
        return []

    def _is_broken(self) -> bool:
        if (known := self._connection) is None:
            return False
        descriptor, own_address = known
        with suppress(OSError), borrowed_socket(descriptor) as connection:
            # ZeroMQ may have closed the descriptor, and another socket may have its number.
            if connection.getsockname() == own_address and (state := read_tcp_state(connection)):
                self.round_trip_s = state.round_trip_s
                self._is_suspect = state.remaining_s(SUSPECT_S) < 0
                if state.remaining_s(RUN_SILENCE_S) < 0:
                    return True
        return not is_own_address(own_address)

    def _on_descriptor(self, descriptor: int) -> None:
        with suppress(OSError), borrowed_socket(descriptor) as connection:  # It may be closed.
            self._on_connection(connection)

    def _on_connection(self, connection: socket.socket) -> None:
        """Prepare a new TCP connection to the run. A tunnel calls this from its own thread."""
        self._opened_s = time.monotonic()
        if connection.family in (socket.AF_INET, socket.AF_INET6):
            self._connection = connection.fileno(), connection.getsockname()
        limit_unsent_bytes(connection, self._channel.max_unsent_bytes)

    def _dial(self) -> None:
        self._endpoint, self._dialed_s = self.locator.endpoint, time.monotonic()
        if self._service:
            self._tunnel = Tunnel(self._endpoint, self._service, self._on_connection)
        self._url = tcp.connect(
            self.socket, self._tunnel.endpoint if self._tunnel else self._endpoint
        )

    def _redial(self) -> None:
        with suppress(zmq.ZMQError):  # ZeroMQ forgets an endpoint after an error of the protocol.
            self.socket.disconnect(self._url)
        if self._tunnel is not None:
            self._tunnel.close()
        self._handshakes.read_waiting()  # These events belong to the former connection.
        self.is_connected = False
        self._is_suspect = False
        self._connection = None
        self._dial()
