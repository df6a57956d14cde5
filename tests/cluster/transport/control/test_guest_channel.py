from contextlib import closing

import zmq

from coterie.cluster.transport.control import guest_channel, port_forwarder, run_port
from coterie.cluster.transport.control.guest_channel import (
    CHUNK_BYTES,
    ChunkJoiner,
    Oversized,
    chunks_of,
)
from coterie.cluster.transport.control.keys import CoordinatorKeys

MESSAGE = bytes(range(251)) * (CHUNK_BYTES // 100)
FIRST, SECOND, THIRD = chunks_of(MESSAGE)


def joined(chunks, max_bytes=3 * CHUNK_BYTES):
    return list(filter(None, map(ChunkJoiner(max_bytes).add, chunks)))


def test_a_message_with_a_gap_is_dropped_and_the_next_one_arrives():
    assert joined([FIRST, THIRD, SECOND, FIRST, FIRST, b"", SECOND, THIRD]) == [MESSAGE]


def test_a_message_that_is_too_long_is_reported_once():
    assert joined([FIRST, SECOND, THIRD], len(MESSAGE) - 1) == [Oversized(len(MESSAGE))]


def test_a_message_without_end_is_cut_off_and_many_that_end_are_not(monkeypatch):
    monkeypatch.setattr(run_port, "MAX_UNREAD_BYTES", 4 * CHUNK_BYTES)
    monkeypatch.setattr(port_forwarder, "STALL_TIMEOUT_S", 0.5)
    keys = CoordinatorKeys.make()
    key, names = keys.join_key, {keys.join_key.agent_public: "ann"}
    server = guest_channel.GuestServer("127.0.0.1:0", keys.server_secret, names, len(MESSAGE))
    with closing(server), zmq.Context() as context, context.socket(zmq.DEALER) as guest:
        guest.curve_serverkey, guest.linger = key.server_public, 0
        guest.curve_publickey, guest.curve_secretkey = key.agent_public, key.agent_secret
        with guest.get_monitor_socket(zmq.EVENT_DISCONNECTED) as disconnections:
            guest.connect(f"tcp://{server.endpoint}")
            for _ in range(9):
                guest.send(FIRST)
                assert server.receive(60).guest == "ann"
            assert not disconnections.poll(0)
            guest.send_multipart([FIRST] * 40)
            for _ in range(6000):
                assert server.receive(0.01) is None
                if disconnections.poll(0):
                    break
            assert disconnections.poll(0)
            guest.disable_monitor()
