"""Messages in chunks arrive complete and in order, although chunks are lost or repeated."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.cluster.transport.control.channel import Inbox
from coterie.cluster.transport.control.encoding import BadMessage
from coterie.cluster.transport.data.relay_chunks import (
    ACK,
    CHUNK,
    CHUNK_BYTES,
    DISCARDED,
    HEADER,
    HELLO,
    NACK,
    PEER_JOINED,
    MessageChunk,
    decode_chunk,
)
from coterie.cluster.transport.data.relay_mailbox import (
    Mailbox,
    _ReceiveBuffer,
    _SendBuffer,
    _version_of,
    group_channel,
)
from coterie.cluster.transport.data.relay_window import WINDOW
from coterie.errors import Aborted, TrainingError

SIZES = st.sampled_from([0, 1, CHUNK_BYTES, CHUNK_BYTES + 1, 3 * CHUNK_BYTES])
names = st.text(min_size=1, max_size=8)


class Peer(Mailbox):
    """A mailbox whose chunks the test transfers."""

    def __init__(self, me: str) -> None:
        super().__init__(me, Inbox())

    def close(self) -> None:
        self._wakeup_reader.close()
        self._wakeup_writer.close()

    def next_chunk(self) -> MessageChunk | None:
        chunk = self._next_chunk()
        return None if chunk is None else chunk._replace(peer=self.me)

    def receive(self, chunk: MessageChunk) -> None:
        self._on_chunk(chunk)

    def reconnect(self, peer: Peer) -> None:
        """The connection to a living peer was restored."""
        self._on_chunk(MessageChunk(PEER_JOINED, peer.me, message_id=peer._session))


@pytest.fixture
def pair() -> tuple[Peer, Peer]:
    return Peer("ann"), Peer("bob")


def settle(ann: Peer, bob: Peer) -> None:
    """Transfer chunks in both directions until there are none."""
    while True:
        moved = False
        for end, other in ((ann, bob), (bob, ann)):
            while (chunk := end.next_chunk()) is not None:
                other.receive(chunk)
                moved = True
        if not moved:
            return


# -- frames -------------------------------------------------------------------------------------


@given(names, st.text(max_size=20), st.integers(0, 2**64 - 1), st.binary(min_size=1, max_size=99))
def test_chunks_survive_encoding(peer: str, channel: str, message_id: int, payload: bytes) -> None:
    chunk = MessageChunk(CHUNK, peer, channel, message_id, 0, len(payload), 5, payload)
    assert decode_chunk(chunk.frames()) == chunk


@given(st.lists(st.binary(max_size=80), max_size=3))
def test_arbitrary_frames_raise_only_bad_message(frames: list[bytes]) -> None:
    with pytest.raises(BadMessage):
        decode_chunk(frames)


@pytest.mark.parametrize(
    "broken",
    [
        MessageChunk(CHUNK, "bob", "c", 1, 0, 10, 0, b"short"),
        MessageChunk(CHUNK, "bob", "c", 1, 1, 10, 0, b""),  # there is no second chunk of ten bytes
        MessageChunk(CHUNK, "bob", "c", 1, 0, 1 << 40, 0, bytes(CHUNK_BYTES)),
        MessageChunk(ACK, "bob", "", 1, 0, 0, 0, b"more"),
        MessageChunk(HELLO - 1, "bob"),
        MessageChunk(NACK + 1, "bob"),
        MessageChunk(CHUNK, "", "c", 1, 0, 1, 0, b"!"),
    ],
)
def test_inconsistent_chunks_are_rejected(broken: MessageChunk) -> None:
    with pytest.raises(BadMessage):
        decode_chunk(broken.frames())


def test_a_header_is_small() -> None:
    assert HEADER.size <= 40


# -- two peers ----------------------------------------------------------------------------------


@given(st.lists(st.tuples(st.sampled_from("xyz"), SIZES), max_size=12))
def test_messages_arrive_complete_and_in_order_per_channel(messages: list[tuple[str, int]]) -> None:
    ann, bob = Peer("ann"), Peer("bob")
    sent: dict[str, list[bytes]] = {}
    for number, (channel, size) in enumerate(messages):
        data = bytes([number]) * size
        ann.send_message("bob", channel, data)
        sent.setdefault(channel, []).append(data)
    settle(ann, bob)
    for channel, expected in sent.items():
        assert [bob.receive_message(channel, timeout_s=0.0) for _ in expected] == [
            ("ann", m) for m in expected
        ]
        assert not bob.has_message(channel)
    ann.close()
    bob.close()


@given(
    st.lists(st.tuples(st.sampled_from("xy"), SIZES), min_size=1, max_size=8),
    st.lists(st.sampled_from(["carry", "lose", "double"]), max_size=40),
)
def test_lost_chunks_are_sent_again_and_repeated_ones_ignored(
    messages: list[tuple[str, int]], fate: list[str]
) -> None:
    """Chunks and answers are lost or repeated, then both peers reconnect."""
    ann, bob = Peer("ann"), Peer("bob")
    for number, (channel, size) in enumerate(messages):
        ann.send_message("bob", channel, bytes([number]) * size)
    fates = deque(fate)
    while fates:
        chunks = [(end, other, end.next_chunk()) for end, other in ((ann, bob), (bob, ann))]
        if not any(chunk for _, _, chunk in chunks):
            break
        for _, other, chunk in chunks:
            what = fates.popleft() if fates else "lose"
            for _ in range({"carry": 1, "lose": 0, "double": 2}[what] if chunk else 0):
                other.receive(chunk)
    ann.reconnect(bob)
    bob.reconnect(ann)
    settle(ann, bob)
    for channel in {channel for channel, _ in messages}:
        wanted = [bytes([i]) * size for i, (ch, size) in enumerate(messages) if ch == channel]
        assert [bob.receive_message(channel, timeout_s=0.0)[1] for _ in wanted] == wanted
        assert not bob.has_message(channel)
    ann.close()
    bob.close()


def test_at_most_a_window_of_chunks_is_unacknowledged(pair: tuple[Peer, Peer]) -> None:
    ann, bob = pair
    ann.send_message("bob", "large", bytes(30 * CHUNK_BYTES))
    num_in_flight = 0
    while (chunk := ann.next_chunk()) is not None:
        bob.receive(chunk)
        num_in_flight += 1
    assert num_in_flight == WINDOW
    settle(ann, bob)
    assert len(bob.receive_message("large", timeout_s=0.0)[1]) == 30 * CHUNK_BYTES


def test_channels_take_turns(pair: tuple[Peer, Peer]) -> None:
    ann, _ = pair
    ann.send_message("bob", "large", bytes(20 * CHUNK_BYTES))
    ann.send_message("bob", "small", b"!")
    order = [chunk.channel for _ in range(3) if (chunk := ann.next_chunk()) is not None]
    assert order == ["large", "small", "large"]


def test_discarded_messages_leave_nothing_behind(pair: tuple[Peer, Peer]) -> None:
    ann, bob = pair
    ann.send_message("bob", "old/1", bytes(3 * CHUNK_BYTES))
    first = ann.next_chunk()
    assert first is not None
    bob.receive(first)  # an incomplete message
    for end in pair:
        end.discard("old")
    settle(ann, bob)
    assert not bob.has_message("old/1")
    ann.send_message("bob", "old/1", b"new")
    settle(ann, bob)
    assert bob.receive_message("old/1", timeout_s=0.0) == ("ann", b"new")


def test_only_group_channels_contain_a_group_version() -> None:
    assert _version_of(group_channel(12, 3)) == 12
    assert {_version_of(name) for name in ("server", "group-x/1", "group", "group-")} == {-1}


def test_a_repeated_chunk_is_acknowledged_and_not_kept() -> None:
    incoming = _ReceiveBuffer()
    chunk = MessageChunk(CHUNK, "ann", "c", 7, 0, 2, 0, b"hi")
    assert [incoming.add_chunk(chunk), incoming.add_chunk(chunk)] == [ACK, ACK]
    assert list(incoming.complete["c"]) == [("ann", b"hi")]


def test_a_chunk_that_arrives_early_is_requested_again() -> None:
    incoming = _ReceiveBuffer()
    late = MessageChunk(CHUNK, "ann", "c", 7, 1, CHUNK_BYTES + 1, 0, b"!")
    assert incoming.add_chunk(late) == NACK
    assert incoming.add_chunk(late._replace(chunk_number=0, payload=bytes(CHUNK_BYTES))) == ACK
    assert incoming.add_chunk(late) == ACK
    assert len(incoming.complete["c"]) == 1


def test_discarded_chunks_keep_their_place_in_the_order() -> None:
    outgoing = _SendBuffer()
    outgoing.waiting.put(MessageChunk(CHUNK, "bob", "c", 1, 0, 1, 0, b"x"))
    outgoing.waiting.put(MessageChunk(CHUNK, "bob", "c", 2, 0, 1, 0, b"y"))
    first, second = outgoing.next_chunk(), outgoing.next_chunk()
    assert first is not None
    assert second is not None
    assert second.previous_id == first.message_id
    outgoing.drop(lambda channel: channel == "c")
    outgoing.resend(lambda peer: True)
    kinds = Counter(chunk.kind for chunk in outgoing.urgent)
    assert kinds == {DISCARDED: 2}


def test_too_large_messages_are_refused(
    pair: tuple[Peer, Peer], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("coterie.cluster.transport.data.relay_mailbox.MAX_MESSAGE_BYTES", 10)
    with pytest.raises(TrainingError, match="the limit of 10"):
        pair[0].send_message("bob", "c", bytes(11))


def test_an_answer_is_awaited_while_bytes_flow(
    pair: tuple[Peer, Peer], monkeypatch: pytest.MonkeyPatch
) -> None:
    ann, _ = pair
    num_waits = 0

    def wait(done: Callable[[], bool], timeout_s: float) -> bool:
        nonlocal num_waits
        num_waits += 1
        ann.sent_bytes += CHUNK_BYTES if num_waits < 5 else 0  # of a large request
        return done()

    monkeypatch.setattr(ann._inbox, "wait", wait)
    assert not ann.await_message("c", timeout_s=30.0)
    assert num_waits == 5
    ann.send_message("ann", "c", b"answer")
    assert ann.await_message("c", timeout_s=30.0)


def test_progress_of_messages_is_read_under_the_lock(
    pair: tuple[Peer, Peer], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The network thread changes the buffers meanwhile."""
    ann, _ = pair
    was_locked: list[bool] = []

    def num_chunks(channel: str, origin: str) -> int:
        was_locked.append(ann._lock.locked())
        return 0

    monkeypatch.setattr(ann._incoming, "num_chunks", num_chunks)
    with pytest.raises(Aborted, match="no message from bob"):
        ann.receive_message("c", "bob", timeout_s=0.0)
    assert was_locked == [True]
