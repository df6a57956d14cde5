"""Clients that leave or offer HTTP/2, models that hang, and servers that wait for a model."""

from __future__ import annotations

import asyncio
import http.client
import itertools
import json
import socket
import threading

import numpy as np
import pytest

from coterie.data.samples.arrays import TensorSpec
from coterie.serving import batching
from coterie.serving.http import server as server_module
from coterie.serving.http.app import Limits, ServingApp
from coterie.serving.http.endpoint import Endpoint
from coterie.serving.http.open_inference import highest_classes
from coterie.serving.http.server import serving_health_checks
from tests.support.asgi import SumModel, answer_of, ask
from tests.support.http_server import BODY, PREDICT, Waiting, serving, status, wait_until

UPGRADE = {"Connection": "Upgrade, HTTP2-Settings", "Upgrade": "h2c", "HTTP2-Settings": ""}


@pytest.fixture(autouse=True)
def _impatient(monkeypatch):
    monkeypatch.setattr(server_module, "HAND_OVER_S", 0)


def post(port, body=BODY):
    client = http.client.HTTPConnection("127.0.0.1", port, timeout=60)
    client.request("POST", PREDICT, body)
    return client


def test_requests_of_clients_that_have_left_are_not_computed(caplog):
    model = Waiting()
    with serving(model) as (port, server):
        figures, first = server._app.figures, post(port)
        assert model.has_begun.wait(60)
        leaving, staying = [post(port) for _ in range(3)], post(port)
        wait_until(lambda: figures.num_waiting_rows == 5)
        for client in leaving:
            client.close()
        wait_until(lambda: figures.num_waiting_rows == 2)
        model.may_end.set()
        assert [client.getresponse().status for client in (first, staying)] == [200, 200]
    assert (model.batch_sizes, figures.num_waiting_rows, caplog.text) == ([1, 1], 0, "")


def test_an_offer_to_upgrade_is_declined_and_the_body_is_kept():
    with serving(SumModel()) as (port, _):
        client = http.client.HTTPConnection("127.0.0.1", port, timeout=60)
        for body in (BODY, iter([BODY[:5], BODY[5:]]), BODY + b" " * 300_000):
            client.request("POST", PREDICT, body, UPGRADE)
            assert json.load(client.getresponse()) == {"predictions": [[6, -6]]}
        client.request("GET", "/livez", headers=UPGRADE)
        assert client.getresponse().status == 200


def test_invalid_http_is_refused():
    with serving(SumModel()) as (port, _), socket.create_connection(("127.0.0.1", port)) as sock:
        sock.sendall(b"POST / HTTP/1.1\r\ncontent-length: many\r\n\r\n")
        response = http.client.HTTPResponse(sock)
        response.begin()
        assert response.status == 400


@pytest.mark.parametrize("error", [None, StopIteration(), SystemExit(1), ValueError("\ud800")])
def test_any_failure_is_answered_in_json(error, caplog):
    caplog.set_level("CRITICAL", "coterie.serving")  # pytest-xdist cannot report a lone surrogate

    class Failing(SumModel):
        def predict(self, inputs):
            if error is not None:
                raise error
            return {}

    answer = answer_of(ServingApp(Failing()), "POST", PREDICT, BODY)
    assert (answer.status, [*answer.json]) == (500, ["error"])


def test_values_that_are_not_finite_are_tokens_in_v1_and_null_in_v2():
    class Echo(SumModel):
        def predict(self, inputs):
            return {"a": inputs["input"], "b": inputs["input"][:, 1], "c": np.array(["null"])}

    specs = ("a", "FP32", (-1, 3)), ("b", "FP32", (-1,)), ("c", "BYTES", (-1,))
    model = Echo(outputs=tuple(TensorSpec(*spec) for spec in specs))
    v1 = answer_of(ServingApp(model), "POST", PREDICT, b'{"instances": [[NaN, -Infinity, 0.1]]}')
    assert v1.body == b'{"predictions":[{"a":[NaN,-Infinity,0.1],"b":-Infinity,"c":"null"}]}'
    tensor = {"name": "input", "datatype": "FP32", "shape": [1, 3], "data": [np.inf, 1, 2]}
    v2 = answer_of(ServingApp(model), "POST", "/v2/models/sums/infer", {"inputs": [tensor]})
    assert v2.json["outputs"][0]["data"] == [None, 1, 2]


def test_unsigned_and_boolean_scores_are_ranked():
    assert highest_classes(np.array([[0, 7, 3]], np.uint8), 1, ()).tolist() == [["7:1"]]
    assert highest_classes(np.array([[False, True]]), 1, ()).tolist() == [["True:1"]]


def test_a_server_is_ready_as_soon_as_a_slow_request_has_ended(monkeypatch):
    async def play():
        slow = asyncio.create_task(ask(app, "POST", PREDICT, BODY))
        await asyncio.to_thread(model.has_begun.wait)
        app._batcher._watchdog.read_cpu_s = itertools.count().__next__  # It is computing.
        for _ in range(100):
            app._batcher._watchdog.check()
        assert [(await ask(app, "GET", p)).status for p in ("/livez", "/readyz")] == [200, 503]
        model.may_end.set()
        assert (await slow).status == 200
        assert (await ask(app, "GET", "/readyz")).status == 200
        assert (await ask(app, "POST", PREDICT, BODY)).status == 200
        app.close()

    monkeypatch.setattr(batching, "CHECK_S", 600)  # The test makes the checks itself.
    model = Waiting()
    app = ServingApp(model, Limits(max_wait_s=1.0))
    asyncio.run(play())


def test_a_hung_model_fails_its_probes_until_it_returns(monkeypatch):
    async def probes():
        paths = "/livez", "/readyz", "/v2/models/sums/ready"
        return {(await ask(app, "GET", path)).status for path in paths}

    async def play():
        changes = asyncio.Queue()
        app.on_hang = changes.put_nowait
        assert (await ask(app, "POST", PREDICT, BODY)).status == 503
        assert await changes.get() is True
        assert (await ask(app, "POST", PREDICT, BODY)).status == 503
        assert await probes() == {503}
        app._batcher._next_check.cancel()  # the test makes the next check itself
        monkeypatch.setattr(batching, "CHECK_S", 60)
        model.may_end.set()
        while app.figures.num_waiting_rows:
            await asyncio.sleep(0)
        app._batcher._check()
        assert await probes() == {200}
        assert (await ask(app, "POST", PREDICT, BODY)).status == 200
        app.close()

    monkeypatch.setattr(batching, "CHECK_S", 0.001)  # each check still counts as a second
    model = Waiting()
    app = ServingApp(model, Limits(max_wait_s=1.0))
    asyncio.run(play())


def test_a_server_without_a_model_is_live_and_becomes_ready_with_one():
    endpoint, has_started = Endpoint.open("127.0.0.1", 0), threading.Event()
    with serving_health_checks(endpoint):
        assert [status(endpoint.port, path) for path in ("/livez", "/readyz")] == [200, 503]
        assert "waiting" in json.load(post(endpoint.port).getresponse())["error"]
        server = server_module.Server(ServingApp(SumModel()), endpoint, has_started.set)
        thread = threading.Thread(target=server.run)
        thread.start()
        try:
            assert has_started.wait(60)
            assert {status(endpoint.port, "/readyz") for _ in range(10)} == {200}
        finally:
            server.should_exit = True
            thread.join()
