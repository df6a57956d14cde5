"""Runs an application on uvicorn, and serves health checks while the model is still loading."""

from __future__ import annotations

import asyncio
import gc
import signal
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import TYPE_CHECKING, Any

import uvicorn
from uvicorn.protocols.http.zttp_impl import ZttpProtocol

from coterie.machine.limits.file_limit import limit_silence
from coterie.runs.folder.liveness import mark_alive
from coterie.serving.http.application import Application
from coterie.serving.http.body import MAX_SILENCE_S
from coterie.serving.http.endpoint import Endpoint
from coterie.serving.http.response import (
    CLIENT_LEFT,
    STOP_WATCHING,
    Message,
    Receive,
    Refusal,
    Send,
    error_response,
    send_response,
)
from coterie.serving.http.routes import LIVE_PATHS, READY_PATHS, health_response

if TYPE_CHECKING:
    from coterie.serving.grpc.server import GrpcServer

STOP_SIGNALS = [sig for sig in signal.Signals if sig.name in ("SIGINT", "SIGTERM", "SIGBREAK")]
MAX_SILENCE_AT_END_S = 5  # for gRPC clients
HAND_OVER_S = 1  # the time for which the server reports "not ready" but still serves
MIN_NEW_OBJECTS = 20_000  # the garbage collector's threshold
BACKLOG = 1 << 14  # the system may allow less

NO_MODEL = "The server is waiting for its model. Try again when /readyz returns 200."


class _TimedProtocol(ZttpProtocol):
    """Also closes a connection that falls silent before the headers of a request are complete."""

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        self._await_request()

    def data_received(self, data: bytes) -> None:
        super().data_received(data)  # This cancels the timer.
        self._await_request()

    def _await_request(self) -> None:
        if self.cycle is None or self.cycle.response_complete:
            self.timeout_keep_alive_task = self.loop.call_later(
                self.timeout_keep_alive, self.timeout_keep_alive_handler
            )


class _CancelWhenClientLeaves:
    """Cancels a request whose client has disconnected, so that it is not computed in vain."""

    def __init__(self, app: Application) -> None:
        self._app = app

    async def __call__(self, scope: Message, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        task = asyncio.current_task()
        has_body = asyncio.Event()

        async def receive_body() -> Message:
            message = await receive()
            if not message.get("more_body"):
                has_body.set()
            return message

        async def cancel_on_disconnect() -> None:
            await has_body.wait()
            if (await receive())["type"] == "http.disconnect" and task is not None:
                task.cancel(CLIENT_LEFT)

        def stop_watching() -> None:
            watcher.cancel()

        watcher = asyncio.create_task(cancel_on_disconnect())
        try:
            await self._app({**scope, STOP_WATCHING: stop_watching}, receive_body, send)
        finally:
            stop_watching()


class Server(uvicorn.Server):
    """Serves until SIGTERM, Ctrl-C or `should_exit`, and then finishes the pending requests.

    `run` blocks until the server has stopped. `on_started` is called once it accepts requests.
    """

    def __init__(
        self, app: Application, endpoint: Endpoint, on_started: Callable[[], None] = lambda: None
    ) -> None:
        super().__init__(
            _configure(
                _CancelWhenClientLeaves(app),
                endpoint,
                lifespan="on",
                timeout_keep_alive=MAX_SILENCE_S,
                timeout_lame_duck=HAND_OVER_S,
            )
        )
        self._app = app
        self._endpoint = endpoint
        self._on_started = on_started
        self._grpc: GrpcServer | None = None

    async def serve(self, sockets: list[socket.socket] | None = None) -> None:
        # uvicorn does not time out a client that has vanished or has stopped reading.
        limit_silence(self._endpoint.sock, MAX_SILENCE_S)
        if self._endpoint.grpc:
            from coterie.serving.grpc.server import GrpcServer

            self._grpc = GrpcServer(self._app, self._endpoint.grpc, MAX_SILENCE_S)
        with _signals_end_only_the_server(), _rare_garbage_collection():
            await super().serve(sockets or [self._endpoint.sock])

    async def startup(self, sockets: list[socket.socket] | None = None) -> None:
        await super().startup(sockets)
        # This blocks, so the stand-in cannot send a 503 after this server has sent a 200.
        self._endpoint.stand_in.close()
        if self._grpc:
            await self._grpc.start()
        self._on_started()

    async def on_tick(self, counter: int) -> bool:
        if counter % 10 == 0:  # once a second
            mark_alive()
        return await super().on_tick(counter)

    async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
        self._app.is_ready = False
        if self._grpc:  # uvicorn waits for its tasks before it closes the application.
            stopping = asyncio.create_task(self._grpc.stop(HAND_OVER_S, MAX_SILENCE_AT_END_S))
            self.server_state.tasks.add(stopping)
            stopping.add_done_callback(self.server_state.tasks.discard)
        await super().shutdown(sockets)

    def handle_exit(self, sig: int, frame: FrameType | None) -> None:
        if not self.started:  # Nothing was accepted yet, and replicas may load for minutes.
            raise KeyboardInterrupt
        super().handle_exit(sig, frame)


def _configure(app: Any, endpoint: Endpoint, **options: Any) -> uvicorn.Config:
    """Return the uvicorn settings that all servers share, updated with `options`."""
    return uvicorn.Config(
        app,
        # httptools drops the body of a request that offers HTTP/2, as Java's client does,
        # and h11 needs nearly twice the CPU time.
        http=_TimedProtocol,
        ws="none",
        lifespan=options.pop("lifespan", "off"),
        log_config=None,
        log_level="error",
        access_log=False,
        proxy_headers=False,
        server_header=False,
        backlog=BACKLOG,
        ssl_certfile=endpoint.certificate,
        ssl_keyfile=endpoint.key,
        **options,
    )


@contextmanager
def _rare_garbage_collection() -> Iterator[None]:
    """Collect garbage less often, since reference counting frees the requests."""
    before = gc.get_threshold()
    gc.set_threshold(max(MIN_NEW_OBJECTS, before[0]))
    try:
        yield
    finally:
        gc.set_threshold(*before)


@contextmanager
def _signals_end_only_the_server() -> Iterator[None]:
    """Ignore the signals that uvicorn raises again after it has stopped."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return

    def do_nothing(*_: Any) -> None:
        """Ignore the signal, because the server has already stopped."""

    before = {number: signal.signal(number, do_nothing) for number in STOP_SIGNALS}
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


async def respond_without_model(scope: Message, receive: Receive, send: Send) -> None:
    """Report that the server is alive but not ready, and reject other requests."""
    if scope["path"] in LIVE_PATHS:
        response = health_response("live", True)
    elif scope["path"] in READY_PATHS:
        response = health_response("ready", False)
    else:
        response = error_response(Refusal(503, NO_MODEL, [(b"retry-after", b"1")]), scope["path"])
    # A connection that stayed open would be cut when the real server takes over.
    await send_response(
        response._replace(headers=(*response.headers, (b"connection", b"close"))), send
    )


@contextmanager
def serving_health_checks(endpoint: Endpoint) -> Iterator[None]:
    """Serve health checks in a thread, until the context exits or a server starts."""
    config = _configure(respond_without_model, endpoint, timeout_graceful_shutdown=1)
    server = uvicorn.Server(config)
    endpoint.sock.listen()
    thread = threading.Thread(target=server.run, args=([endpoint.sock.dup()],), daemon=True)
    thread.start()
    with endpoint.stand_in:
        endpoint.stand_in.callback(thread.join)
        endpoint.stand_in.callback(setattr, server, "should_exit", True)
        yield
