"""Sets up the encrypted ZeroMQ sockets of the agents' channel and the guests' channel.

Each channel passes its own keys and limits. Both ends always authenticate with CURVE.
"""

from __future__ import annotations

import math
import socket
from collections.abc import Callable, Mapping
from contextlib import suppress

import zmq
from zmq.auth.thread import ThreadAuthenticator

from coterie.machine.borrowed_socket import borrowed_socket
from coterie.transport.control.admission import Admission
from coterie.transport.control.handshake import HandshakeMonitor
from coterie.transport.control.keys import JoinKey
from coterie.transport.control.port_forwarder import LOOPBACK, PortForwarder, open_listen_socket

# ZeroMQ pings idle connections and reconnects if no reply comes. TCP alone would wait for minutes.
PING_INTERVAL_MS, RECONNECT_MS = 2000, 200
LINGER_MS = 1000  # to send queued messages after closing
ENCRYPTION_BYTES = 1 << 10  # the most that encryption adds to a frame
MAX_QUEUED_MESSAGES = 64  # A peer has to wait while this many of its messages are unread.
CLOSE_FRAME = b""  # No message is empty, so this tells a client's thread to stop.
MAX_UNSENT_BYTES = 1 << 14
_OUTGOING = "inproc://outgoing"

Options = Mapping[int, int]  # ZeroMQ socket options and their values


class Listener:
    """A ROUTER socket behind a public port, which accepts only the keys that `admission` knows."""

    def __init__(
        self,
        listen: str,
        secret_key: bytes,
        admission: Admission,
        options: Options,
        max_unread_bytes: float = math.inf,
    ) -> None:
        listen_socket = open_listen_socket(listen)
        self._context = zmq.Context()
        self._authenticator = ThreadAuthenticator(self._context)
        self._authenticator.start()
        self._authenticator.configure_curve_callback("*", admission)
        self._socket = router = _make_socket(self._context, zmq.ROUTER, options)
        router.curve_server, router.curve_secretkey = True, secret_key
        router.router_handover, router.linger, router.rcvhwm = True, LINGER_MS, MAX_QUEUED_MESSAGES
        port = router.bind_to_random_port(f"tcp://{LOOPBACK}")
        self.port_forwarder = PortForwarder(listen_socket, port, max_unread_bytes)
        self.endpoint = self.port_forwarder.endpoint  # host:port

    def close(self) -> None:
        """Send the queued messages, and then close the port."""
        self._socket.close(linger=LINGER_MS)
        self._authenticator.stop()
        self._context.term()
        self.port_forwarder.close()


def open_outbox() -> zmq.Socket[bytes]:
    """Return the socket through which a client passes messages to its network thread."""
    context = zmq.Context()
    context.setsockopt(zmq.SNDHWM, 0)  # By default, the 1001st queued message blocks or is lost.
    outbox = context.socket(zmq.PUSH)
    outbox.bind(_OUTGOING)
    return outbox


class Dealer:
    """The sockets of a client's network thread: the connection, its monitor and the outbox."""

    def __init__(
        self,
        context: zmq.Context[zmq.Socket[bytes]],
        endpoint: str,
        key: JoinKey,
        identity: str,
        options: Options,
        on_connection: Callable[[int], None] | None = None,
    ) -> None:
        self.socket = dealer = _make_socket(context, zmq.DEALER, options)
        dealer.identity, dealer.reconnect_ivl = identity.encode(), RECONNECT_MS
        dealer.curve_serverkey = key.server_public
        dealer.curve_publickey, dealer.curve_secretkey = key.agent_public, key.agent_secret
        self.handshakes = HandshakeMonitor(dealer, on_connection)
        dealer.connect(f"tcp://{endpoint}")
        self.outgoing = context.socket(zmq.PULL)
        self.outgoing.connect(_OUTGOING)
        self.poller = zmq.Poller()
        for source in (dealer, self.outgoing, self.handshakes.socket):
            self.poller.register(source, zmq.POLLIN)


def _make_socket(
    context: zmq.Context[zmq.Socket[bytes]], kind: int, options: Options
) -> zmq.Socket[bytes]:
    made = context.socket(kind)
    for option, value in {zmq.HEARTBEAT_IVL: PING_INTERVAL_MS, **options}.items():
        made.setsockopt(option, value)
    return made


def limit_unsent_bytes(descriptor: int) -> None:
    """Have a TCP connection accept data only as it sends them, where the system can.

    Unlike a small send buffer, this leaves the bytes on their way unlimited, and so the speed.
    """
    if (option := getattr(socket, "TCP_NOTSENT_LOWAT", None)) is None:
        return
    with suppress(OSError), borrowed_socket(descriptor) as connection:  # it may be closed by now
        connection.setsockopt(socket.IPPROTO_TCP, option, MAX_UNSENT_BYTES)
