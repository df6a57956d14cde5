"""The front application and its pool, with replicas in memory that can be lost."""

from __future__ import annotations

import asyncio
import gzip
import json
from contextlib import asynccontextmanager

import pytest

from coterie.cluster.transport.data.calls import CallLost
from coterie.errors import JobError
from coterie.serving.http.access import Access
from coterie.serving.http.app import ServingApp
from coterie.serving.http.body import BodyReader
from coterie.serving.http.response import CLIENT_LEFT, STOP_WATCHING
from coterie.serving.replicas.front import FrontApp
from coterie.serving.replicas.replica import respond
from coterie.serving.replicas.router import ReplicaRouter
from tests.support.asgi import SumModel, ask

REQUEST = {"inputs": [{"name": "input", "datatype": "FP32", "shape": [1, 3], "data": [1, 2, 3]}]}
INFER = "/v2/models/sums/infer"


class Replicas:
    """Each answers, unless it is told to be lost so many times."""

    def __init__(self, *names, losses=(), was_sent=True, max_wait_s=10.0):
        self.names, self.losses, self.was_sent, self.asked = names, list(losses), was_sent, []
        self.max_wait_s = max_wait_s

    async def call(self, name, frames):
        self.asked.append(name)
        await asyncio.sleep(0)
        if name in self.losses:
            self.losses.remove(name)
            raise CallLost(name, self.was_sent)
        return await respond(self.app, frames)

    @asynccontextmanager
    async def open(self):
        self.app, self.router = ServingApp(SumModel()), ReplicaRouter(self.call, self.max_wait_s)
        for name in self.names:
            self.router.join(name)
        yield self.router


def with_front(replicas, play, token="", max_bytes=1 << 16):
    async def run():
        front = FrontApp("sums", replicas.open, BodyReader(max_bytes, 1 << 20), Access(token))
        events, sent = asyncio.Queue(), asyncio.Queue()
        events.put_nowait({"type": "lifespan.startup"})
        living = asyncio.create_task(front({"type": "lifespan"}, events.get, sent.put))
        await sent.get()
        result = await play(front)
        events.put_nowait({"type": "lifespan.shutdown"})
        await living
        return result

    return asyncio.run(run())


def asking(*arguments, **options):
    return lambda front: ask(front, *arguments, **options)


def test_answers_are_those_of_the_application():
    answered = with_front(Replicas("a"), asking("POST", INFER, REQUEST))
    assert (answered.status, answered.json["outputs"][0]["data"]) == (200, [6, -6])
    described = with_front(Replicas("a"), asking("GET", "/v2/models/sums"))
    assert described.json["versions"] == ["7"]
    wrong = with_front(Replicas("a"), asking("GET", INFER))
    assert (wrong.status, wrong.headers[b"allow"]) == (405, b"POST")


def test_compressed_and_binary_bodies_pass():
    body = gzip.compress(json.dumps(REQUEST).encode())
    headers = {b"content-encoding": b"gzip"}
    answered = with_front(Replicas("a"), asking("POST", INFER, body, headers))
    assert answered.json["outputs"][0]["data"] == [6, -6]
    binary = {**REQUEST, "outputs": [{"name": "output", "parameters": {"binary_data": True}}]}
    answered = with_front(Replicas("a"), asking("POST", INFER, binary))
    assert len(answered.body) - int(answered.headers[b"inference-header-content-length"]) == 8


def test_metrics_are_those_of_the_front():
    replicas = Replicas("a", "b", losses=["a"])

    async def play(front):
        await ask(front, "POST", INFER, REQUEST)
        return (await ask(front, "GET", "/metrics")).body.decode()

    page = with_front(replicas, play)
    assert 'coterie_requests_total{code="200",model="sums"} 1.0' in page
    assert 'coterie_replica_answers_total{model="sums",replica="b"} 1.0' in page
    assert 'coterie_retries_total{model="sums"} 1.0' in page


def test_requests_wait_for_a_replica():
    replicas = Replicas()

    async def play(front):
        waiting = asyncio.create_task(ask(front, "POST", INFER, REQUEST))
        unready = await ask(front, "GET", "/v2/health/ready")
        replicas.router.join("late")
        return unready.status, (await waiting).status, (await ask(front, "GET", "/readyz")).status

    assert with_front(replicas, play) == (503, 200, 200)


def test_without_any_replica_clients_are_told_to_come_back():
    answered = with_front(Replicas(max_wait_s=0.01), asking("POST", INFER, REQUEST))
    assert (answered.status, answered.headers[b"retry-after"]) == (503, b"1")


def test_the_front_checks_token_and_size():
    replicas = Replicas("a")
    assert with_front(replicas, asking("POST", INFER, REQUEST), token="secret-token").status == 401
    large = with_front(replicas, asking("POST", INFER, b"x" * 100), max_bytes=50)
    assert large.status == 413
    assert not replicas.asked


def test_a_pool_that_cannot_open_stops_the_server():
    @asynccontextmanager
    async def refuse():
        raise JobError("expected a model, found none")
        yield

    async def run():
        front, events, sent = (
            FrontApp("sums", refuse, BodyReader(1, 1), Access()),
            asyncio.Queue(),
            [],
        )
        events.put_nowait({"type": "lifespan.startup"})

        async def send(message):
            sent.append(message["type"])

        await front({"type": "lifespan"}, events.get, send)
        return sent, front.failure

    sent, failure = asyncio.run(run())
    assert sent == ["lifespan.startup.failed"]
    with pytest.raises(JobError):
        raise failure


def test_only_predictions_show_the_speed_of_a_replica():
    async def play(front):
        await ask(front, "GET", "/v2/models/sums")
        await ask(front, "POST", INFER, {"inputs": []})
        assert front.replica_figures()["a"]["answer_s"] is None
        await ask(front, "POST", INFER, REQUEST)
        assert (front.replica_figures()["a"]["answered"], front.figures.version) == (1, "7")

    with_front(Replicas("a"), play)


def test_the_front_is_not_live_while_all_of_its_replicas_hang():
    async def play(front):
        found = []
        for name, is_hung in (("a", True), ("b", True), ("a", False)):
            front.router.set_hung(name, is_hung)
            found.append((await ask(front, "GET", "/livez")).status)
            assert (await ask(front, "POST", INFER, REQUEST)).status == found[-1]
        return found, [*front.router.routing.loads]

    assert with_front(Replicas("a", "b"), play) == ([200, 503, 200], ["a"])


def test_a_request_whose_client_leaves_is_dropped_without_an_error():
    async def play(front):
        async def watched(scope, receive, send):
            await front({**scope, STOP_WATCHING: lambda: None}, receive, sent.append)

        sent, figures = [], replicas.app.figures
        asking = asyncio.create_task(ask(watched, "POST", INFER, REQUEST))
        while not figures.num_waiting_rows:
            await asyncio.sleep(0)
        asking.cancel(CLIENT_LEFT)
        await asyncio.gather(asking, return_exceptions=True)
        return sent, front.figures.num_by_status.total(), front.router.routing.loads["a"].num_open

    replicas = Replicas("a")
    assert with_front(replicas, play) == ([], 0, 0)
