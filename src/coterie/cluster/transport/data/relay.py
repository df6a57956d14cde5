"""The parameter-server transport: a relay for peers that can only connect outwards.

The relay runs in the parameter server's process and is its mailbox too; agents of other machines
reach it through the coordinator's port. It holds at most two windows of chunks for each pair of
peers and has at most one on its way to a peer, so that a slow peer fills neither the relay nor the
kernel's buffers. Whoever holds the agents' key may use any name. The coordinator imports this
module without torch.
"""

from __future__ import annotations

import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import TYPE_CHECKING

import zmq

from coterie.cluster.transport.connection.channels import RELAY
from coterie.cluster.transport.connection.dialer import TICK_S, Dialer
from coterie.cluster.transport.connection.handshake import Handshake
from coterie.cluster.transport.connection.locator import Locator
from coterie.cluster.transport.connection.sockets import Listener, sender_key
from coterie.cluster.transport.control.admission import Admission
from coterie.cluster.transport.control.channel import Inbox
from coterie.cluster.transport.control.encoding import BadMessage
from coterie.cluster.transport.control.keys import KEY_LENGTH, JoinKey, is_key
from coterie.cluster.transport.control.messages import SERVER
from coterie.cluster.transport.data.relay_chunks import (
    ACK,
    HELLO,
    PEER_JOINED,
    MessageChunk,
    RoundRobinQueue,
    decode_chunk,
)
from coterie.cluster.transport.data.relay_mailbox import Mailbox, group_channel
from coterie.cluster.transport.data.relay_window import MAX_WINDOW, Window
from coterie.errors import Aborted, JoinError, TrainingError

if TYPE_CHECKING:
    from torch import Tensor, dtype

SERVER_TIMEOUT_S = 15.0  # without a connection, after which waiting for messages is aborted
MAX_NAME_BYTES = 64
MAX_REPORTED_REJECTIONS = 100  # of one server: a broken peer must not fill the event log

_RECEIVE_BATCH = 64  # frames received before any is sent
_POLL_MS = int(1000 * TICK_S)


