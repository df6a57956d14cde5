"""A client can connect as soon as a server has printed its address."""

import socket
from types import SimpleNamespace
from unittest.mock import Mock

from coterie.launch.inference.servers.on_ray import _hand_over
from coterie.launch.inference.servers.session import ServeSession
from coterie.serving.http.endpoint import Endpoint


def test_the_port_accepts_clients_when_the_address_is_printed():
    with socket.socket() as sock:
        sock.bind(("127.0.0.1", 0))
        connect = Mock(side_effect=lambda *_: socket.create_connection(sock.getsockname()).close())
        endpoint = SimpleNamespace(sock=sock, url="http://127.0.0.1", grpc=None)
        options, access = SimpleNamespace(token_file=None), SimpleNamespace(token="")
        session = ServeSession(["a"], ["a"], options, access, endpoint, Mock(), connect)
        session.report("a", "best")
    connect.assert_called_once()


def test_the_address_is_printed_after_the_port_was_handed_to_ray():
    endpoint, write = Endpoint.open("127.0.0.1", 0), Mock()
    _hand_over(endpoint)
    options, access = SimpleNamespace(token_file=None), SimpleNamespace(token="")
    ServeSession(["a"], ["a"], options, access, endpoint, Mock(), write).report("a", "best")
    assert write.call_args.args[0]["url"] == endpoint.url
