"""The central store of knowledge updates in the server process, and each agent's copy of it.

An agent reads each update once for all of its learners, and does not read its own. It never waits
for a response. If the store restarts, the agent reads it from the beginning.
"""

from __future__ import annotations

import json
import secrets
import struct
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, field

from coterie.cluster.transport.control.messages import SERVER, Goodbye, Hello, Stop, WhoAreYou
from coterie.cluster.transport.data.kafka import KafkaTopic
from coterie.cluster.transport.data.relay_mailbox import Mailbox
from coterie.errors import JoinError, KnowledgeUpdateError
from coterie.knowledge.update_store import MemoryUpdateStore, ReceivedUpdates
from coterie.rounds.agents.runtime import effects
from coterie.runs.checkpoints.safetensors_header import Header

STORE_CHANNEL = "update-store"
ANSWER_CHANNEL = "updates"
PUBLISH = b"P"
REQUEST = b"A"
MAX_STORE_BYTES = 1 << 28  # that a store keeps
MAX_ANSWER_BYTES = 1 << 24  # of one answer; the next one continues
RETRY_S = 2.0  # until an unanswered request is repeated
SILENCE_TIMEOUT_S = 15.0  # without an answer, until the store counts as lost
_REQUEST_HEAD = struct.Struct("!QQ")  # session of the store (0: none yet), cursor; then teachers
_ANSWER_HEAD = struct.Struct("!QQQ")  # session of the store, first and last cursor
_LENGTH = struct.Struct("!I")


@dataclass(frozen=True)
class UpdateRouting:
    """The teachers whose updates an agent receives and sends. None stands for all teachers.

    Updates between learners of one agent are neither sent nor received.

    >>> routing = UpdateRouting.of(["ann", "bob"], [("ann", "bob", "cid"), ("eve", "dan")])
    >>> sorted(routing.incoming), sorted(routing.outgoing)
    (['cid'], ['ann', 'bob'])
    >>> UpdateRouting.of(["ann", "bob"], [("ann", "bob")]).incoming
    frozenset()
    """

    incoming: frozenset[str] | None = None
    outgoing: frozenset[str] | None = None

    @classmethod
    def of(cls, local_learners: Collection[str], groups: Sequence[Sequence[str]]) -> UpdateRouting:
        """Return the routing for learners that exchange updates within these groups."""
        shared_groups = [
            group
            for group in groups
            if set(group) & set(local_learners) and set(group) - set(local_learners)
        ]
        members = frozenset(name for group in shared_groups for name in group)
        return cls(members.difference(local_learners), members.intersection(local_learners))

    def is_outgoing(self, data: bytes) -> bool:
        """Return whether a learner on another agent needs this update."""
        topic = topic_of(data)
        return self.outgoing is None or topic is None or topic[0] in self.outgoing


ALL_UPDATES = UpdateRouting()