class RelayCollectives(Mailbox):
    """Collective operations of a group, which all agents call in the same order.

    Messages between two agents are numbered within a group, so that one agent may run ahead.
    Results have the dtype and the device of the argument.
    """

    def __init__(self, me: str, inbox: Inbox) -> None:
        super().__init__(me, inbox)
        self._group_version = 0
        self._members: tuple[str, ...] = ()
        self._num_sent: Counter[str] = Counter()  # in this group, by agent
        self._num_received: Counter[str] = Counter()

    def form(
        self, group_version: int, members: tuple[str, ...], timeout_s: float | None = None
    ) -> None:
        """Wait for the agents of a new group. Raise Aborted if one is silent for `timeout_s`."""
        self._members = ()
        self._discard_older(group_version)
        self._group_version = group_version
        self._num_sent, self._num_received = Counter(), Counter()
        member_list = "\n".join(members).encode()
        others = [member for member in members if member != self.me]
        for member in others:
            self._send_bytes(member, member_list)
        for member in others:
            if self._receive_bytes(member, timeout_s) != member_list:
                raise Aborted(f"{member} has other agents in group {group_version}")
        self._members = members

    def all_reduce(self, vector_N: Tensor, among: tuple[str, ...] = ()) -> Tensor:
        """Sum the agents' vectors in a fixed order, so the result is bitwise identical on all.

        Every agent sends its vector to every other, so this suits only small vectors.
        """
        first_N, *rows = self.all_gather(vector_N, among)
        for row_N in rows:
            first_N += row_N
        return first_N

    def all_gather(self, vector_N: Tensor, among: tuple[str, ...] = ()) -> list[Tensor]:
        """Return the agents' vectors in the group's order. All have the same length and dtype."""
        members = self._participants(among)
        data = _bytes_of(vector_N)
        for member in members:
            self._send_bytes(member, data)
        return [self._receive_vector(member, vector_N) for member in members]

    def all_to_all(self, parts: Sequence[Tensor], among: tuple[str, ...] = ()) -> list[Tensor]:
        """Send part j to agent j, and return the parts for this agent in the group's order."""
        members = self._participants(among)
        for member, part_N in zip(members, parts, strict=True):
            self._send_bytes(member, _bytes_of(part_N))
        own_part_N = parts[members.index(self.me)]
        return [self._receive_vector(member, own_part_N) for member in members]

    def send_receive(self, to: str, origin: str, vector_N: Tensor) -> Tensor:
        """Send a vector to one agent, and receive one of the same length from another."""
        self.send(to, vector_N)
        return self._receive_vector(origin, vector_N)

    def send(self, peer: str, vector_N: Tensor) -> None:
        """Send a vector to one agent, without waiting for it to arrive."""
        self._participants()
        self._send_bytes(peer, _bytes_of(vector_N))

    def receive(self, peer: str, into_N: Tensor) -> Tensor:
        """Receive a vector of known length from one agent, in place."""
        self._participants()
        into_N.copy_(self._receive_vector(peer, into_N))
        return into_N

    def send_to_others(self, topic: int, data: bytes) -> None:
        """Send bytes to the other agents without waiting. Each topic keeps its own order."""
        for member in self._participants():
            if member != self.me:
                self.send_message(member, self._topic_channel(topic), data)

    def receive_from(self, member: str, topic: int, timeout_s: float | None = None) -> bytes | None:
        """Return an agent's next bytes on a topic, or None if they take longer than `timeout_s`."""
        self._participants()
        channel = self._topic_channel(topic)
        has_arrived = self._inbox.wait(lambda: self._can_receive(channel, member), timeout_s)
        if not (has_arrived or self._inbox.has_urgent()):
            return None
        return self.receive_message(channel, member)[1]

    def _topic_channel(self, topic: int) -> str:
        return group_channel(self._group_version, -1 - topic)  # Single messages count from 0.

    def _participants(self, among: tuple[str, ...] = ()) -> list[str]:
        """Return the group's agents, or only those in `among`."""
        if not self._members:
            raise Aborted("there is no group")
        return [member for member in self._members if not among or member in among]

    def _send_bytes(self, member: str, data: bytes) -> None:
        self.send_message(member, group_channel(self._group_version, self._num_sent[member]), data)
        self._num_sent[member] += 1

    def _receive_bytes(self, member: str, timeout_s: float | None = None) -> bytes:
        channel = group_channel(self._group_version, self._num_received[member])
        _, data = self.receive_message(channel, member, timeout_s)
        self._num_received[member] += 1
        return data

    def _receive_vector(self, member: str, like_N: Tensor) -> Tensor:
        data = self._receive_bytes(member)
        row_N = like_N.detach().new_empty(like_N.shape, device="cpu")
        view = memoryview(row_N.view(_uint8_dtype(row_N)).numpy())
        if len(data) != len(view):
            raise TrainingError(
                f"{member} sent {len(data)} bytes instead of {len(view)}. Start all agents with "
                "the same job and version."
            )
        view[:] = data
        return row_N.to(like_N.device)


def _bytes_of(vector_N: Tensor) -> bytes:
    flat_N = vector_N.detach().contiguous().cpu()
    return bytes(flat_N.view(_uint8_dtype(flat_N)).numpy().tobytes())


def _uint8_dtype(vector_N: Tensor) -> dtype:
    return vector_N[:0].byte().dtype  # `torch.uint8`, without importing torch


