"""The parameter-server transport: a relay for peers that can only connect outwards.

The relay runs in the parameter server's process and is its mailbox too; agents of other machines
reach it through the coordinator's port. It holds at most twice `WINDOW` chunks for each pair of
peers and has at most `WINDOW` on their way to a peer, so that a slow peer fills neither the relay
nor the kernel's buffers. Whoever holds the agents' key may use any name. The coordinator imports
this module without torch.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterable, Iterator

import zmq
from zmq.auth.thread import ThreadAuthenticator

from coterie.errors import JoinError
from coterie.transport.control.admission import Admission
from coterie.transport.control.channel import LINGER_MS, Inbox
from coterie.transport.control.encoding import BadMessage
from coterie.transport.control.greeting import name_of_identity, padded_identity
from coterie.transport.control.handshake import Handshake, HandshakeMonitor
from coterie.transport.control.keys import KEY_LENGTH, JoinKey, is_key
from coterie.transport.control.messages import SERVER
from coterie.transport.control.port_forwarder import LOOPBACK
from coterie.transport.data.relay_chunks import (
    ACK,
    HELLO,
    PEER_JOINED,
    MessageChunk,
    RoundRobinQueue,
    decode_chunk,
)
from coterie.transport.data.relay_collectives import RelayCollectives
from coterie.transport.data.relay_mailbox import WINDOW, Mailbox

BUFFER_BYTES = 1 << 18  # per direction; small, as urgent messages queue behind it
SERVER_TIMEOUT_S = 15.0  # without a connection, after which waiting for messages is aborted
MAX_FRAME_BYTES = 1 << 20  # ZeroMQ closes connections that send more
MAX_NAME_BYTES = 64
MAX_REPORTED_REJECTIONS = 100  # of one server: a broken peer must not fill the event log

_RECEIVE_BATCH = 64  # frames received before any is sent
_POLL_MS = 500


class ServerTransport(RelayCollectives):
    """A peer's connection to the relay, with a group's collective operations on top.

    `address` is the relay's; `forwarder` is a port that forwards to it, if it cannot be reached
    directly.

    >>> from coterie.transport.control.keys import CoordinatorKeys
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
        endpoint, server_public = split_address(address)
        super().__init__(me, inbox)
        self._endpoint = forwarder or endpoint
        self._context = zmq.Context()
        self._is_connected = False  # whether the relay has confirmed this peer's HELLO
        self._pending_hello: MessageChunk | None = None  # to send before anything else
        self._last_connected_s = time.monotonic()
        self._thread = threading.Thread(target=self._run, args=(server_public, key), daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Disconnect at once. Queued messages are lost."""
        self._stop(self._thread)
        self._context.destroy(linger=0)

    def _run(self, server_public: bytes, key: JoinKey) -> None:
        dealer = _configure(self._context.socket(zmq.DEALER))
        dealer.identity = padded_identity(self.me)
        dealer.curve_serverkey = server_public
        dealer.curve_publickey, dealer.curve_secretkey = key.agent_public, key.agent_secret
        dealer.sndhwm = WINDOW // 2
        handshakes = HandshakeMonitor(dealer)
        dealer.connect(f"tcp://{self._endpoint}")
        poller = zmq.Poller()
        for source in (handshakes.socket, self._wakeup_reader):
            poller.register(source, zmq.POLLIN)
        is_blocked = False
        while not self._is_closing:
            poller.register(dealer, zmq.POLLIN | (zmq.POLLOUT if is_blocked else 0))
            ready = dict(poller.poll(_POLL_MS))
            if handshakes.socket in ready:
                self._on_handshake(handshakes.read())
            self._clear_wakeup()
            for frames in _receive_frames(dealer):
                self._on_frames(frames)
            is_blocked = self._send_pending(dealer)
            self._check_connection()
        dealer.disable_monitor()
        dealer.close()

    def _on_handshake(self, result: Handshake) -> None:
        match result:
            case Handshake.ACCEPTED:
                self._pending_hello = MessageChunk(HELLO, self.me, message_id=self._session)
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
            self._is_connected, self.lost_reason = True, ""

    def _send_pending(self, dealer: zmq.Socket[bytes]) -> bool:
        """Send as much as ZeroMQ accepts, and return whether more is waiting."""
        if self._pending_hello is not None:
            if not self._send(dealer, self._pending_hello):
                return True
            self._pending_hello = None
        while self._is_connected and (chunk := self._next_chunk()) is not None:
            if not self._send(dealer, chunk):
                self._put_back(chunk)
                return True
        return False

    def _send(self, dealer: zmq.Socket[bytes], chunk: MessageChunk) -> bool:
        frames = chunk.frames()
        try:
            dealer.send_multipart(frames, zmq.NOBLOCK)
        except zmq.Again:
            return False
        self.sent_bytes += sum(map(len, frames))
        return True

    def _mark_lost(self, reason: str) -> None:
        self.lost_reason = reason
        self._inbox.notify()


class _PeerQueue:
    """Chunks that wait at the relay for one peer, and those on their way to it."""

    def __init__(self, session: int) -> None:
        self.session = session
        self.chunks = RoundRobinQueue()
        self.in_flight: set[tuple[str, int, int]] = set()

    def next_chunk(self) -> MessageChunk | None:
        chunk = self.chunks.take() if len(self.in_flight) < WINDOW else None
        if chunk is not None:
            self.in_flight.add(chunk.key)
        return chunk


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
        self._on_rejected, self._num_rejected = on_rejected, 0
        self._peers: dict[str, _PeerQueue] = {}
        public_key, secret_key = zmq.curve_keypair()
        self._context = zmq.Context()
        self._authenticator = ThreadAuthenticator(self._context)
        self._authenticator.start()
        self._authenticator.configure_curve_callback(
            domain="*", credentials_provider=Admission(frozenset(agent_keys))
        )
        self._router = _configure(self._context.socket(zmq.ROUTER))
        self._router.curve_server, self._router.curve_secretkey = True, secret_key
        self._router.router_handover = True
        self._router.sndhwm = 0  # `WINDOW` bounds it
        endpoint = f"{LOOPBACK}:{self._router.bind_to_random_port(f'tcp://{LOOPBACK}')}"
        self.address = f"{endpoint}#{public_key.decode()}"  # host:port#key, for `ServerTransport`
        self._thread = threading.Thread(target=self._serve, daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Close the port."""
        self._stop(self._thread)
        self._router.close(linger=LINGER_MS)
        self._authenticator.stop()
        self._context.term()

    def _serve(self) -> None:
        poller = zmq.Poller()
        for source in (self._router, self._wakeup_reader):
            poller.register(source, zmq.POLLIN)
        while not self._is_closing:
            poller.poll(_POLL_MS)
            self._clear_wakeup()
            for identity, *frames in _receive_frames(self._router):
                self.received_bytes += sum(map(len, frames))
                origin = name_of_identity(identity)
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
        is_named = padded_identity(origin) == identity and len(origin.encode()) <= MAX_NAME_BYTES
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
            self._peers[origin].in_flight.discard(chunk.key)
        forwarded, peer = chunk._replace(peer=origin), self._peers.get(chunk.peer)
        if chunk.peer == self.me:
            self._on_chunk(forwarded)
        elif peer is None:
            return  # the sender keeps it, and sends it again once that peer has connected
        elif chunk.kind >= ACK:
            self._send(chunk.peer, forwarded)
        elif peer.chunks.count(origin) >= 2 * WINDOW:
            raise BadMessage(f"It sent more than {WINDOW} unacknowledged chunks to {chunk.peer}.")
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
        frames = chunk.frames()
        self._router.send_multipart([padded_identity(name), *frames])
        self.sent_bytes += sum(map(len, frames))


def _configure(sock: zmq.Socket[bytes]) -> zmq.Socket[bytes]:
    sock.sndbuf = sock.rcvbuf = BUFFER_BYTES
    sock.rcvhwm = 2 * WINDOW
    sock.maxmsgsize = MAX_FRAME_BYTES
    sock.linger = LINGER_MS
    sock.heartbeat_ivl, sock.heartbeat_timeout = 5_000, 20_000  # TCP alone may miss a broken link
    return sock


def _receive_frames(sock: zmq.Socket[bytes]) -> Iterator[list[bytes]]:
    for _ in range(_RECEIVE_BATCH):
        try:
            yield sock.recv_multipart(zmq.NOBLOCK)
        except zmq.Again:
            return


def split_address(address: str) -> tuple[str, bytes]:
    """Split host:port#key into the endpoint and the key, which may itself contain `:` and `#`."""
    endpoint, key = address[: -KEY_LENGTH - 1], address[-KEY_LENGTH:]
    if not endpoint or address[-KEY_LENGTH - 1] != "#" or not is_key(key.encode()):
        raise JoinError(f"{address!r:.80} is not a server's address of the form host:port#key.")
    return endpoint, key.encode()
