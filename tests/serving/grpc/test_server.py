"""The gRPC server shares the token, limits, metrics and shutdown of the HTTP server."""

from __future__ import annotations

import socket
import sys
import threading
from contextlib import contextmanager

import grpc
import numpy as np
import pytest

from coterie.errors import JobError, Unavailable
from coterie.launch.inference.serve_settings import ServeSettings
from coterie.serving.grpc.messages import MESSAGES
from coterie.serving.grpc.server import GrpcServer
from coterie.serving.http.access import Access
from coterie.serving.http.app import Limits
from coterie.serving.http.endpoint import Endpoint
from tests.support.asgi import SumModel
from tests.support.grpc_calls import PATHS, make_request
from tests.support.http_server import Waiting, serving, wait_until

TOKEN = [("authorization", "Bearer long-secret")]


@pytest.fixture(autouse=True)
def _quick_shutdown(monkeypatch):
    monkeypatch.setattr("coterie.serving.http.server.HAND_OVER_S", 0)
    monkeypatch.setattr("coterie.serving.http.server.MAX_SILENCE_AT_END_S", 0.05)


@contextmanager
def connected(model, **options):
    with (
        serving(model, has_grpc=True, **options) as (_, server),
        grpc.insecure_channel(server._endpoint.grpc.address) as channel,
    ):
        yield channel, server


def rows(num=1):
    tensor = {"name": "input", "datatype": "FP32", "shape": [num, 3]}
    raw = [np.ones((num, 3), np.float32).tobytes()]
    request = make_request("ModelInfer", name="sums", inputs=[tensor], raw_input_contents=raw)
    return request.SerializeToString()


def infer(channel, request, metadata=TOKEN):
    return channel.unary_unary(PATHS["ModelInfer"]).future(request, metadata=metadata)


def test_the_token_limits_and_metrics_are_those_of_http():
    model = SumModel()
    options = {"access": Access("long-secret"), "limits": Limits(max_body_bytes=1000)}
    with connected(model, **options) as (channel, server):
        assert channel.unary_unary(PATHS["ServerReady"])(b"") == b"\x08\x01"
        assert infer(channel, rows()).code() == grpc.StatusCode.OK
        assert infer(channel, rows(), ()).code() == grpc.StatusCode.UNAUTHENTICATED
        assert infer(channel, b"\xff").code() == grpc.StatusCode.INVALID_ARGUMENT
        assert "--max-body-mb" in infer(channel, rows(100)).details()
        from_page = [*TOKEN, ("origin", "https://other.example")]
        assert infer(channel, rows(), from_page).code() == grpc.StatusCode.PERMISSION_DENIED

        def overloaded(inputs):
            raise Unavailable("Try again.")

        model.predict = overloaded
        refused = infer(channel, rows())
        assert refused.code() == grpc.StatusCode.UNAVAILABLE
        assert int(dict(refused.trailing_metadata())["grpc-retry-pushback-ms"]) >= 1000
        assert infer(channel, rows(1000)).code() == grpc.StatusCode.RESOURCE_EXHAUSTED
    assert server._app.figures.num_by_status == dict.fromkeys((200, 400, 401, 403, 413, 503), 1)


def test_shutdown_finishes_requests_but_not_cancelled_or_stalled_ones():
    model = Waiting()
    has_ended = threading.Event()
    with connected(model) as (channel, server):
        figures = server._app.figures
        stalled = channel.stream_unary(PATHS["ModelInfer"]).future(iter(has_ended.wait, True))
        first = infer(channel, rows())
        assert model.has_begun.wait(60)
        cancelled = infer(channel, rows())
        wait_until(lambda: figures.num_waiting_rows == 2)
        cancelled.cancel()
        wait_until(lambda: figures.num_waiting_rows == 1)
        server.should_exit = True
        ready = channel.unary_unary(PATHS["ServerReady"])
        # gRPC holds a call that arrives just as the shutdown begins, until the server has ended.
        wait_until(lambda: ready.future(b"", timeout=1).code() != grpc.StatusCode.OK)
        threading.Timer(0.15, model.may_end.set).start()  # longer than a client may be silent
        response = MESSAGES["InferResponse"].FromString(first.result())
        assert response.raw_output_contents == [np.float32([3, -3]).tobytes()]
        assert stalled.code() != grpc.StatusCode.OK
        has_ended.set()
    assert model.batch_sizes == [1]


def test_the_standard_health_check_needs_no_token():
    with connected(SumModel(), access=Access("long-secret")) as (channel, _):
        assert channel.unary_unary("/grpc.health.v1.Health/Check")(b"") == b"\x08\x01"


def test_an_old_connection_is_renewed_without_losing_its_request(monkeypatch):
    model = Waiting()
    peers = []
    handle = GrpcServer._handle

    async def record_peer(server, path, requests, context):
        peers.append(context.peer())
        return await handle(server, path, requests, context)

    monkeypatch.setattr(GrpcServer, "_handle", record_peer)
    monkeypatch.setattr("coterie.serving.grpc.server.MAX_CONNECTION_AGE_S", 0.2)
    with connected(model) as (channel, _):
        pending = infer(channel, rows())
        try:
            assert model.has_begun.wait(60)
            live = channel.unary_unary(PATHS["ServerLive"])
            wait_until(lambda: live.future(b"").code() and peers[-1] != peers[0])
        finally:
            model.may_end.set()
        assert pending.code() == grpc.StatusCode.OK


def test_a_taken_port_is_refused_before_the_model_loads():
    endpoint = Endpoint.open("127.0.0.1", 0)
    with socket.create_server(("127.0.0.1", 0)) as taken, endpoint.sock:
        port = taken.getsockname()[1]
        with pytest.raises(JobError, match="with --grpc-port or --host"):
            endpoint.with_grpc(port)


@pytest.mark.parametrize("hidden", [["grpc"], ["google", "google.protobuf"]])
def test_a_missing_package_is_named(monkeypatch, hidden):
    for name in hidden:
        monkeypatch.delitem(sys.modules, name)
    monkeypatch.setattr(sys, "path", [])
    monkeypatch.setattr("coterie.launch.inference.serve_settings.PACKAGES", ())
    ServeSettings().check_start(1)
    with pytest.raises(JobError, match=r"pip install .?(grpcio|protobuf)"):
        ServeSettings(grpc_port=0).check_start(1)


def test_health_checks_know_the_services():
    names = ("tensorflow.serving.PredictionService", "other")
    known, unknown = (make_request("Check", service=each).SerializeToString() for each in names)
    with connected(SumModel()) as (channel, _):
        check = channel.unary_unary(PATHS["Check"])
        assert check(known) == b"\x08\x01"
        assert check.future(unknown).code() == grpc.StatusCode.NOT_FOUND
        assert next(channel.unary_stream(PATHS["Watch"])(unknown)) == b"\x08\x03"


def test_watch_reports_changes_without_a_token(monkeypatch):
    monkeypatch.setattr("coterie.serving.grpc.server.WATCH_EVERY_S", 0.01)
    with connected(SumModel(), access=Access("long-secret")) as (channel, server):
        statuses = channel.unary_stream(PATHS["Watch"])(b"")
        assert next(statuses) == b"\x08\x01"
        server._app.is_ready = False
        assert next(statuses) == b"\x08\x02"
        assert not server._app.figures.num_by_status