class ServerTransport(RelayCollectives):
    """A peer's connection to the relay, with a group's collective operations on top.

    `address` is the relay's; `forwarder` is a port that forwards to it, if it cannot be reached
    directly.

    >>> from coterie.cluster.transport.control.keys import CoordinatorKeys
    >>> key = CoordinatorKeys.make().join_key
    >>> server = RelayServer([key.agent_public], Inbox())
    >>> ann = ServerTransport(server.address, key, "ann", Inbox())
    >>> ann.send_message("hub", "greeting", b"hello")
    >>> server.receive_message("greeting")
    ('ann', b'hello')
    >>> ann.close(); server.close()
    """

    def __init__(
        self, address: str, key: JoinKey, me: str, inbox: Inbox, forwarder: str = ""
    ) -> None:
        _, server_public = split_address(address)
        super().__init__(me, inbox)
        self._context = zmq.Context()
        locator = Locator.of(forwarder or address, key)
        self._dialer = Dialer(self._context, RELAY, locator, me.encode(), server_public)
        self._is_connected = False  # whether the relay has confirmed this peer's HELLO
        self._last_connected_s = time.monotonic()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Disconnect at once. Queued messages are lost."""
        self._stop(self._thread)
        self._context.destroy(linger=0)

    @property
    def _endpoint(self) -> str:
        return self._dialer.locator.endpoint

    def _run(self) -> None:
        dialer = self._dialer
        poller = zmq.Poller()
        for source in (dialer.socket, dialer.monitor, self._wakeup_reader):
            poller.register(source, zmq.POLLIN)
        while not self._is_closing:
            ready = dict(poller.poll(_POLL_MS))
            if dialer.monitor in ready or time.monotonic() >= dialer.next_check_s:
                for event in dialer.update():
                    self._on_handshake(event)
            self._clear_wakeup()
            for frames, _ in _receive_frames(dialer.socket):
                self._on_frames(frames)
            while self._is_connected and (chunk := self._next_chunk()) is not None:
                self._send(chunk)
            self._check_connection()
        dialer.close(delivers=False)

    def _on_handshake(self, result: Handshake) -> None:
        match result:
            case Handshake.ACCEPTED:
                self._send(MessageChunk(HELLO, self.me, message_id=self._session))
            case Handshake.DISCONNECTED if self._is_connected:
                self._is_connected, self._last_connected_s = False, time.monotonic()
            case Handshake.KEY_REFUSED:
                self._mark_lost("the server refused this agent's key; use its join.key file")
            case Handshake.WRONG_LISTENER:
                self._mark_lost(f"another server or program is listening on {self._endpoint}")

    def _check_connection(self) -> None:
        silence_s = time.monotonic() - self._last_connected_s
        if not (self._is_connected or self.lost_reason) and silence_s > SERVER_TIMEOUT_S:
            self._mark_lost(
                f"the server at {self._endpoint} has not responded for {SERVER_TIMEOUT_S:.0f} s"
            )

    def _on_frames(self, frames: list[bytes]) -> None:
        self.received_bytes += sum(map(len, frames))
        try:
            chunk = decode_chunk(frames)
        except BadMessage as error:  # CURVE excludes damage, so the server's version differs
            self._mark_lost(f"the server sends another protocol: {error}")
            return
        self._on_chunk(chunk)
        if chunk.kind == PEER_JOINED and chunk.peer == self.me:
            self._is_connected = True
            self.lost_reason = ""

    def _send(self, chunk: MessageChunk) -> None:
        frames = chunk.frames()
        self._dialer.send(frames)
        self.sent_bytes += sum(map(len, frames))

    def _mark_lost(self, reason: str) -> None:
        self.lost_reason = reason
        self._inbox.notify()


class _PeerQueue:
    """Chunks that wait at the relay for one peer, and those on their way to it."""

    def __init__(self, session: int) -> None:
        self.session = session
        self.chunks = RoundRobinQueue()
        self.in_flight: dict[tuple[str, int, int], float] = {}  # with the time of sending
        self._window = Window()

    def next_chunk(self) -> MessageChunk | None:
        chunk = self.chunks.take() if len(self.in_flight) < self._window.size else None
        if chunk is not None:
            self.in_flight[chunk.key] = time.monotonic()
        return chunk

    def acknowledge(self, key: tuple[str, int, int]) -> None:
        if (sent_s := self.in_flight.pop(key, None)) is not None:
            self._window.acknowledge(time.monotonic() - sent_s, len(self.in_flight) + 1)


class RelayServer(Mailbox):
    """The relay: a port of this machine for holders of `agent_keys`, and the server's own mailbox.

    `on_rejected` is called with a peer's name and the reason when its frames are rejected.
    """

    def __init__(
        self,
        agent_keys: Iterable[bytes],
        inbox: Inbox,
        on_rejected: Callable[[str, str], None] = lambda origin, reason: None,
    ) -> None:
        super().__init__(SERVER, inbox)
        self._on_rejected = on_rejected
        self._num_rejected = 0
        self._peers: dict[str, _PeerQueue] = {}
        _, secret = zmq.curve_keypair()
        self._admission = Admission(frozenset(agent_keys))
        self._keys: dict[str, bytes] = {}  # by name, because a pairing may end during a connection
        self._listener = Listener(zmq.Context(), RELAY, secret, self._admission.is_known)
        self._router: zmq.Socket[bytes] = self._listener.socket
        self.address = self._listener.address  # host:port#key, for `ServerTransport`
        self._thread = threading.Thread(target=self._serve, daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Close the port."""
        self._stop(self._thread)
        self._listener.close()

    def _serve(self) -> None:
        poller = zmq.Poller()
        for source in (self._router, self._wakeup_reader):
            poller.register(source, zmq.POLLIN)
        while not self._is_closing:
            poller.poll(_POLL_MS)
            self._clear_wakeup()
            for (identity, *frames), key in _receive_frames(self._router):
                if not self._admission.is_known(key):
                    continue
                self.received_bytes += sum(map(len, frames))
                origin = identity.decode(errors="replace")
                self._keys[origin] = key
                try:
                    self._route(origin, self._checked_chunk(identity, origin, frames))
                except BadMessage as error:
                    self._reject(origin, error)
            while (chunk := self._next_chunk()) is not None:
                self._route(self.me, chunk)
            for name, peer in self._peers.items():
                while (chunk := peer.next_chunk()) is not None:
                    self._send(name, chunk)

    def _reject(self, origin: str, error: BadMessage) -> None:
        self._num_rejected += 1
        if self._num_rejected <= MAX_REPORTED_REJECTIONS:
            self._on_rejected(origin[:MAX_NAME_BYTES], str(error))

    def _checked_chunk(self, identity: bytes, origin: str, frames: list[bytes]) -> MessageChunk:
        """Decode a peer's chunk, or raise BadMessage if the peer may not send it."""
        chunk = decode_chunk(frames)
        is_named = origin.encode() == identity and identity[0] and len(identity) <= MAX_NAME_BYTES
        if chunk.kind == PEER_JOINED or (
            chunk.kind == HELLO and (origin == self.me or not is_named)
        ):
            raise BadMessage("It sent a frame that only the server may send.")
        if chunk.kind != HELLO and origin not in self._peers:
            raise BadMessage("It sent a chunk before its HELLO.")
        return chunk

    def _route(self, origin: str, chunk: MessageChunk) -> None:
        if chunk.kind == HELLO:
            self._announce(origin, chunk.message_id)
            return
        if chunk.kind >= ACK and origin in self._peers:
            self._peers[origin].acknowledge(chunk.key)
        forwarded = chunk._replace(peer=origin)
        peer = self._peers.get(chunk.peer)
        if chunk.peer == self.me:
            self._on_chunk(forwarded)
        elif peer is None:
            return  # the sender keeps it, and sends it again once that peer has connected
        elif chunk.kind >= ACK:
            self._send(chunk.peer, forwarded)
        elif peer.chunks.count(origin) >= 2 * MAX_WINDOW:
            raise BadMessage(f"It sent too many unacknowledged chunks to {chunk.peer}.")
        else:
            peer.chunks.put(forwarded)

    def _announce(self, name: str, session: int) -> None:
        """Introduce a new peer and the others to each other, so that all resend what was lost."""
        for other, peer in self._peers.items():
            if other != name:
                peer.chunks.drop(lambda origin, _: origin == name)
                self._send(other, MessageChunk(PEER_JOINED, name, message_id=session))
                self._send(name, MessageChunk(PEER_JOINED, other, message_id=peer.session))
        self._peers[name] = _PeerQueue(session)
        self._send(name, MessageChunk(PEER_JOINED, name, message_id=session))
        self._on_chunk(MessageChunk(PEER_JOINED, name, message_id=session))

    def _send(self, name: str, chunk: MessageChunk) -> None:
        if not self._admission.is_known(self._keys[name]):
            return
        frames = chunk.frames()
        self._router.send_multipart([name.encode(), *frames])
        self.sent_bytes += sum(map(len, frames))


def _receive_frames(sock: zmq.Socket[bytes]) -> Iterator[tuple[list[bytes], bytes]]:
    """Yield the frames of each waiting message, and on the relay's side the sender's key."""
    for _ in range(_RECEIVE_BATCH):
        try:
            frames = sock.recv_multipart(zmq.NOBLOCK, copy=False)
        except zmq.Again:
            return
        key = sender_key(frames[-1]) if sock.type == zmq.ROUTER else b""
        yield [frame.bytes for frame in frames], key


def split_address(address: str) -> tuple[str, bytes]:
    """Split host:port#key into the endpoint and the key, which may itself contain `:` and `#`."""
    endpoint = address[: -KEY_LENGTH - 1]
    key = address[-KEY_LENGTH:]
    if not endpoint or address[-KEY_LENGTH - 1] != "#" or not is_key(key.encode()):
        raise JoinError(f"{address!r:.80} is not a server's address of the form host:port#key.")
    return endpoint, key.encode()
