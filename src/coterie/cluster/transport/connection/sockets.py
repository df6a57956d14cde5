"""Sets up ZeroMQ sockets: their keys, pings and queues. CURVE (RFC 26) secures all of them."""

from __future__ import annotations

import warnings
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Protocol

import zmq
from zmq.auth.thread import ThreadAuthenticator

from coterie.cluster.transport.connection.channels import Channel
from coterie.cluster.transport.connection.shutdown import terminate
from coterie.cluster.transport.connection.silence import PING_S
from coterie.machine.network.addresses import format_host_port, split_host_port

LOOPBACK = "127.0.0.1"
LINGER_MS = 1000  # to send queued messages after closing
ENCRYPTION_BYTES = 1 << 10  # the most that encryption adds to a frame

# On Windows, pyzmq warns that it uses tornado, which Coterie installs for that purpose.
warnings.filterwarnings("ignore", "Proactor event loop does not implement", RuntimeWarning)


class ClientKey(Protocol):
    """The server's public key and a client's secret key, in Z85."""

    @property
    def server_public(self) -> bytes: ...

    @property
    def agent_secret(self) -> bytes: ...


def make_socket(context: zmq.Context[Any], kind: int, channel: Channel) -> Any:
    """Create a socket that pings. The kernel sizes its buffers to the link."""
    made = context.socket(kind)
    # libzmq can abort the process if it pings while a full queue blocks its input
    # (zeromq/libzmq#3937). Windows of open requests and the port forwarder bound the queues.
    made.sndhwm = made.rcvhwm = 0
    made.maxmsgsize = channel.max_frame_bytes + ENCRYPTION_BYTES
    made.heartbeat_ivl = int(1000 * PING_S)
    made.heartbeat_timeout = int(1000 * channel.unresponsive_s)
    made.linger = 0
    return made


def use_client_keys(client: zmq.Socket[Any], server_public: bytes, secret: bytes) -> None:
    """Make a socket prove its own key, and accept only the server that has `server_public`."""
    client.curve_serverkey = server_public
    client.curve_publickey = zmq.curve_public(secret)
    client.curve_secretkey = secret


def sender_key(frame: zmq.Frame) -> bytes:
    """Return the public key of the client from which a `Listener` has received a frame."""
    return str(frame.get("User-Id")).encode()


@dataclass(frozen=True)
class _Credentials:
    is_known: Callable[[bytes], bool]

    def callback(self, domain: str, key: bytes) -> bool:
        return self.is_known(key)


def admit_keys(context: zmq.Context[Any], is_known: Callable[[bytes], bool]) -> ThreadAuthenticator:
    """Start a thread that makes the servers of a context refuse all other clients."""
    authenticator = ThreadAuthenticator(context)
    authenticator.start()
    authenticator.configure_curve_callback("*", _Credentials(is_known))
    return authenticator


class Listener:
    """A ROUTER socket on loopback that admits known keys. It takes over a context of its own.

    Other machines reach it through the run's port forwarder, which drops silent connections. A
    client that reconnects replaces its earlier connection.
    """

    def __init__(
        self,
        context: zmq.Context[Any],
        channel: Channel,
        secret: bytes,
        is_known: Callable[[bytes], bool],
        **options: int,
    ) -> None:
        self._context = context
        self._channel = channel
        self._authenticator = admit_keys(context, is_known)
        self.socket = make_socket(context, zmq.ROUTER, channel)
        self.socket.curve_server = True
        self.socket.curve_secretkey = secret
        self.socket.router_handover = True
        for name, value in options.items():  # Connections ignore options that are set after this.
            setattr(self.socket, name, value)
        self._public = zmq.curve_public(secret).decode()
        self.address = self._bind()  # host:port#key
        self.port = split_host_port(self.address)[1]

    def bind_local(self) -> str:
        """Return a second address, for clients that connect without the port forwarder."""
        self.socket.heartbeat_timeout = int(1000 * self._channel.local_unresponsive_s)
        return self._bind()

    def bind_public(self, host: str) -> str:
        """Return a second address, on this IP address. If that fails, the listener is closed."""
        self.socket.ipv6 = ":" in host
        try:
            self.socket.bind(f"tcp://{format_host_port(host, '*')}")
        except zmq.ZMQError:
            self.close(delivers=False)
            raise
        return f"{self.socket.last_endpoint.decode().removeprefix('tcp://')}#{self._public}"

    def _bind(self) -> str:
        return f"{LOOPBACK}:{self.socket.bind_to_random_port(f'tcp://{LOOPBACK}')}#{self._public}"

    def close(self, delivers: bool = True) -> None:
        """Close the port and the context, by default after sending what is queued."""
        if not self.socket.closed:
            self.socket.close(linger=LINGER_MS if delivers else 0)
            self._authenticator.stop()
            terminate(self._context)
