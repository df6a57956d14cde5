"""Lets a model's application answer for a front server, to which this process connects."""

from __future__ import annotations

import asyncio
import signal
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial

import orjson
from uvicorn.loops.auto import auto_loop_factory

from coterie.errors import CoterieError
from coterie.machine.parent_process import die_with_parent
from coterie.serving.http.app import ServingApp
from coterie.serving.http.response import JSON, Message, Response
from coterie.serving.replicas.wire import Frames, Request, response_frames
from coterie.transport.control.keys import JoinKey
from coterie.transport.data.calls import CallAnswerer

LAST_RESPONSES_S = 0.5  # in which a replica whose model hangs sends its refusals


def run_replica(
    app: ServingApp, address: str, key: JoinKey, name: str, forwarder: str = ""
) -> None:
    """Answer requests that a front server forwards, until this process ends."""
    about = orjson.dumps({"model": app.model.name, "version": app.model.version})

    async def run() -> None:
        async with ending_on_hang() as app.on_hang:
            await CallAnswerer(address, key, name, [about], forwarder).run(partial(respond, app))

    with asyncio.Runner(loop_factory=auto_loop_factory()) as runner:  # the quickest there is
        runner.run(run())


@asynccontextmanager
async def ending_on_hang() -> AsyncIterator[Callable[[bool], None]]:
    """A callback for `on_hang` that ends the context, since only a new process cures a hang."""

    def on_hang(is_hung: bool) -> None:
        deadline.reschedule(
            asyncio.get_running_loop().time() + LAST_RESPONSES_S if is_hung else None
        )

    try:
        async with asyncio.timeout(None) as deadline:
            yield on_hang
    except TimeoutError:
        raise CoterieError("This replica has ended because its model hangs.") from None


def run_child_replica(app: ServingApp, name: str) -> None:
    """As `run_replica`, for the process that has started this one."""
    address, key = read_parent()
    run_replica(app, address, key, name)


def read_parent() -> tuple[str, JoinKey]:
    """The address and the key of the process that has started this one, which ends with it.

    They come on standard input, after that process's number.
    """
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.SIG_IGN)  # the front needs it until all are answered
    pid, address, key = sys.stdin.readline().split()
    die_with_parent(int(pid))
    return address, JoinKey.parse(key)


async def respond(app: ServingApp, frames: Frames) -> Frames:
    """The application's answer to a forwarded request, and the version of its model."""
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

    scope = {"type": "http", "method": request.method, "path": request.path}
    await app({**scope, "headers": request.headers}, receive, send)
    headers = dict(start["headers"])
    content_type = headers.pop(b"content-type", JSON)
    headers.pop(b"content-length", None)
    response = Response(b"".join(parts), content_type, [*headers.items()], start["status"])
    return *response_frames(response), app.model.version.encode()
