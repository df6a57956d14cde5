"""One ZeroMQ socket that holds the connections to all peers, with one descriptor for each.

Connections between machines use CURVE, and both ends must know each other's key. Processes of one
machine connect through a socket file. They use PLAIN, as do machines without encryption, with a
password that only the two can derive from their keys. ZeroMQ copies a socket's options into each
new connection, so all these kinds can share the socket. Only one thread may use it at a time.
"""

from __future__ import annotations

import hmac
import secrets
import socket
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import ip_address
from typing import Any

import zmq
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from zmq.utils.monitor import parse_monitor_message

from coterie.cluster.transport.connection.channels import Channel
from coterie.cluster.transport.connection.silence import (
    PING_S,
    RUN_SILENCE_S,
    TcpState,
    read_tcp_state,
)
from coterie.cluster.transport.connection.sockets import make_socket
from coterie.cluster.transport.data.peer_contacts import (
    Contact,
)
from coterie.machine.limits.file_limit import limit_unsent_bytes
from coterie.machine.network.addresses import (
    borrowed_socket,
    format_host_port,
    is_wildcard,
    resolve,
    split_host_port,
)
from coterie.machine.network.local_sockets import is_listening, local_path, remove_stale_files

MAX_CHUNK_BYTES = 1 << 20
MAX_QUEUED_CHUNKS = 8  # for one peer, which bounds how long other messages wait behind them
MAX_WAITING_HANDSHAKES = BACKLOG = 1024
RECONNECT_MS = 200
MAX_RECONNECT_MS = 1000
ZAP_ENDPOINT = "inproc://zeromq.zap.01"  # where ZeroMQ asks for authentication (RFC 27)
LOCAL, REMOTE = "local", "remote"  # the domains of the socket file and of the TCP port

# Plain numbers, because operations on pyzmq's flags take longer than sending a small message.
_NOBLOCK = int(zmq.NOBLOCK)
_MORE = int(zmq.SNDMORE)
_POLLIN = int(zmq.POLLIN)


@dataclass(eq=False)
class Connection:
    """A connection to a peer, or an attempt to open one."""

    route: bytes  # ZeroMQ's routing ID
    is_local: bool
    url: str = ""  # if this side has dialled
    is_answered: bool = False  # whether the other machine has accepted the dial
    descriptor: int | None = None  # if ZeroMQ tells it
    _ends: tuple[Any, Any] | None = None

    def adopt(self, frame: zmq.Frame, max_unsent_bytes: int) -> None:
        """Find the socket on which a frame has arrived."""
        with suppress(zmq.ZMQError):
            self.descriptor = int(frame.get(zmq.SRCFD))
        if self.is_local or self.descriptor is None:
            return
        with suppress(OSError), borrowed_socket(self.descriptor) as tcp:
            self._ends = tcp.getsockname(), tcp.getpeername()
            limit_unsent_bytes(tcp, max_unsent_bytes)

    def tcp_state(self) -> TcpState | None:
        """Return the kernel's view of the connection, if there is one."""
        if self.descriptor is not None and self._ends is not None:
            with suppress(OSError), borrowed_socket(self.descriptor) as tcp:
                # ZeroMQ may have closed the descriptor, and another socket may have its number.
                if (tcp.getsockname(), tcp.getpeername()) == self._ends:
                    return read_tcp_state(tcp)
        return None