@dataclass
class CentralUpdateStore:
    """Keeps updates, and sends each agent what others published since its last request.

    An agent that names teachers receives their updates only.

    >>> store = CentralUpdateStore(session_id=7)
    >>> store.handle_request("ann", PUBLISH + b"greek")
    b''
    >>> store.handle_request("bob", REQUEST + _REQUEST_HEAD.pack(0, 0))[-9:]
    b'\\x00\\x00\\x00\\x05greek'
    """

    max_age_s: float = 600.0
    clock: Callable[[], float] = time.monotonic
    session_id: int = field(default_factory=lambda: secrets.randbits(63) + 1)  # unique

    def __post_init__(self) -> None:
        self._updates: dict[int, tuple[str, float, bytes]] = {}  # by number: author, time, data
        self._newest_by_topic: dict[tuple[str, str], int] = {}  # the number of its update
        self._last_number = self._kept_bytes = 0

    def handle_request(self, origin: str, data: bytes) -> bytes:
        """Handle an agent's message, and return the response, which may be empty."""
        if data[:1] == PUBLISH:
            self._store(origin, data[1:])
            self._expire()
        elif data[:1] == REQUEST and len(data) >= 1 + _REQUEST_HEAD.size:
            session_id, cursor = _REQUEST_HEAD.unpack_from(data, 1)
            wanted = data[1 + _REQUEST_HEAD.size :].decode(errors="replace")
            self._expire()
            return self._answer(
                origin, cursor if session_id == self.session_id else 0, wanted.split()
            )
        return b""

    def _store(self, origin: str, data: bytes) -> None:
        """Keep an update, in place of the one before it on the same topic."""
        self._last_number += 1
        topic = topic_of(data)
        if topic is not None and topic in self._newest_by_topic:
            self._drop(self._newest_by_topic[topic])
        if topic is not None:
            self._newest_by_topic[topic] = self._last_number
        self._updates[self._last_number] = (origin, self.clock(), data)
        self._kept_bytes += len(data)

    def _drop(self, number: int) -> None:
        if number in self._updates:  # it may have expired
            self._kept_bytes -= len(self._updates.pop(number)[2])

    def _answer(self, origin: str, start_cursor: int, wanted: Sequence[str]) -> bytes:
        packed_updates: list[bytes] = []
        num_bytes = 0
        cursor = start_cursor
        teachers = {number: teacher for (teacher, _), number in self._newest_by_topic.items()}
        for number, (author, _, data) in self._updates.items():
            if number <= cursor:
                continue
            if author != origin and (not wanted or teachers.get(number) in wanted):
                num_bytes += len(data)
                if packed_updates and num_bytes > MAX_ANSWER_BYTES:
                    break
                packed_updates.append(_LENGTH.pack(len(data)) + data)
            cursor = number
        return _ANSWER_HEAD.pack(self.session_id, start_cursor, cursor) + b"".join(packed_updates)

    def _expire(self) -> None:
        oldest_s = self.clock() - self.max_age_s
        for number in list(self._updates):
            if self._updates[number][1] >= oldest_s and self._kept_bytes <= MAX_STORE_BYTES:
                return
            self._drop(number)


def serve_update_store(hello: Hello, store: CentralUpdateStore) -> effects.EffectGenerator[str]:
    """Run the central store until the coordinator says to stop, and return its reason."""
    while True:
        message = yield effects.ReceiveAny(STORE_CHANNEL)
        if isinstance(message, tuple):
            origin, data = message
            if answer := store.handle_request(origin, data):
                yield effects.SendBytes(origin, ANSWER_CHANNEL, answer)
        elif isinstance(message, Stop):
            yield effects.SendMessage(Goodbye())
            return message.reason
        elif isinstance(message, WhoAreYou):
            yield effects.SendMessage(hello)


def topic_of(data: bytes) -> tuple[str, str] | None:
    """Return the teacher and transfer method from an update's header, or None if it is invalid.

    >>> topic_of(b"no update")
    """
    try:
        metadata = json.loads(Header.read(data).metadata["lesson"])
        return str(metadata["teacher"]), str(metadata["currency"])
    except ValueError, LookupError, TypeError:
        return None


