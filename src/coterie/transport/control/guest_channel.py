"""The channel between a federation and its guests: ZeroMQ with CURVE, and a key for each guest.

A guest is identified by the key of its connection, never by what it claims. Messages are byte
strings of limited length. They are sent in chunks, so that a slow link does not look silent.
"""

from __future__ import annotations

import queue
import secrets
import socket
import struct
import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import NamedTuple

import zmq
from zmq.auth.thread import ThreadAuthenticator

from coterie.machine.addresses import borrowed_socket
from coterie.runs.folder.liveness import mark_alive
from coterie.transport.control import channel, tcp
from coterie.transport.control.admission import Admission
from coterie.transport.control.encoding import encode_refusal
from coterie.transport.control.handshake import Handshake, HandshakeMonitor
from coterie.transport.control.keys import JoinKey
from coterie.transport.control.port_forwarder import LOOPBACK, PortForwarder, open_listen_socket
from coterie.transport.control.probe import PROBE_REQUEST, encode_response
from coterie.transport.control.shutdown import terminate

CHUNK_BYTES = 1 << 16
HEARTBEAT_S = 1.0
PING_TIMEOUT_MS = 30_000
CONNECT_TIMEOUT_MS = 5000  # Otherwise TCP notices a restored link only after a minute.
QUEUED_MESSAGES = 4  # Further messages to a guest that does not read are discarded.
# ZeroMQ limits the size of a frame, but buffers any number of frames until their message ends. This
# limit is larger than what its queue and the TCP buffers hold.
MAX_UNREAD_BYTES = 64 << 20
_OF_AGENTS = b'{"kind":'  # Control messages start with this, and no chunk does.
_POSITION = struct.Struct("!QQ")  # a chunk's offset, and the length of its message


def chunks_of(message: bytes) -> Iterator[bytes]:
    """Split a message into chunks, each prefixed with its offset and the total length."""
    for offset in range(0, len(message), CHUNK_BYTES):
        yield _POSITION.pack(offset, len(message)) + message[offset : offset + CHUNK_BYTES]


class Oversized(NamedTuple):
    """A message that was discarded because it is too long."""

    num_bytes: int


@dataclass
class ChunkJoiner:
    """Reassembles one sender's messages, and drops any whose chunks were partly lost.

    >>> [ChunkJoiner(max_bytes).add(next(chunks_of(b"hello"))) for max_bytes in (5, 4)]
    [b'hello', Oversized(num_bytes=5)]
    """

    max_bytes: int
    _received: bytearray = field(default_factory=bytearray)

    def add(self, chunk: bytes) -> bytes | Oversized | None:
        """Add a chunk, and return the message if it is now complete."""
        if len(chunk) <= _POSITION.size:  # a heartbeat
            return None
        offset, num_bytes = _POSITION.unpack_from(chunk)
        if num_bytes > self.max_bytes:
            return None if offset else Oversized(num_bytes)
        if offset != len(self._received):
            self._received.clear()
            if offset:
                return None
        self._received += memoryview(chunk)[_POSITION.size :]
        if len(self._received) < num_bytes:
            return None
        message, self._received = bytes(self._received), bytearray()
        return message


class Arrival(NamedTuple):
    """A chunk or heartbeat from a guest, with its message if that is now complete."""

    guest: str
    connection: bytes  # where to reply, since two processes may hold the same key
    message: bytes | Oversized | None


