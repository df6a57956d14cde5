from coterie.transport.control.guest_channel import CHUNK_BYTES, ChunkJoiner, Oversized, chunks_of

MESSAGE = bytes(range(251)) * (CHUNK_BYTES // 100)
FIRST, SECOND, THIRD = chunks_of(MESSAGE)


def joined(chunks, max_bytes=3 * CHUNK_BYTES):
    return list(filter(None, map(ChunkJoiner(max_bytes).add, chunks)))


def test_a_message_with_a_gap_is_dropped_and_the_next_one_arrives():
    assert joined([FIRST, THIRD, SECOND, FIRST, FIRST, b"", SECOND, THIRD]) == [MESSAGE]


def test_a_message_that_is_too_long_is_reported_once():
    assert joined([FIRST, SECOND, THIRD], len(MESSAGE) - 1) == [Oversized(len(MESSAGE))]