class PeerSocket:
    """Listens on one address with a new key, and dials peers.

    The handshake of a peer for which `is_known` is false waits until `admit` is called again.
    """

    def __init__(
        self, address: str, encrypts: bool, channel: Channel, is_known: Callable[[bytes], bool]
    ) -> None:
        self.channel = channel
        self._encrypts = encrypts
        self._is_known = is_known
        self._secret = X25519PrivateKey.generate()
        self._key = self._secret.public_key().public_bytes_raw()
        self._context: zmq.Context[Any] = zmq.Context()
        self._zap = self._context.socket(zmq.ROUTER)
        self._zap.sndhwm = self._zap.rcvhwm = self._zap.linger = 0
        self._zap.bind(ZAP_ENDPOINT)
        self._handshakes: list[list[bytes]] = []
        self._waiting: list[tuple[bytes, list[zmq.Frame]]] = []  # at most one message
        self._router = router = make_socket(self._context, zmq.ROUTER, channel)
        router.router_mandatory = True
        router.sndhwm = MAX_QUEUED_CHUNKS
        router.backlog = BACKLOG
        router.reconnect_ivl = RECONNECT_MS
        router.reconnect_ivl_max = MAX_RECONNECT_MS
        router.connect_timeout = int(1000 * RUN_SILENCE_S)  # TCP alone retries ever more rarely.
        self._monitor = self._watch_connections()
        self.descriptors = [int(each.fd) for each in (router, self._zap, self._monitor)]
        self._url, self._path = "", local_path(self._key)
        try:
            self.listen(address)
        except OSError:
            self._context.destroy(linger=0)
            raise
        self._listen_locally()

    def listen(self, address: str) -> None:
        """Listen on this address instead of the previous one, or raise OSError."""
        is_dual_stack = address in ("", "*", "::") and socket.has_dualstack_ipv6()
        host = "*" if is_wildcard(address) else resolve(address)[0]
        self._prepare(is_local=False, is_ipv6=is_dual_stack or ":" in host)
        if self._encrypts:
            self._router.curve_secretkey = self._secret.private_bytes_raw()
            self._router.curve_server = True
        else:
            self._router.plain_server = True
        try:
            self._router.bind(f"tcp://{format_host_port(host, '*')}")
        except zmq.ZMQError as error:
            raise OSError(error.errno, f"cannot listen on {address} ({error})") from None
        previous_url, self._url = self._url, self._router.last_endpoint.decode()
        self.contact = Contact(address or "*", int(self._url.rpartition(":")[2]), self._key)
        if previous_url:
            with suppress(zmq.ZMQError):
                self._router.unbind(previous_url)

    def dial(self, peer: Contact, ip: str) -> Connection:
        """Start connecting to a peer at an IP address, or through its socket file."""
        path = local_path(peer.key) if peer.host == self.contact.host else None
        is_local = path is not None and is_listening(path)
        url = f"ipc://{path}" if is_local else _normalized(format_host_port(ip, peer.port))
        router = self._router
        connection = Connection(secrets.token_bytes(16), is_local, url)
        self._prepare(is_local, is_ipv6=":" in ip)
        if not is_local and self._encrypts:
            router.curve_serverkey = peer.key
            router.curve_publickey = self._key
            router.curve_secretkey = self._secret.private_bytes_raw()
        else:  # With NULL, libzmq can abort if it reconnects while it awaits authentication.
            router.plain_username = self._key.hex().encode()
            router.plain_password = self._password(peer.key, self._key)
        router.connect_routing_id = connection.route
        with suppress(zmq.ZMQError):  # The first greeting then finds the connection closed.
            router.connect(url)
        return connection

    def hang_up(self, connection: Connection) -> None:
        """Close a connection that this side has dialled."""
        with suppress(zmq.ZMQError):  # ZeroMQ forgets an endpoint after an error of the protocol.
            self._router.disconnect(connection.url)

    def send(self, route: bytes, head: bytes, body: bytes | memoryview | None = None) -> bool:
        """Copy a message into a queue, or return False if that is full.

        Raises ConnectionError if the connection has ended.
        """
        try:
            self._router.send(route, _NOBLOCK | _MORE)
        except zmq.Again:
            return False
        except zmq.ZMQError as error:
            raise ConnectionError(str(error)) from None
        self._router.send(head, _NOBLOCK if body is None else _NOBLOCK | _MORE)
        if body is not None:
            self._router.send(body, _NOBLOCK)
        return True

    def has_message(self) -> bool:
        """Return whether a message is waiting. Only after False will the descriptor signal one."""
        # To answer, ZeroMQ takes the first frame. It would drop the others in `hang_up`, and a
        # later read would then wait for them forever.
        if not self._waiting and _is_readable(self._router):
            route = self._router.recv()
            frames = [self._router.recv(copy=False)]
            while frames[-1].more:
                frames.append(self._router.recv(copy=False))
            self._waiting.append((route, frames))
        return bool(self._waiting)

    def receive(self) -> tuple[bytes, list[zmq.Frame]]:
        """Return the route and the frames of the message that `has_message` has found."""
        return self._waiting.pop()

    def events(self) -> Iterator[tuple[bool, str, int]]:
        """Yield whether a connection has opened or ended, its URL, and its descriptor."""
        while _is_readable(self._monitor):
            event = parse_monitor_message(self._monitor.recv_multipart())
            scheme, _, endpoint = (url := event["endpoint"].decode()).partition("://")
            with suppress(ValueError):
                url = _normalized(endpoint) if scheme == "tcp" else url
            yield event["event"] == zmq.EVENT_CONNECTED, url, event["value"]

    def admit(self) -> None:
        """Complete the handshakes of known peers."""
        while True:
            self._handshakes = [each for each in self._handshakes if not self._answer(each)]
            del self._handshakes[:-MAX_WAITING_HANDSHAKES]
            if not _is_readable(self._zap):
                return
            while _is_readable(self._zap):
                self._handshakes.append(self._zap.recv_multipart())

    def close(self) -> None:
        """Close all connections at once."""
        self._router.disable_monitor()
        self._context.destroy(linger=0)
        if self._path is not None:
            with suppress(OSError):
                self._path.unlink()

    def _watch_connections(self) -> Any:
        self._router.monitor("inproc://connections", zmq.EVENT_CONNECTED | zmq.EVENT_DISCONNECTED)
        monitor = self._context.socket(zmq.PAIR)
        monitor.rcvhwm = 0  # A full queue would block ZeroMQ's thread, and with it the pings.
        monitor.connect("inproc://connections")
        return monitor

    def _listen_locally(self) -> None:
        if self._path is not None:
            self._prepare(is_local=True, is_ipv6=False)
            self._router.plain_server = True
            with suppress(OSError, zmq.ZMQError):  # Peers then use the TCP port.
                self._router.bind(f"ipc://{self._path}")
                remove_stale_files(self._path)

    def _prepare(self, is_local: bool, is_ipv6: bool) -> None:
        self._router.ipv6 = is_ipv6
        self._router.zap_domain = (LOCAL if is_local else REMOTE).encode()
        # The kernel reports the end of a local process, and a suspended one may continue.
        self._router.heartbeat_ivl = 0 if is_local else int(1000 * PING_S)

    def _answer(self, request: list[bytes]) -> bool:
        """Respond to a request for authentication, or return False if it has to wait."""
        route, _, version, number, domain, _, _, mechanism, *credentials = request
        is_curve = mechanism == b"CURVE"
        if not self._is_known(key := credentials[0] if is_curve else _from_hex(credentials[0])):
            return False
        is_proven = is_curve or hmac.compare_digest(credentials[1], self._password(key, key))
        status = b"200" if is_proven else b"400"
        user = domain + b" " + key.hex().encode()
        self._zap.send_multipart([route, b"", version, number, status, b"", user, b""])
        return True

    def _password(self, peer_key: bytes, dialer_key: bytes) -> bytes:
        shared = self._secret.exchange(X25519PublicKey.from_public_bytes(peer_key))
        return hmac.digest(shared, b"coterie peer " + dialer_key, "sha256").hex().encode()


def sender_of(frame: zmq.Frame) -> tuple[bytes, bool] | None:
    """Return the proven key of a peer that has dialled, and whether it is on this machine."""
    try:
        domain, _, key = str(frame.get("User-Id")).partition(" ")
    except zmq.ZMQError:  # This side has dialled the connection.
        return None
    return _from_hex(key.encode()), domain == LOCAL


def _is_readable(source: Any) -> bool:
    return bool(source.get(zmq.EVENTS) & _POLLIN)


def _from_hex(text: bytes) -> bytes:
    try:
        return bytes.fromhex(text.decode())
    except ValueError:
        return b""


def _normalized(endpoint: str) -> str:
    """Return the URL of IP:PORT in one spelling."""
    host, port = split_host_port(endpoint)
    return f"tcp://{format_host_port(str(ip_address(host)), port)}"
