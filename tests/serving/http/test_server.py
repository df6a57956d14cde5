"""A real server answers real clients, and ends when and as it should."""

from __future__ import annotations

import http.client
import json
import re
import socket
from pathlib import Path

import numpy as np
import pytest

from coterie.data.samples.arrays import TensorSpec
from coterie.serving.http import connections
from coterie.serving.http import server as server_module
from coterie.serving.http.app import Limits
from tests.support.asgi import SumModel
from tests.support.http_server import BODY, PREDICT, Waiting, serving, status

PAGE = Path(__file__).parents[3] / "docs" / "guides" / "serving.md"


@pytest.fixture(autouse=True)
def _impatient(monkeypatch):
    monkeypatch.setattr(server_module, "HAND_OVER_S", 0)
    monkeypatch.setattr(server_module, "CHECK_S", 0.01)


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


def test_a_client_that_falls_silent_is_sent_away_and_others_stay(monkeypatch):
    monkeypatch.setattr(server_module, "MAX_SILENCE_S", 0.05)
    with serving(SumModel()) as (port, _):
        with socket.create_connection(("127.0.0.1", port)) as silent:
            silent.sendall(
                b"POST /v1/models/sums:predict HTTP/1.1\r\nHost: a\r\nContent-Length: 9\r\n\r\n{"
            )
            assert silent.recv(1) == b""
        assert status(port, "/v2/health/live") == 200


def test_clients_that_have_just_connected_are_answered_although_the_server_ends(monkeypatch):
    monkeypatch.setattr(connections, "FIRST_REQUEST_S", 60)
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
        return body["predictions"][0][0], headers.keys()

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
