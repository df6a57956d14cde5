"""The link to one peer: the choice of its connection, and the chunks of all its channels.

Either side may dial, so that one of them can be behind NAT. The side with the smaller key leads:
it chooses the connection that both use, and numbers its choices. Nothing is sent twice. When a
connection ends, so do the channels that used it, and the link connects again for later ones.
"""

from __future__ import annotations

import math
import struct
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field

import zmq

from coterie.cluster.transport.connection.silence import silence_limit_s
from coterie.cluster.transport.data.peer_contacts import Contact
from coterie.cluster.transport.data.peer_socket import MAX_CHUNK_BYTES, Connection, PeerSocket
from coterie.cluster.transport.data.peer_streams import (
    MAX_WINDOW_BYTES,
    Completions,
    Conversation,
    Stream,
)

HEAD = struct.Struct("<QQQQ")  # a kind, a channel, a lane, and a number whose meaning is below
DATA = 0  # the size of the message to which the chunk belongs
GRANT = 1  # how many bytes the stream may have sent in all
CLOSE = 2
PING, PONG = 3, 4  # the time of the ping in nanoseconds
HELLO = 5  # from the side that has dialled or a leader in doubt, with the last choice that it knows
ANSWER = 6  # to a leader's HELLO
CHOSEN = 7  # the number of this choice
RESET = 8  # asks the side that has dialled to hang up
GREETINGS = (HELLO, ANSWER, CHOSEN)  # Each carries its sender's contact.

STANDING = 0  # the channel that every link has, and that starts anew with each connection
REQUESTS, RESPONSES = 0, 1  # its lanes

MIN_CHUNK_BYTES = 1 << 14
RATE_MEMORY_S = 0.1
CHUNKS_PER_MEMORY = 8  # A chunk lasts about 12 ms at the link's recent rate.
LOCAL_WINDOW_BYTES = 1 << 22  # More would only evict the processor's caches.
GREET_S = 1.0
LEADER_DELAY_S = 1.0
REDIAL_S = 0.2
ROUND_TRIP_S = 10.0
# The peer may have to hear of this side from the coordinator first. If its machine accepts the
# dial, only its process is slow.
CONNECT_S = 10.0
ANSWERED_CONNECT_S = 90.0
MAX_UNOPENED = 4
MAX_CLOSED = 256
NUM_REPEATED_CLOSES = 16


@dataclass
class Meter:
    """Adds up the bytes of large messages, and the time during which they were arriving."""

    num_bytes: int = 0
    seconds: float = 0.0
    _until_s: float = 0.0

    def add(self, num_bytes: int, since_s: float, now_s: float) -> None:
        """Count a chunk whose predecessor has arrived at `since_s`."""
        self.num_bytes += num_bytes
        self.seconds += now_s - max(since_s, self._until_s)
        self._until_s = now_s


@dataclass
class Switchboard:
    """What the links of one process share."""

    socket: PeerSocket
    on_standing: Callable[[Link, Conversation], None]
    completions: Completions = field(default_factory=list)
    routes: dict[bytes, tuple[Link, Connection]] = field(default_factory=dict)
    blocked: set[Link] = field(default_factory=set)  # whose queues are full
    broken: list[tuple[Link, Connection]] = field(default_factory=list)  # with unread messages
    meter: Meter = field(default_factory=Meter)  # of all other machines together
    moved_bytes: int = 0


