"""Sockets are closed once no thread uses them any more, however busy the machine is.

ZeroMQ ends the whole process if a socket is closed while another thread uses it.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any

import pytest

from coterie.cluster.transport.control.channel import ControlClient, ControlServer, Inbox
from coterie.cluster.transport.control.keys import CoordinatorKeys
from coterie.cluster.transport.data.relay import RelayServer, ServerTransport

KEYS = CoordinatorKeys.make()


def control_client(peers: list[Any]) -> ControlClient:
    peers.append(ControlServer("127.0.0.1:0", KEYS))
    return ControlClient(peers[-1].endpoint, KEYS.join_key, "ann")


def relay_server(peers: list[Any]) -> RelayServer:
    return RelayServer([KEYS.join_key.agent_public], Inbox())


def server_transport(peers: list[Any]) -> ServerTransport:
    peers.append(relay_server(peers))
    return ServerTransport(peers[-1].address, KEYS.join_key, "ann", Inbox())


@pytest.mark.filterwarnings("error::pytest.PytestUnhandledThreadExceptionWarning")
@pytest.mark.parametrize("make", [control_client, relay_server, server_transport])
def test_closing_waits_for_a_thread_that_is_late(
    make: Callable[[list[Any]], Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    peers: list[Any] = []
    closing = make(peers)
    thread: threading.Thread = closing._thread
    join = thread.join
    # Any time-out passes before the thread has had its turn.
    monkeypatch.setattr(thread, "join", lambda timeout=None: join() if timeout is None else None)
    closing.close()
    has_ended = not thread.is_alive()
    for peer in peers:
        peer.close()
    assert has_ended
