"""The socket on which an agent's peers connect."""

import select
import time
from contextlib import closing

import zmq

from coterie.cluster.transport.connection.channels import RELAY
from coterie.cluster.transport.data.peer_socket import PeerSocket
from tests.support.process_groups import DEADLINE_S


def await_message(receiver, other):
    deadline_s = time.monotonic() + DEADLINE_S
    while not receiver.has_message():
        assert time.monotonic() < deadline_s
        for each in (receiver, other):
            each.admit()
        select.select(receiver.descriptors, [], [], 0.01)


def test_a_waiting_message_stays_whole_if_its_connection_is_closed():
    first, second = (PeerSocket("127.0.0.1", True, RELAY, lambda key: True) for _ in range(2))
    with closing(first), closing(second):
        first._router.set(zmq.RCVTIMEO, 2000)  # A failure must not hang the suite.
        connection = first.dial(second.contact, "127.0.0.1")
        assert first.send(connection.route, b"hello")
        await_message(second, first)
        assert second.send(second.receive()[0], b"head", b"body")
        await_message(first, second)
        first.hang_up(connection)
        assert first.has_message()
        assert [frame.bytes for frame in first.receive()[1]] == [b"head", b"body"]
