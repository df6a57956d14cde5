"""The ASGI application that receives clients' requests and forwards them to replicas.

It does not parse or validate tensors, so one process can keep many replicas busy.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import AbstractAsyncContextManager
from typing import Any

import orjson
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

from coterie.serving.figures import ServingFigures
from coterie.serving.http.access import Access
from coterie.serving.http.body import BodyReader
from coterie.serving.http.events import EMIT, PROGRESS, Emit, send_with_events
from coterie.serving.http.metrics import only_model_metrics, render_page, request_metrics
from coterie.serving.http.other_servers import is_ollama_path
from coterie.serving.http.response import (
    CONTEXT_FIELDS,
    MODELS_PATH,
    Message,
    Receive,
    Refusal,
    Response,
    Send,
)
from coterie.serving.http.routes import (
    ADDRESS,
    LIVE_PATHS,
    OPEN_PATHS,
    READY_PATHS,
    health_response,
    server_address,
)
from coterie.serving.replicas.continuation import Continuation
from coterie.serving.replicas.router import ReplicaRouter
from coterie.serving.replicas.wire import Frames, Request, response_from_frames

# The front has already handled these headers.
DROPPED_HEADERS = frozenset(
    {b"host", b"origin", b"authorization", b"x-api-key", b"content-length", b"connection", PROGRESS}
)


class FrontApp:
    """Forwards requests to a router, which `open_router` keeps open while the server runs."""

    def __init__(
        self,
        model: str,
        open_router: Callable[[], AbstractAsyncContextManager[ReplicaRouter]],
        bodies: BodyReader,
        access: Access,
    ) -> None:
        self.is_ready = True  # until the server ends
        self.has_single_replica = False
        self.figures = ServingFigures()
        self.failure: Exception | None = None  # why the router could not be opened
        self.router: ReplicaRouter | None = None  # None until the server starts
        self._model = model
        self._open_router = open_router
        self.bodies = bodies
        self.access = access

    def replica_figures(self) -> dict[str, dict[str, Any]]:
        """Return each replica's load and response time."""
        return {} if self.router is None else self.router.figures()

    async def __call__(self, scope: Message, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await self._live(receive, send)
            return
        send = self.access.origins.sharing(scope, send)
        await send_with_events(self._respond, scope, self.figures, receive, send)

    async def _respond(self, scope: Message, receive: Receive) -> Response:
        path = scope["path"]
        headers = dict(scope["headers"])
        assert self.router is not None, "the lifespan starts before the first request"
        if preflight := self.access.origins.admit(scope["method"], headers):
            return preflight
        if path in LIVE_PATHS:
            return health_response("live", bool(self.router.routing.loads) or not self.router.hung)
        if path in READY_PATHS:
            return health_response("ready", self.is_ready and self.router.is_ready)
        if path not in OPEN_PATHS:
            self.access.check(headers)
        if path == "/metrics":
            page, content_type = render_page(self._metrics)
            return Response(page + await self._model_metrics(), content_type)
        compression = headers.pop(b"content-encoding", None)  # The replica decompresses.
        body = await self.bodies.read(headers, receive)
        start_s = time.perf_counter()
        kept = [(name, value) for name, value in headers.items() if name not in DROPPED_HEADERS]
        if compression is not None:
            kept.append((b"content-encoding", compression))
        if is_ollama_path(path):
            kept.append((ADDRESS, server_address(scope, headers).encode()))
        try:
            request = Request(scope["method"], path, kept, body)
            if EMIT in scope:
                *frames, version = await self._generate(request, scope[EMIT])
            else:
                *frames, version = await self._forward(request)
        finally:
            self.bodies.release(body)
        response = response_from_frames(frames)
        self.figures.version = bytes(version).decode()
        if response.status != 200:
            self.figures.num_by_status[response.status] += 1
        elif scope["method"] == "POST":
            self.figures.add_response(time.perf_counter() - start_s)
        elif path.startswith(MODELS_PATH) and (tokens := self.router.shortest_context_tokens):
            return _with_context(response, tokens)
        return response

    async def _forward(self, request: Request) -> Frames:
        assert self.router is not None
        self.figures.num_forwarded += 1
        try:
            return await self.router.forward(request.frames(), request.was_predicted)
        finally:
            self.figures.num_forwarded -= 1

    async def _generate(self, request: Request, emit: Emit) -> Frames:
        """Forward a request for generated text, and count its tokens from the replica's records."""
        assert self.router is not None
        figures = self.figures.generation

        def emit_counted(data: bytes, record: bytes) -> None:
            if isinstance(values := orjson.loads(record), list):  # The first has no token.
                index, output = values
                count(index, output["num_prompt_tokens"], output["num_cached_tokens"])
                figures.count_drafts(output["num_drafted_tokens"], output["was_drafted"])
            emit(data, record)

        with figures.request() as count:
            return await Continuation(self.router, request, emit_counted).forward()

    async def _model_metrics(self) -> bytes:
        """Return the model's own metrics, if a single replica computes all requests."""
        assert self.router is not None
        if not (self.has_single_replica and self.router.routing.loads):
            return b""
        try:
            request = Request("GET", "/metrics", [])
            *frames, _ = await self.router.forward(request.frames(), request.was_predicted)
        except Refusal:
            return b""
        return only_model_metrics(response_from_frames(frames).body)

    def _metrics(self) -> Iterator[Metric]:
        yield from request_metrics(self.figures, self._model)
        assert self.router is not None
        retries = CounterMetricFamily(
            "coterie_retries", "Requests that were retried.", labels=["model"]
        )
        retries.add_metric([self._model], self.router.num_retries)
        yield retries
        responses = CounterMetricFamily(
            "coterie_replica_answers", "Responses of each replica.", labels=["model", "replica"]
        )
        waiting = GaugeMetricFamily(
            "coterie_replica_open", "Pending requests of each replica.", labels=["model", "replica"]
        )
        for name, figures in self.replica_figures().items():
            responses.add_metric([self._model, name], figures["answered"])
            waiting.add_metric([self._model, name], figures["open"])
        yield responses
        yield waiting

    async def _live(self, receive: Receive, send: Send) -> None:
        """Handle the ASGI lifespan protocol, which opens and closes the router."""
        await receive()
        try:
            async with self._open_router() as self.router:
                await send({"type": "lifespan.startup.complete"})
                await receive()
        except Exception as error:
            self.failure = error
            await send({"type": "lifespan.startup.failed", "message": str(error)})
            return
        await send({"type": "lifespan.shutdown.complete"})


def _with_context(response: Response, context_tokens: int) -> Response:
    """Replace the context that one replica has listed."""
    value = orjson.loads(bytes(response.body))
    for entry in value.get("data", [value]):
        entry |= dict.fromkeys(entry.keys() & CONTEXT_FIELDS, context_tokens)
    return response._replace(body=orjson.dumps(value))
