import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

from coterie.cluster.transport.control.channel import ControlServer
from coterie.cluster.transport.control.keys import CoordinatorKeys
from coterie.federation.connection import FederationConnection


def test_a_guest_at_a_run_for_agents_is_told_so():
    keys, (wakeup, other_end) = CoordinatorKeys.make(), socket.socketpair()
    with (
        wakeup,
        other_end,
        closing(ControlServer("127.0.0.1:0", keys)) as server,
        closing(FederationConnection(server.endpoint, keys.join_key, len)) as guest,
        ThreadPoolExecutor() as threads,
    ):
        asked = threads.submit(guest.ask_terms)
        server.wait(60, wakeup)
        identity, bad_message = server.receive()
        server.refuse(identity, str(bad_message))
        assert "Remove --data" in str(asked.exception(60))
