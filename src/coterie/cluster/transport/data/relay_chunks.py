"""The wire format of the parameter-server transport: messages are sent as chunks of 64 KiB."""

from __future__ import annotations

import struct
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from coterie.cluster.transport.control.encoding import BadMessage

CHUNK_BYTES = 1 << 16
MAX_MESSAGE_BYTES = 1 << 33
HELLO, PEER_JOINED, CHUNK, DISCARDED, ACK, NACK = range(1, 7)  # kinds of `MessageChunk`
# magic, kind, lengths of peer and channel, then message_id, chunk_number, total_bytes, previous_id
HEADER = struct.Struct("!2sBBBQIQQ")

_MAGIC = b"*1"


class MessageChunk(NamedTuple):
    """A chunk of a message, or a control frame.

    HELLO and PEER_JOINED carry the session of a peer in `message_id`. DISCARDED replaces a chunk
    that is no longer needed. CHUNK and DISCARDED are answered by ACK, or by NACK if an earlier
    chunk is missing.
    """

    kind: int
    peer: str  # the receiver on the way to the server, the sender on the way from it
    channel: str = ""
    message_id: int = 0  # the sender's session plus a counter: unique
    chunk_number: int = 0
    total_bytes: int = 0
    previous_id: int = 0  # the message before it on its channel, if that may not have arrived
    payload: bytes | memoryview = b""

    @property
    def key(self) -> tuple[str, int, int]:
        """The key that identifies this chunk among those of one process."""
        return self.peer, self.message_id, self.chunk_number

    @property
    def is_last(self) -> bool:
        """Whether this is the last chunk of its message."""
        return (self.chunk_number + 1) * CHUNK_BYTES >= self.total_bytes

    def follows(self, other: MessageChunk) -> bool:
        """Return whether the other chunk has to arrive before this one."""
        if (self.peer, self.channel) != (other.peer, other.channel):
            return False
        return (self.message_id, self.chunk_number) > (other.message_id, other.chunk_number)

    def frames(self) -> list[bytes | memoryview]:
        """Encode the chunk as two frames, a header and a payload."""
        peer = self.peer.encode()
        channel = self.channel.encode()
        lengths = len(peer), len(channel)
        header = HEADER.pack(_MAGIC, self.kind, *lengths, *self[3:7])
        return [header + peer + channel, self.payload]


def decode_chunk(frames: Sequence[bytes]) -> MessageChunk:
    """Decode a chunk from its frames, or raise BadMessage if they are malformed.

    >>> decode_chunk(MessageChunk(CHUNK, "bob", "greeting", 7, 0, 2, 0, b"hi").frames()).payload
    b'hi'
    """
    if len(frames) != 2 or len(frames[0]) < HEADER.size:
        raise BadMessage(f"The {len(frames)} frames are not a header and a payload.")
    header = frames[0][: HEADER.size]
    names = frames[0][HEADER.size :]
    payload = frames[1]
    magic, kind, *lengths, message_id, number, total_bytes, previous_id = HEADER.unpack(header)
    if magic != _MAGIC or not HELLO <= kind <= NACK or len(names) != sum(lengths) or not lengths[0]:
        raise BadMessage("The chunk's header is malformed.")
    if total_bytes > MAX_MESSAGE_BYTES:
        raise BadMessage(f"The message is larger than {MAX_MESSAGE_BYTES} bytes.")
    remaining_bytes = total_bytes - number * CHUNK_BYTES
    if kind in (CHUNK, DISCARDED) and remaining_bytes <= 0 < number:
        raise BadMessage(f"A message of {total_bytes} bytes has no chunk {number}.")
    expected_bytes = min(CHUNK_BYTES, remaining_bytes) if kind == CHUNK else 0
    if len(payload) != expected_bytes:
        raise BadMessage(f"The payload has {len(payload)} bytes instead of {expected_bytes}.")
    try:
        peer, channel = names[: lengths[0]].decode(), names[lengths[0] :].decode()
    except UnicodeDecodeError as error:
        raise BadMessage("The chunk's names are not valid UTF-8.") from error
    return MessageChunk(kind, peer, channel, message_id, number, total_bytes, previous_id, payload)


def split_message(to: str, channel: str, message_id: int, data: bytes) -> Iterator[MessageChunk]:
    """Yield the chunks of a message in order.

    >>> [len(chunk.payload) for chunk in split_message("bob", "c", 1, bytes(CHUNK_BYTES + 1))]
    [65536, 1]
    """
    view = memoryview(data)
    for number in range(max(1, -(-len(data) // CHUNK_BYTES))):
        payload = view[number * CHUNK_BYTES : (number + 1) * CHUNK_BYTES]
        yield MessageChunk(CHUNK, to, channel, message_id, number, len(data), 0, payload)


class RoundRobinQueue:
    """A queue for each peer and channel, served in turn so that small messages pass large ones.

    >>> queue = RoundRobinQueue()
    >>> for channel in "aab":
    ...     queue.put(MessageChunk(CHUNK, "bob", channel))
    >>> [chunk.channel for _ in range(3) if (chunk := queue.take())]
    ['a', 'b', 'a']
    """

    def __init__(self) -> None:
        self._queues: dict[tuple[str, str], deque[MessageChunk]] = {}

    def put(self, chunk: MessageChunk) -> None:
        """Add a chunk to its queue."""
        self._queues.setdefault((chunk.peer, chunk.channel), deque()).append(chunk)

    def take(self, is_allowed: Callable[[str], bool] = bool) -> MessageChunk | None:
        """Remove and return the next chunk for an allowed peer, or None if there is none."""
        key = next((key for key in self._queues if is_allowed(key[0])), None)
        if key is None:
            return None
        queue = self._queues.pop(key)
        chunk = queue.popleft()
        if queue:
            self._queues[key] = queue  # now the last in turn
        return chunk

    def count(self, peer: str) -> int:
        """Return the number of queued chunks for a peer."""
        return sum(len(queue) for key, queue in self._queues.items() if key[0] == peer)

    def drop(self, is_unwanted: Callable[[str, str], bool]) -> None:
        """Remove the queues whose peer and channel are unwanted."""
        self._queues = {key: q for key, q in self._queues.items() if not is_unwanted(*key)}
