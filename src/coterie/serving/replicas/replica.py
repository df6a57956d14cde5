"""Runs a model's application as a replica that connects to a front server."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial

import orjson
from uvicorn.loops.auto import auto_loop_factory

from coterie.errors import CoterieError
from coterie.serving.http.app import ServingApp
from coterie.serving.http.descriptions import can_chat
from coterie.serving.http.events import EMIT
from coterie.serving.http.response import GENERATION_PATHS, JSON, Message, Response
from coterie.serving.replicas.wire import Frames, Request, response_frames
from coterie.stages.processes import read_parent as read_parent
from coterie.transport.data.calls import CallAnswerer, send_part

LAST_RESPONSES_S = 0.5  # the time that a hung replica gets to send its error responses


def run_child_replica(app: ServingApp, name: str) -> None:
    """Handle the requests that the parent process forwards, until this process exits."""
    address, key = read_parent()
    about = orjson.dumps(
        {"model": app.model.name, "version": app.model.version, "chat": can_chat(app.model)}
    )

    async def run() -> None:
        async with ending_on_hang() as app.on_hang:
            await CallAnswerer(address, key, name, [about]).run(partial(respond, app))

    with asyncio.Runner(loop_factory=auto_loop_factory()) as runner:  # uvloop, if it is installed
        runner.run(run())


@asynccontextmanager
async def ending_on_hang() -> AsyncIterator[Callable[[bool], None]]:
    """Yield an `on_hang` callback that exits the context, since only a restart fixes a hang."""

    def on_hang(is_hung: bool) -> None:
        deadline.reschedule(
            asyncio.get_running_loop().time() + LAST_RESPONSES_S if is_hung else None
        )

    try:
        async with asyncio.timeout(None) as deadline:
            yield on_hang
    except TimeoutError:
        raise CoterieError("This replica has ended because its model hangs.") from None


async def respond(
    app: ServingApp, frames: Frames, send_part: Callable[[Frames], object] = send_part
) -> Frames:
    """Run a forwarded request through the application, and append the model's version."""
    request = Request.from_frames(frames)
    start: Message = {}
    parts: list[bytes] = []

    async def receive() -> Message:
        return {"type": "http.request", "body": request.body, "more_body": False}

    async def send(message: Message) -> None:
        if message["type"] == "http.response.start":
            start.update(message)
        else:
            parts.append(message.get("body", b""))

    scope: Message = {"type": "http", "method": request.method, "path": request.path}
    if request.path.rstrip("/") in GENERATION_PATHS:
        scope[EMIT] = lambda data, record: send_part([data, record])
    await app({**scope, "headers": request.headers}, receive, send)
    headers = dict(start["headers"])
    content_type = headers.pop(b"content-type", JSON)
    headers.pop(b"content-length", None)
    response = Response(b"".join(parts), content_type, [*headers.items()], start["status"])
    return *response_frames(response), app.model.version.encode()