class GuestServer:
    """The federation's end of the channel, open only to the holders of the given keys."""

    def __init__(
        self, listen: str, secret: bytes, names: Mapping[bytes, str], max_bytes: int
    ) -> None:
        listen_socket = open_listen_socket(listen)
        self._names = names  # by public key
        self._joiners = {name: ChunkJoiner(max_bytes) for name in names.values()}
        self._context = zmq.Context()
        self._authenticator = ThreadAuthenticator(self._context)
        self._authenticator.start()
        self._authenticator.configure_curve_callback("*", Admission(frozenset(names)))
        self._socket = router = _make_socket(self._context, zmq.ROUTER)
        router.curve_server, router.curve_secretkey = True, secret
        router.router_handover = True
        router.sndhwm = QUEUED_MESSAGES * (max_bytes // CHUNK_BYTES + 1)
        port = router.bind_to_random_port(f"tcp://{LOOPBACK}")
        self._forwarder = PortForwarder(listen_socket, port, MAX_UNREAD_BYTES)
        self.endpoint = self._forwarder.endpoint

    def receive(self, timeout_s: float) -> Arrival | None:
        """Return the next arrival, or None after the timeout."""
        if not self._socket.poll(int(1000 * timeout_s)):
            return None
        connection, chunk = (self._socket.recv(copy=False) for _ in range(2))
        if chunk.more:  # no guest sends several frames
            self._socket.recv_multipart()
            return None
        with suppress(OSError, zmq.ZMQError):  # the connection is gone
            self._forwarder.mark_read(_source_port(chunk))
        if chunk.bytes == PROBE_REQUEST:
            self._socket.send_multipart([connection, encode_response(is_federation=True)])
            return None
        if chunk.bytes.startswith(_OF_AGENTS):
            refusal = encode_refusal(
                "This is a federation, which accepts only guests. Add --data FILE."
            )
            self._socket.send_multipart([connection, *refusal])
            return None
        name = self._names[str(chunk.get("User-Id")).encode()]
        return Arrival(name, connection.bytes, self._joiners[name].add(chunk.bytes))

    def send(self, connection: bytes, message: bytes) -> None:
        """Send a message without blocking, or discard it if the guest is gone."""
        for chunk in chunks_of(message):
            self._socket.send_multipart([connection, chunk])

    def close(self) -> None:
        """Send what is queued, then close the port."""
        self._socket.close(linger=channel.LINGER_MS)
        self._authenticator.stop()
        terminate(self._context)
        self._forwarder.close()


class GuestClient:
    """A guest's end of the channel: one outbound connection, which a thread keeps alive."""

    def __init__(self, endpoint: str, key: JoinKey, max_bytes: int) -> None:
        self.joiner = ChunkJoiner(max_bytes)
        self._inbox: queue.SimpleQueue[bytes | Oversized | Handshake] = queue.SimpleQueue()
        self._context = zmq.Context()
        self._context.setsockopt(zmq.SNDHWM, 0)
        self._outgoing = self._context.socket(zmq.PUSH)
        self._outgoing.bind("inproc://outgoing")
        self._thread = threading.Thread(target=self._run, args=(endpoint, key), daemon=True)
        self._thread.start()

    def receive(self, timeout_s: float) -> bytes | Oversized | Handshake | None:
        """Return the next message or connection event, or None after the timeout."""
        try:
            return self._inbox.get(timeout=timeout_s)
        except queue.Empty:
            return None

    def send(self, message: bytes) -> None:
        """Send a message without blocking. It may be lost if the connection breaks."""
        self._outgoing.send(message)

    def close(self) -> None:
        """Send what is queued, then disconnect."""
        self._outgoing.send(channel.CLOSE_FRAME)
        self._thread.join()
        self._context.destroy(linger=0)

    def _take(self, chunk: bytes) -> None:
        if received := chunk if chunk.startswith(_OF_AGENTS) else self.joiner.add(chunk):
            self._inbox.put(received)

    def _run(self, endpoint: str, key: JoinKey) -> None:
        dealer = _make_socket(self._context, zmq.DEALER)
        dealer.identity = secrets.token_hex(16).encode()
        dealer.curve_serverkey = key.server_public
        dealer.curve_publickey, dealer.curve_secretkey = key.agent_public, key.agent_secret
        dealer.reconnect_ivl, dealer.connect_timeout = channel.RECONNECT_MS, CONNECT_TIMEOUT_MS
        handshakes = HandshakeMonitor(dealer)
        tcp.connect(dealer, endpoint)
        outgoing = self._context.socket(zmq.PULL)
        outgoing.connect("inproc://outgoing")
        poller, next_heartbeat_s = zmq.Poller(), 0.0
        for source in (dealer, outgoing, handshakes.socket):
            poller.register(source, zmq.POLLIN)
        while True:
            ready = dict(poller.poll(int(1000 * HEARTBEAT_S)))
            if handshakes.socket in ready:
                self._inbox.put(handshakes.read())
            with suppress(zmq.Again):  # the key was refused
                if dealer in ready:
                    self._take(dealer.recv(zmq.NOBLOCK))
                if outgoing in ready:
                    if (message := outgoing.recv()) == channel.CLOSE_FRAME:
                        break
                    for chunk in chunks_of(message):
                        dealer.send(chunk, zmq.NOBLOCK)
                if time.monotonic() >= next_heartbeat_s:
                    next_heartbeat_s = time.monotonic() + HEARTBEAT_S
                    dealer.send(b"", zmq.NOBLOCK)
                    mark_alive()
        dealer.disable_monitor()
        dealer.close(linger=channel.LINGER_MS)


def _source_port(frame: zmq.Frame) -> int:
    with borrowed_socket(int(frame.get(zmq.SRCFD))) as source:
        return int(source.getpeername()[1]) if source.family == socket.AF_INET else 0


def _make_socket(context: zmq.Context[zmq.Socket[bytes]], kind: int) -> zmq.Socket[bytes]:
    made = context.socket(kind)
    made.maxmsgsize = CHUNK_BYTES + channel.ENCRYPTION_BYTES
    made.heartbeat_ivl, made.heartbeat_timeout = channel.PING_INTERVAL_MS, PING_TIMEOUT_MS
    made.rcvhwm = channel.MAX_QUEUED_MESSAGES
    return made
