"""A real server answers real clients, and ends when and as it should."""

from __future__ import annotations

import http.client
import json
import re
import shutil
import socket
import ssl
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import numpy as np
import pytest

from coterie.data.samples.arrays import TensorSpec
from coterie.serving.http import body as body_module
from coterie.serving.http import response as response_module
from coterie.serving.http import server as server_module
from coterie.serving.http.app import Limits
from tests.support.asgi import SumModel
from tests.support.http_server import BODY, PREDICT, Waiting, serving, status, wait_until

PAGE = Path(__file__).parents[3] / "docs" / "serving.md"


@pytest.fixture(autouse=True)
def _impatient(monkeypatch):
    monkeypatch.setattr(server_module, "HAND_OVER_S", 0)


class Digits(SumModel):
    def predict(self, inputs):
        return {"output": np.tile(inputs["input"].sum((1, 2, 3))[:, None], 10)}


def test_the_clients_of_the_manual_get_answers():
    model = Digits(
        name="digits",
        inputs=(TensorSpec("input", "FP32", (-1, 1, 8, 8)),),
        outputs=(TensorSpec("output", "FP32", (-1, 10)),),
    )
    examples = re.findall(r"^```python\n(.*?)^```", PAGE.read_text(), re.MULTILINE | re.DOTALL)
    with serving(model) as (port, _):
        for example in examples:
            names = {}
            exec(example.replace("8080", str(port)), names)
            assert np.shape(names["scores"])[-1] == 10
    assert len(examples) == 2


def test_requests_that_have_come_are_answered_before_the_server_ends(monkeypatch):
    monkeypatch.setattr(server_module, "HAND_OVER_S", 1)

    with serving(model := Waiting()) as (port, server):
        client = http.client.HTTPConnection("127.0.0.1", port)
        client.request("POST", PREDICT, BODY)
        assert model.has_begun.wait(60)
        server.should_exit = True
        while status(port, "/v2/health/ready") == 200:
            pass
        model.may_end.set()
        response = client.getresponse()
        assert (response.status, response.headers["connection"]) == (200, "close")


def test_a_body_over_the_limit_is_refused_before_it_is_sent():
    with serving(SumModel(), Limits(max_body_bytes=1000)) as (port, _):
        client = http.client.HTTPConnection("127.0.0.1", port)
        client.putrequest("POST", PREDICT)
        client.putheader("Content-Length", str(500 << 20))
        client.endheaders(b"only the beginning")
        assert client.getresponse().status == 413
        client.close()


def test_a_stalled_upload_is_refused_and_its_bytes_are_released(monkeypatch):
    monkeypatch.setattr(body_module, "MAX_SILENCE_S", 0.05)
    monkeypatch.setattr(response_module, "MAX_UNREAD_S", 0)
    with serving(SumModel()) as (port, server):
        client = http.client.HTTPConnection("127.0.0.1", port, timeout=60)
        client.request("POST", PREDICT, b"{", {"Content-Length": "9"})
        response = client.getresponse()
        assert (response.status, response.headers["connection"]) == (408, "close")
        assert server._app.bodies.held_bytes == 0
        client.close()


@pytest.mark.parametrize("sent", [b"", b"GET /livez HTTP/1.1\r\nHost: loc"])
def test_a_client_that_never_finishes_its_headers_is_disconnected(monkeypatch, sent):
    monkeypatch.setattr(server_module, "MAX_SILENCE_S", 0.2)
    with (
        serving(SumModel()) as (port, _),
        socket.create_connection(("127.0.0.1", port), 60) as sock,
    ):
        sock.sendall(sent)
        with suppress(ConnectionResetError):  # The server may have closed it before the data came.
            assert sock.recv(1) == b""


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has TCP_USER_TIMEOUT")
def test_a_client_that_stops_reading_is_disconnected(monkeypatch):
    class Verbose(SumModel):
        def predict(self, inputs):
            return {"output": np.ones((1, 500_000), np.float32)}

    monkeypatch.setattr(server_module, "MAX_SILENCE_S", 0.3)
    model = Verbose(outputs=(TensorSpec("output", "FP32", (-1, -1)),))
    with serving(model) as (port, server), socket.socket() as sock:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        sock.connect(("127.0.0.1", port))
        head = f"POST {PREDICT} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {len(BODY)}\r\n\r\n"
        sock.sendall(head.encode() + BODY)
        assert sock.recv(12) == b"HTTP/1.1 200"
        wait_until(lambda: not server.server_state.connections)


@pytest.mark.skipif(not shutil.which("openssl"), reason="openssl makes the certificate")
def test_requests_can_be_encrypted(tmp_path):
    pem = tmp_path / "server.pem"
    command = "openssl req -x509 -newkey ed25519 -nodes -subj /CN=localhost -keyout /dev/stdout"
    pem.write_bytes(subprocess.check_output(command.split()))
    context = ssl.create_default_context(cafile=pem)
    with serving(SumModel(), certificate=pem) as (port, _):
        client = http.client.HTTPSConnection("localhost", port, timeout=60, context=context)
        client.request("POST", PREDICT, BODY)
        assert json.load(client.getresponse()) == {"predictions": [[6, -6]]}
        client.close()


def test_clients_that_have_just_connected_are_answered_although_the_server_ends(monkeypatch):
    monkeypatch.setattr(server_module, "HAND_OVER_S", 1)
    with serving(SumModel()) as (port, server):
        clients = [http.client.HTTPConnection("127.0.0.1", port) for _ in range(8)]
        for client in clients:
            client.connect()
        server.should_exit = True
        for client in clients:
            client.request("POST", PREDICT, BODY)
            assert client.getresponse().status == 200
            client.close()


def test_requests_sent_without_waiting_are_answered_in_order_and_the_last_may_close():
    def request(value, more=b""):
        body = b'{"instances": [[%d, 0, 0]]}' % value
        head = b"POST %b HTTP/1.1\r\nHost: a\r\nContent-Length: %d\r\n" % (
            PREDICT.encode(),
            len(body),
        )
        return head + more + b"\r\n" + body

    def answer(file):
        assert file.readline() == b"HTTP/1.1 200 OK\r\n"
        headers = http.client.parse_headers(file)
        body = json.loads(file.read(int(headers["content-length"])))
        return body["predictions"][0][0], [name.lower() for name in headers]

    with (
        serving(SumModel()) as (port, _),
        socket.create_connection(("127.0.0.1", port)) as sock,
        sock.makefile("rb") as file,
    ):
        sock.sendall(request(1) + request(2))
        usual = ["date", "content-type", "content-length"]
        assert [answer(file), answer(file)] == [(1, usual), (2, usual)]
        sock.sendall(request(3, b"Connection: close\r\n"))
        assert (answer(file), file.read()) == ((3, [*usual, "connection"]), b"")
