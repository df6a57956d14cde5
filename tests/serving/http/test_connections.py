"""More clients than turns: all get an answer, and few are in progress at a time."""

from __future__ import annotations

import http.client
import json
import shutil
import socket
import ssl
import subprocess
import sys

import pytest
from uvicorn.protocols.http import httptools_impl

from coterie.serving.http import connections
from coterie.serving.http import server as server_module
from tests.support.asgi import SumModel
from tests.support.http_server import BODY, PREDICT, Waiting, serving, status


@pytest.fixture(autouse=True)
def _one_turn(monkeypatch):
    monkeypatch.setattr(connections, "MAX_TURNS", 1)
    monkeypatch.setattr(connections, "MAX_TURN_WAIT_S", 60)
    monkeypatch.setattr(server_module, "HAND_OVER_S", 0)
    monkeypatch.setattr(server_module, "CHECK_S", 0.01)


def parked_clients(port, num, kind=http.client.HTTPConnection, **options):
    clients = [kind("localhost", port, timeout=30, **options) for _ in range(num)]
    for client in 2 * clients:
        client.request("POST", PREDICT, BODY)
        client.getresponse().read()
    return clients


def assert_each_gets_its_answer(clients):
    for number, client in enumerate(clients):
        client.request("POST", PREDICT, json.dumps({"instances": [[number, 0, 0]]}))
    sums = [json.load(client.getresponse())["predictions"][0][0] for client in clients]
    assert sums == [*range(len(clients))]
    for client in clients:
        client.close()


def test_requests_take_turns(monkeypatch):
    monkeypatch.setattr(server_module, "CHECK_S", 60)
    with serving(model := SumModel()) as (port, _):
        assert_each_gets_its_answer(parked_clients(port, 20))
    assert set(model.batch_sizes) == {1}


@pytest.mark.skipif(not shutil.which("openssl"), reason="openssl makes the certificate")
def test_encrypted_requests_take_turns(tmp_path):
    pem = tmp_path / "server.pem"
    command = "openssl req -x509 -newkey ed25519 -nodes -subj /CN=localhost -keyout /dev/stdout"
    pem.write_bytes(subprocess.check_output(command.split()))
    context = ssl.create_default_context(cafile=pem)
    with serving(SumModel(), certificate=pem) as (port, _):
        assert_each_gets_its_answer(
            parked_clients(port, 5, http.client.HTTPSConnection, context=context)
        )


def test_who_waits_too_long_is_refused_once_and_health_checks_never_wait(monkeypatch):
    model = Waiting()
    model.may_end.set()
    with serving(model) as (port, _):
        first, *others = parked_clients(port, 4)
        model.may_end.clear()
        model.has_begun.clear()
        head = f"POST {PREDICT} HTTP/1.1\r\nHost: a\r\nContent-Length: {len(BODY)}\r\n\r\n"
        monkeypatch.setattr(connections, "FIRST_REQUEST_S", 60)
        first.sock.sendall(head.encode() + BODY)
        assert model.has_begun.wait(60)
        assert status(port, "/livez") == 200
        monkeypatch.setattr(connections, "MAX_TURN_WAIT_S", 0)
        for client in others:
            client.request("POST", PREDICT, BODY)
            refused = client.getresponse()
            assert (refused.status, refused.headers["retry-after"]) == (503, "1")
            assert "too many requests" in json.load(refused)["error"]
        monkeypatch.setattr(connections, "MAX_TURN_WAIT_S", 60)
        model.may_end.set()
        assert first.sock.recv(12) == b"HTTP/1.1 200"
        first.close()
        assert_each_gets_its_answer(others)


def test_a_client_that_stops_midway_holds_up_nobody():
    with serving(SumModel()) as (port, _):
        stopping, *others = parked_clients(port, 3)
        stopping.sock.sendall(b"PO")
        assert_each_gets_its_answer(others)


def test_parked_connections_are_closed_when_they_stay_silent(monkeypatch):
    monkeypatch.setattr(server_module, "MAX_SILENCE_S", 0.05)
    with serving(SumModel()) as (port, _):
        for silent in [socket.create_connection(("127.0.0.1", port), 30) for _ in range(3)]:
            with silent:
                assert silent.recv(1) == b""


def test_waiting_requests_are_answered_before_the_server_ends(monkeypatch):
    monkeypatch.setattr(connections, "FIRST_REQUEST_S", 60)
    with serving(model := Waiting()) as (port, server):
        clients = [http.client.HTTPConnection("127.0.0.1", port, timeout=30) for _ in range(5)]
        for client in clients:
            client.request("POST", PREDICT, BODY)
        server.should_exit = True
        while server.config.app.figures.num_waiting_rows < len(clients):
            model.may_end.wait(0.01)
        model.may_end.set()
        for client in clients:
            assert client.getresponse().status == 200
            client.close()


def test_the_installed_uvicorn_needs_no_fallback(caplog):
    with serving(SumModel()) as (_, server):
        assert server.config.http != "h11"
    assert caplog.text == ""


def remove_a_module_constant(monkeypatch):
    monkeypatch.delattr("uvicorn.protocols.utils.HEADER_RE")
    monkeypatch.delitem(sys.modules, connections.__name__)
    monkeypatch.delattr(connections.__name__)


def remove_a_method(monkeypatch):
    monkeypatch.delattr(httptools_impl.HttpToolsProtocol, "shutdown")


def rename_a_field(monkeypatch):
    class Cycle(httptools_impl.RequestResponseCycle):
        def __init__(self, **arguments):
            super().__init__(**arguments)
            self.has_started = vars(self).pop("response_started")

    monkeypatch.setattr(httptools_impl, "RequestResponseCycle", Cycle)


def change_the_constructor(monkeypatch):
    monkeypatch.setattr(httptools_impl.HttpToolsProtocol, "__init__", lambda self, other: None)


@pytest.mark.parametrize(
    "change", [remove_a_module_constant, remove_a_method, rename_a_field, change_the_constructor]
)
def test_a_uvicorn_with_other_internals_serves_through_its_public_path(change, monkeypatch, caplog):
    change(monkeypatch)
    with serving(SumModel()) as (port, _):
        assert status(port, "/readyz") == 200
        clients = parked_clients(port, 3)
        upgrade = {"Connection": "Upgrade", "Upgrade": "h2c"}
        clients[0].request("POST", PREDICT, BODY, upgrade)
        assert json.load(clients[0].getresponse())["predictions"][0][0] == 6
        assert_each_gets_its_answer(clients)
    assert caplog.text.count("The server uses uvicorn's own") == 1
