from __future__ import annotations

import os
import socket

import psutil
import pytest

from coterie.transport.data.silent_connections import SILENCE_S, closed_when_silent


def keeps_alive(connection: socket.socket) -> bool:
    return bool(connection.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE))


def test_only_connections_opened_meanwhile_are_watched() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = listener.getsockname()
        with socket.create_connection(address) as earlier:
            with closed_when_silent():
                meanwhile = socket.create_connection(address)
            with meanwhile, socket.create_connection(address) as later:
                assert [keeps_alive(each) for each in (earlier, meanwhile, later)] == [0, 1, 0]
                if hasattr(socket, "TCP_USER_TIMEOUT"):
                    option = (socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT)
                    assert meanwhile.getsockopt(*option) == 1000 * SILENCE_S


@pytest.mark.parametrize("is_reused", [False, True])
def test_a_connection_may_close_as_soon_as_it_was_listed(monkeypatch, is_reused):
    list_connections = psutil.Process.net_connections

    def list_then_close(process, kind):
        found = list_connections(process, kind)
        os.dup2(file.fileno(), brief.fileno()) if is_reused else brief.close()
        return found

    with socket.create_server(("127.0.0.1", 0)) as listener, open(os.devnull) as file:
        with closed_when_silent():
            brief, lasting = (socket.create_connection(listener.getsockname()) for _ in range(2))
            monkeypatch.setattr(psutil.Process, "net_connections", list_then_close)
        with brief, lasting:
            assert keeps_alive(lasting)