class Link:
    """The state of one pair. Callers hold the lock of the `PeerLinks`."""

    def __init__(self, board: Switchboard, contact: Contact, ip: str) -> None:
        self._board = board
        self._socket = board.socket
        self.contact = contact
        self._ip = ip
        self._leads = self._socket.contact.key < contact.key
        self.wanted_until_s = math.inf
        self.connection: Connection | None = None
        self.dialed: Connection | None = None
        self._choice = 0
        self._greeted_as = contact  # where the peer was when the connection was chosen
        self._dial_at_s = self._greet_at_s = self._ping_at_s = self._awaited_s = 0.0
        self._conversations: dict[int, Conversation] = {}
        self._closed: dict[int, None] = {}  # the latest channels that have ended, in order
        self._notices = deque[bytes]()  # which go before any chunk
        self._sending: dict[tuple[Conversation, int], Stream] = {}
        self._recent_bytes = self._sent_at_s = self._chunk_at_s = 0.0
        self._chunk_stream: Stream | None = None
        self.round_trip_s = math.inf
        self.meter = Meter()
        self._restart_standing()
        self._plan_dial(0.0)

    @property
    def is_idle(self) -> bool:
        """Whether nothing would be lost by forgetting this peer."""
        is_open = any(each.peer for each in self._conversations.values() if each.number)
        is_wanted = time.monotonic() < self.wanted_until_s
        return not (is_wanted or self.connection or is_open or _waits(self.standing))

    def update(self, contact: Contact, ip: str) -> None:
        """Follow the peer to another address."""
        has_moved = contact != self.contact and contact != self._greeted_as
        is_misdialed = (contact.port, ip) != (self.contact.port, self._ip)
        self.contact = contact
        self._ip = ip
        connection = self.connection
        if connection is None:
            if is_misdialed:
                self._stop_dialing()
                self._plan_dial(0.0)
        elif has_moved or (is_misdialed and connection.url):
            self.replace_connection()

    def replace_connection(self) -> None:
        """Connect again because one side has a new address."""
        if self.connection is None:
            self._stop_dialing()
        elif not self.connection.is_local:
            self._drop("has a new connection", ends_unused=False)
        self._dial_at_s = 0.0

    def open(self, number: int, peer: str, window_bytes: int) -> Conversation:
        """Return the conversation of a channel, which has ended if it was open before."""
        if self._is_silent():  # The peer may have given it up, which would end the new channel too.
            self.replace_connection()
        conversation = self._conversations.get(number)
        if conversation is None or conversation.peer:
            is_reused = conversation is not None or number in self._closed
            conversation = Conversation(number, self._board.completions)
            if is_reused:
                conversation.end("has left the group")
            else:
                self._conversations[number] = conversation
        conversation.peer = peer
        conversation.window_bytes = window_bytes
        return conversation

    def close(self, conversation: Conversation) -> None:
        """End a conversation on both sides, and discard its messages from now on."""
        self._end(conversation, "was disconnected from this side")
        conversation.streams.clear()
        if self._conversations.get(conversation.number) is conversation:
            del self._conversations[conversation.number]
        self.flush()

    def close_all(self) -> None:
        """End all conversations and the connection."""
        self.wanted_until_s = 0.0
        self._drop("was disconnected from this side")
        self._stop_dialing()

    def start_sending(self, conversation: Conversation, lane: int) -> None:
        """Send what was added to a stream."""
        self._sending[conversation, lane] = conversation.stream(lane)
        self.flush()

    def take(self, conversation: Conversation, lane: int, change: Callable[[Stream], None]) -> None:
        """Add a chunk or a receive to a stream, and let the peer send more if there is room."""
        stream = conversation.stream(lane)
        try:
            change(stream)
        except ValueError as error:
            self._end(conversation, str(error))
        if conversation.problem:
            conversation.end(conversation.problem)
        elif self.connection is not None and conversation.peer:
            window = self._window_bytes(conversation)
            max_window = window if self.connection.is_local else MAX_WINDOW_BYTES
            if limit_bytes := stream.grant(window, max_window):
                conversation.is_used = True
                self._notices.append(HEAD.pack(GRANT, conversation.number, lane, limit_bytes))
        if self._notices:
            self.flush()

    def flush(self) -> bool:
        """Fill the connection's queue, and return whether anything was sent."""
        self._board.blocked.discard(self)
        connection = self.connection
        has_sent = False
        try:
            while connection is not None and (self._notices or self._sending):
                if not self._send_next(connection):
                    self._board.blocked.add(self)
                    break
                has_sent = True
        except ConnectionError:
            assert connection is not None
            self._board.broken.append((self, connection))
        return has_sent

    def receive(self, connection: Connection, frames: list[zmq.Frame]) -> None:
        """Handle a message."""
        head = frames[0].buffer
        kind, number, lane, value = HEAD.unpack_from(head)
        if kind in GREETINGS:
            self._on_greeting(connection, kind, value, frames[-1])
        elif kind == RESET:
            self.lose(connection)
        elif connection is not self.connection:
            return
        elif kind == DATA:
            chunk = frames[1].buffer if len(frames) > 1 else head[HEAD.size :]
            self._on_chunk(number, lane, value, chunk)
        elif kind == GRANT and (conversation := self._conversation(number)):
            conversation.stream(lane).limit_bytes = value
            conversation.is_used = True
            self.start_sending(conversation, lane)
        elif kind == CLOSE and (conversation := self._conversation(number)):
            conversation.end("has left the group")
            self._forget_unopened()
        elif kind == PING:
            self._notify(PONG, value)
        elif kind == PONG:
            self.round_trip_s = min(self.round_trip_s, (time.perf_counter_ns() - value) / 1e9)

    def lose(self, connection: Connection) -> None:
        """Handle the end of a connection, after its last message."""
        if connection is self.connection:
            self._drop("has closed its connection")
        elif connection is self.dialed:
            self._stop_dialing()
            self._plan_dial(REDIAL_S)
        else:
            self._board.routes.pop(connection.route, None)

    def ping(self) -> None:
        """Measure the round trip. This also finds out whether the connection has ended."""
        self._ping_at_s = time.monotonic() + ROUND_TRIP_S
        self._notify(PING, time.perf_counter_ns())

    def tick(self, elapsed_s: float) -> None:
        """Dial, greet and ping when that is due, and end the waits for a silent peer."""
        now_s = time.monotonic()
        if self.connection is None:
            self._keep_dialing(now_s)
            self._count_unconnected(elapsed_s)
            return
        # After an outage, TCP stays silent until its next attempt, so only the wait itself counts.
        is_awaited = any(map(_waits, self._conversations.values()))
        self._awaited_s = self._awaited_s + elapsed_s if is_awaited else 0.0
        if is_awaited and self._is_silent(self._awaited_s):
            self._drop("has been silent for too long", is_silent=True)
        elif now_s >= self._ping_at_s:
            self.ping()

    def _is_silent(self, max_s: float = math.inf) -> bool:
        floor_s = self._socket.channel.silence_s
        if self.connection is None or max_s < floor_s or not (state := self.connection.tcp_state()):
            return False
        return min(state.silent_s, max_s) > silence_limit_s(state.round_trip_s, floor_s)

    def _keep_dialing(self, now_s: float) -> None:
        if self.is_idle:
            self._stop_dialing()
            return
        if self.dialed is None and now_s >= self._dial_at_s:
            self.dialed = self._socket.dial(self.contact, self._ip)
            self._greet_at_s = now_s
            self._board.routes[self.dialed.route] = self, self.dialed
        if self.dialed is not None and now_s >= self._greet_at_s:
            self._greet_at_s = now_s + GREET_S
            self._greet(self.dialed, HELLO)

    def _count_unconnected(self, elapsed_s: float) -> None:
        if self.dialed is not None and self.dialed.is_answered:
            elapsed_s *= CONNECT_S / ANSWERED_CONNECT_S
        for conversation in [each for each in self._conversations.values() if _waits(each)]:
            conversation.unconnected_s += elapsed_s
            if conversation.unconnected_s > max(CONNECT_S, self._socket.channel.silence_s):
                self._end(conversation, "cannot be reached", is_silent=True)

    def _plan_dial(self, delay_s: float) -> None:
        self._dial_at_s = time.monotonic() + delay_s + (LEADER_DELAY_S if self._leads else 0.0)

    def _stop_dialing(self) -> None:
        if self.dialed is not None:
            self._discard(self.dialed)
        self.dialed = None

    def _discard(self, connection: Connection) -> None:
        self._board.routes.pop(connection.route, None)
        if connection.url:
            self._socket.hang_up(connection)
            return
        with suppress(ConnectionError):  # ZeroMQ cannot close a connection that it has accepted.
            self._socket.send(connection.route, HEAD.pack(RESET, 0, 0, 0))

    def _greet(self, connection: Connection, kind: int) -> None:
        head = HEAD.pack(kind, 0, 0, self._choice)
        contact = self._socket.contact.text()
        try:
            self._socket.send(connection.route, head, contact.encode())
        except ConnectionError:
            self._board.broken.append((self, connection))

    def _on_greeting(self, connection: Connection, kind: int, choice: int, body: zmq.Frame) -> None:
        contact = Contact.parse(body.bytes.decode())
        if connection is self.connection or contact.key != self.contact.key:
            return
        if not self._leads:
            if kind == CHOSEN and choice > self._choice:
                self._choice = choice
                self._use(connection, contact, body)
                return
            if kind == HELLO:
                self._greet(connection, ANSWER)
        elif kind == HELLO and choice < self._choice:
            # The follower may have abandoned this dial for a later choice. If not, it will answer.
            if self.connection is None:
                self._greet(connection, HELLO)
        # A follower that knows the latest choice and dials has given that connection up.
        elif self.connection is None or kind == HELLO:
            self._choice = max(self._choice, choice) + 1
            self._greet(connection, CHOSEN)
            self._use(connection, contact, body)
            return
        if connection is not self.dialed:
            self._board.routes.pop(connection.route, None)

    def _use(self, connection: Connection, greeted_as: Contact, frame: zmq.Frame) -> None:
        if self.connection is not None:
            self._drop("has a new connection", ends_unused=False)
        if connection is not self.dialed:
            self._stop_dialing()
        self.connection = connection
        self.dialed = None
        self._greeted_as = greeted_as
        connection.adopt(frame, self._socket.channel.max_unsent_bytes)
        for conversation in self._conversations.values():
            conversation.unconnected_s = 0.0
        # The peer may wait in a channel that has ended while there was no connection.
        latest = list(self._closed)[-NUM_REPEATED_CLOSES:]
        self._notices.extend(HEAD.pack(CLOSE, number, 0, 0) for number in latest)
        self.round_trip_s = math.inf
        self.ping()

    def _drop(self, problem: str, is_silent: bool = False, ends_unused: bool = True) -> None:
        connection, self.connection = self.connection, None
        if connection is not None:
            self._discard(connection)
        self._notices.clear()
        for conversation in list(self._conversations.values()):
            if conversation.is_used or ends_unused:
                self._end(conversation, problem, is_silent)
        self._forget_unopened()
        self._plan_dial(0.0)

    def _end(self, conversation: Conversation, problem: str, is_silent: bool = False) -> None:
        conversation.end(problem, is_silent)
        if conversation is self.standing:
            self._restart_standing()
        elif conversation.number not in self._closed:
            self._remember_closed(conversation.number)
            if self.connection is not None:
                self._notices.append(HEAD.pack(CLOSE, conversation.number, 0, 0))

    def _restart_standing(self) -> None:
        self.standing = Conversation(STANDING, self._board.completions, peer="the peer")
        self._conversations[STANDING] = self.standing
        self._board.on_standing(self, self.standing)

    def _remember_closed(self, number: int) -> None:
        self._closed[number] = None
        if len(self._closed) > MAX_CLOSED:
            del self._closed[next(iter(self._closed))]

    def _forget_unopened(self) -> None:
        ended = [each for each in self._conversations.values() if each.problem and not each.peer]
        for conversation in ended[:-MAX_UNOPENED]:
            self._remember_closed(self._conversations.pop(conversation.number).number)

    def _conversation(self, number: int) -> Conversation | None:
        """Return the conversation that a message belongs to, or None if it has ended."""
        if number not in self._conversations and number not in self._closed:
            self._conversations[number] = Conversation(number, self._board.completions)
        conversation = self._conversations.get(number)
        return None if conversation is None or conversation.problem else conversation

    def _on_chunk(self, number: int, lane: int, size: int, chunk: memoryview) -> None:
        if (conversation := self._conversation(number)) is None:
            return
        conversation.is_used, stream, now_s = True, conversation.stream(lane), time.perf_counter()
        self._board.moved_bytes += len(chunk)
        if stream is self._chunk_stream and stream.is_within_message:
            self.meter.add(len(chunk), self._chunk_at_s, now_s)
            if self.connection is not None and not self.connection.is_local:
                self._board.meter.add(len(chunk), self._chunk_at_s, now_s)
        # While nothing receives, the gaps between chunks show the window and not the link.
        self._chunk_stream = stream if stream.is_receiving else None
        self._chunk_at_s = now_s
        self.take(conversation, lane, lambda _: stream.add_chunk(size, chunk))

    def _notify(self, kind: int, value: int) -> None:
        if self.connection is not None:
            self._notices.append(HEAD.pack(kind, 0, 0, value))
            self.flush()

    def _send_next(self, connection: Connection) -> bool:
        """Send a notice or the next stream's chunk, or return False if the queue is full."""
        if self._notices:
            if is_sent := self._socket.send(connection.route, self._notices[0]):
                self._notices.popleft()
            return is_sent
        (conversation, lane), stream = turn = next(iter(self._sending.items()))
        window = self._window_bytes(conversation)
        if (found := stream.next_chunk(self._chunk_bytes(connection), window)) is None:
            del self._sending[turn[0]]
            return True
        size, chunk = found
        head = HEAD.pack(DATA, conversation.number, lane, size)
        frames = (head + chunk, None) if len(chunk) <= MIN_CHUNK_BYTES else (head, chunk)
        if not self._socket.send(connection.route, *frames):
            return False
        stream.mark_sent(size, len(chunk))
        conversation.is_used = True
        self._recent_bytes += len(chunk)
        self._board.moved_bytes += len(chunk)
        self._sending[turn[0]] = self._sending.pop(turn[0])
        return True

    def _window_bytes(self, conversation: Conversation) -> int:
        is_local = self.connection is not None and self.connection.is_local
        return min(conversation.window_bytes, LOCAL_WINDOW_BYTES if is_local else MAX_WINDOW_BYTES)

    def _chunk_bytes(self, connection: Connection) -> int:
        """Return a size that costs little Python on a fast link, and little delay on a slow one."""
        if connection.is_local:
            return MAX_CHUNK_BYTES
        before_s, self._sent_at_s = self._sent_at_s, time.perf_counter()
        self._recent_bytes *= math.exp((before_s - self._sent_at_s) / RATE_MEMORY_S)
        wanted_bytes = int(self._recent_bytes / CHUNKS_PER_MEMORY)
        return min(max(wanted_bytes, MIN_CHUNK_BYTES), MAX_CHUNK_BYTES)


def _waits(conversation: Conversation) -> bool:
    """Return whether anything depends on the peer, apart from listening for its requests."""
    return any(
        stream.is_waiting
        for lane, stream in conversation.streams.items()
        if (conversation.number, lane) != (STANDING, REQUESTS)
    )