class RemoteUpdateStore:
    """An agent's copy of the central store, which polls for updates without blocking."""

    def __init__(
        self,
        mailbox: Mailbox | None = None,
        max_age_s: float = 600.0,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._mailbox = mailbox
        self._clock = clock
        self._local_copy = MemoryUpdateStore(MAX_STORE_BYTES, max_age_s, clock)
        self._routing = ALL_UPDATES
        self._session_id = self._cursor = 0
        self._requested_at_s: float | None = None
        self._answered_at_s = clock()
        self.sent_bytes = self.received_bytes = 0  # of updates, over the network

    def connect(self, mailbox: Mailbox) -> None:
        """Switch to the connection of a store that replaces a lost one."""
        self._mailbox, self._requested_at_s, self._answered_at_s = mailbox, None, self._clock()

    def set_routing(self, routing: UpdateRouting) -> None:
        """Exchange only these updates from now on. Withheld updates are not sent later."""
        self._routing = routing

    def publish(self, data: bytes) -> None:
        """Publish an update, or raise JoinError if the store has been silent for too long."""
        self._local_copy.publish(data)
        if not self._routing.is_outgoing(data):
            return
        self._connected_mailbox().send_message(SERVER, STORE_CHANNEL, PUBLISH + data)
        self.sent_bytes += len(data)

    def since(self, cursor: int) -> ReceivedUpdates:
        """Return the updates after a cursor, including this agent's own."""
        self._poll()
        return self._local_copy.since(cursor)

    def _poll(self) -> None:
        if self._mailbox is None:
            return
        while self._mailbox.has_message(ANSWER_CHANNEL):
            _, answer = self._mailbox.receive_message(ANSWER_CHANNEL)
            self._receive_answer(answer)
        now_s = self._clock()
        incoming = self._routing.incoming
        if incoming is not None and not incoming:  # without requests, silence says nothing
            self._requested_at_s = None
            self._answered_at_s = now_s
            return
        if self._requested_at_s is None or now_s - self._requested_at_s > RETRY_S:
            self._requested_at_s = now_s
            wanted = " ".join(sorted(incoming or ())).encode()
            self._mailbox.send_message(
                SERVER,
                STORE_CHANNEL,
                REQUEST + _REQUEST_HEAD.pack(self._session_id, self._cursor) + wanted,
            )

    def _receive_answer(self, answer: bytes) -> None:
        self._requested_at_s, self._answered_at_s = None, self._clock()
        if len(answer) < _ANSWER_HEAD.size:
            raise KnowledgeUpdateError(
                f"The response of the update store is too short: {len(answer)} bytes."
            )
        session_id, start_cursor, cursor = _ANSWER_HEAD.unpack_from(answer)
        if start_cursor != (self._cursor if session_id == self._session_id else 0):
            return  # the answer to a repeated request
        self._session_id = session_id
        self._cursor = cursor
        for data in _split_updates(memoryview(answer)[_ANSWER_HEAD.size :]):
            self.received_bytes += len(data)
            self._local_copy.publish(data)

    def _connected_mailbox(self) -> Mailbox:
        """Return the connection to the store, or raise JoinError if the store does not respond."""
        if self._mailbox is None:
            raise JoinError("there is no update store yet")
        silent_s = self._clock() - self._answered_at_s
        if self._mailbox.lost_reason or (
            self._requested_at_s is not None and silent_s > SILENCE_TIMEOUT_S
        ):
            self._mailbox.discard(STORE_CHANNEL)  # outdated by the time it arrives
            raise JoinError(
                self._mailbox.lost_reason
                or f"the update store has not answered for {silent_s:.0f} s"
            )
        return self._mailbox


class TopicUpdateStore:
    """An agent's copy of a store that is a topic of a message broker."""

    def __init__(self, topic: KafkaTopic, max_age_s: float = 600.0) -> None:
        self._topic = topic
        self._local_copy = MemoryUpdateStore(MAX_STORE_BYTES, max_age_s)
        self._routing = ALL_UPDATES

    def set_routing(self, routing: UpdateRouting) -> None:
        """Send only these updates from now on. The whole topic is still read."""
        self._routing = routing

    def publish(self, data: bytes) -> None:
        self._local_copy.publish(data)
        if self._routing.is_outgoing(data):
            self._topic.send(data)

    def since(self, cursor: int) -> ReceivedUpdates:
        """Return the updates after a cursor, including this agent's own."""
        for data in self._topic.read():
            self._local_copy.publish(data)
        return self._local_copy.since(cursor)


def _split_updates(packed_updates: memoryview) -> Iterator[bytes]:
    while packed_updates:
        length = int.from_bytes(packed_updates[: _LENGTH.size], "big")
        if len(packed_updates) < _LENGTH.size + length:
            raise KnowledgeUpdateError("The update store sent an incomplete update.")
        yield bytes(packed_updates[_LENGTH.size : _LENGTH.size + length])
        packed_updates = packed_updates[_LENGTH.size + length :]
