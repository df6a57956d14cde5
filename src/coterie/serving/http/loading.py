"""Answers health checks while a server has no model yet: it is live, but not ready."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager

import uvicorn

from coterie.serving.http.answer import Send, refusal_answer, send_answer
from coterie.serving.http.body import Message, Receive
from coterie.serving.http.endpoint import Endpoint
from coterie.serving.http.refusal import Refusal
from coterie.serving.http.routes import LIVE_PATHS, READY_PATHS, health_answer

NO_MODEL = "The server is waiting for its model. Try again when /readyz answers with 200."


async def answer_without_model(scope: Message, receive: Receive, send: Send) -> None:
    """The ASGI application of a server that waits."""
    if scope["path"] in LIVE_PATHS:
        answer = health_answer("live", True)
    elif scope["path"] in READY_PATHS:
        answer = health_answer("ready", False)
    else:
        answer = refusal_answer(Refusal(503, NO_MODEL, [(b"retry-after", b"1")]))
    # A connection that stayed open would be cut when the real server takes over.
    await send_answer(answer._replace(headers=(*answer.headers, (b"connection", b"close"))), send)


@contextmanager
def answering_probes(endpoint: Endpoint) -> Iterator[None]:
    """Answer in a thread, until the context ends or a server takes the endpoint over."""
    config = uvicorn.Config(
        answer_without_model,
        ws="none",
        lifespan="off",
        log_config=None,
        log_level="error",
        access_log=False,
        server_header=False,
        timeout_graceful_shutdown=1,
        ssl_certfile=endpoint.certificate,
        ssl_keyfile=endpoint.key,
    )
    server = uvicorn.Server(config)
    endpoint.sock.listen()
    thread = threading.Thread(target=server.run, args=([endpoint.sock.dup()],), daemon=True)
    thread.start()
    with endpoint.stand_in:
        endpoint.stand_in.callback(thread.join)
        endpoint.stand_in.callback(setattr, server, "should_exit", True)
        yield
