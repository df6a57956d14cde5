"""The channel between a federation and its guests: ZeroMQ with CURVE, and a key for each guest.

A guest is identified by the key of its connection, never by what it claims. Messages are byte
strings of limited length. They are sent in chunks, so that a slow link does not look silent.
"""

from __future__ import annotations

import queue
import secrets
import struct
import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import NamedTuple

import zmq

import coterie
from coterie.cluster.transport.connection.channels import GUEST
from coterie.cluster.transport.connection.dialer import TICK_S, Dialer
from coterie.cluster.transport.connection.handshake import Handshake
from coterie.cluster.transport.connection.locator import Locator
from coterie.cluster.transport.connection.probe import PROBE_REQUEST, ProbeResponse
from coterie.cluster.transport.connection.silence import TcpState
from coterie.cluster.transport.connection.sockets import sender_key
from coterie.cluster.transport.control import channel
from coterie.cluster.transport.control.encoding import encode_refusal
from coterie.cluster.transport.control.keys import JoinKey
from coterie.cluster.transport.control.run_port import RunPort
from coterie.runs.folder.liveness import mark_alive

CHUNK_BYTES = GUEST.max_frame_bytes
HEARTBEAT_S = 1.0
QUEUED_MESSAGES = 4  # Further messages to a guest that does not read are discarded.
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
        message = bytes(self._received)
        self._received = bytearray()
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
        self._names = names  # by public key
        self._joiners = {name: ChunkJoiner(max_bytes) for name in names.values()}
        max_queued = QUEUED_MESSAGES * (max_bytes // CHUNK_BYTES + 1)
        self._port = RunPort(listen, GUEST, secret, names.__contains__, sndhwm=max_queued)
        self._socket = self._port.socket
        self.endpoint = self._port.forwarder.endpoint

    def receive(self, timeout_s: float) -> Arrival | None:
        """Return the next arrival, or None after the timeout."""
        frames = self._port.receive()
        if frames is None and self._socket.poll(int(1000 * timeout_s)):
            frames = self._port.receive()
        if frames is None or len(frames) != 2:  # no guest sends several frames
            return None
        connection, chunk = frames
        if chunk.bytes == PROBE_REQUEST:
            response = ProbeResponse(version=coterie.__version__, is_federation=True)
            self._socket.send_multipart([connection, response.encode()])
            return None
        if chunk.bytes.startswith(_OF_AGENTS):
            refusal = encode_refusal(
                "This is a federation, which accepts only guests. Add --data FILE."
            )
            self._socket.send_multipart([connection, *refusal])
            return None
        name = self._names[sender_key(chunk)]
        return Arrival(name, connection.bytes, self._joiners[name].add(chunk.bytes))

    def tcp_states(self) -> dict[bytes, TcpState]:
        """Return the kernel's view of each connection, on systems that tell it."""
        return self._port.forwarder.tcp_states()

    def send(self, connection: bytes, message: bytes) -> None:
        """Send a message without blocking, or discard it if the guest is gone."""
        for chunk in chunks_of(message):
            self._socket.send_multipart([connection, chunk])

    def close(self) -> None:
        """Send what is queued, then close the port."""
        self._port.close()


class GuestClient:
    """A guest's end of the channel: one outbound connection, which a thread keeps alive."""

    def __init__(self, endpoint: str, key: JoinKey, max_bytes: int) -> None:
        self.joiner = ChunkJoiner(max_bytes)
        self._inbox: queue.SimpleQueue[bytes | Oversized | Handshake] = queue.SimpleQueue()
        self._context = zmq.Context()
        self._context.setsockopt(zmq.SNDHWM, 0)
        self._outgoing = self._context.socket(zmq.PUSH)
        self._outgoing.bind("inproc://outgoing")
        self.locator = Locator.of(endpoint, key)
        self.locator.asks_for_addresses = False  # A guest connects to nothing that a server names.
        self._dialer = Dialer(self._context, GUEST, self.locator, secrets.token_hex(16).encode())
        self._thread = threading.Thread(target=self._run, daemon=True)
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

    def _run(self) -> None:
        dialer = self._dialer
        outgoing = self._context.socket(zmq.PULL)
        outgoing.connect("inproc://outgoing")
        poller = zmq.Poller()
        next_heartbeat_s = 0.0
        for source in (dialer.socket, outgoing, dialer.monitor):
            poller.register(source, zmq.POLLIN)
        while True:
            ready = dict(poller.poll(int(1000 * TICK_S)))
            for event in dialer.update():
                self._inbox.put(event)
            if dialer.socket in ready:
                with suppress(zmq.Again):  # The connection has just been replaced.
                    self._take(dialer.socket.recv(zmq.NOBLOCK))
            if outgoing in ready:
                if (message := outgoing.recv()) == channel.CLOSE_FRAME:
                    break
                for chunk in chunks_of(message):
                    dialer.send([chunk])
            if time.monotonic() >= next_heartbeat_s:
                next_heartbeat_s = time.monotonic() + HEARTBEAT_S
                if dialer.is_connected:
                    dialer.send([b""])
                mark_alive()
        dialer.close()
