"""Streams the events of a response to its client, as server-sent events.

A handler emits events while it works, and then returns an ordinary response, which becomes the end
of the stream. Until the first event, it can still return an error with its own status.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import orjson

from coterie.machine.host.keep_awake import note_request
from coterie.serving.figures import ServingFigures
from coterie.serving.http.response import (
    GENERATION_PATHS,
    MESSAGES_PATH,
    RESPONSES_PATH,
    Message,
    Receive,
    Response,
    Send,
    send_or_refuse,
)

# Receives bytes for the client, which may be empty, and a JSON record of the progress behind them.
Emit = Callable[[bytes, bytes], None]

EMIT = "coterie.emit"  # the ASGI scope key of the request's `Emit`
# A front sends the records of an interrupted response in this header. No client can send it,
# because the name is not valid in HTTP/1.1.
PROGRESS = b":progress"
EVENT_STREAM = b"text/event-stream; charset=utf-8"
HEADERS = (
    (b"content-type", EVENT_STREAM),
    (b"cache-control", b"no-cache"),
    (b"x-accel-buffering", b"no"),  # Otherwise nginx holds the events back.
)
KEEP_ALIVE = b": keep-alive\n\n"
KEEP_ALIVE_S = 10.0


def event(data: bytes, name: str = "") -> bytes:
    """Format one line of data as a server-sent event."""
    return b"%bdata: %b\n\n" % (f"event: {name}\n".encode() if name else b"", data)


def error_event(body: bytes, path: str, num_events: int) -> bytes:
    """Format the body of an error as the last event of a path's stream."""
    if path.endswith(RESPONSES_PATH):
        # The API documents a flat event, but OpenAI's own client raises only for a nested error.
        error = orjson.loads(body)["error"]
        flat = {**error, "type": "error", "sequence_number": num_events, "error": error}
        return event(orjson.dumps(flat), "error")
    return event(body, "error" if path.endswith(MESSAGES_PATH) else "")


async def send_with_events(
    respond: Callable[[Message, Receive], Awaitable[Response]],
    scope: Message,
    figures: ServingFigures,
    receive: Receive,
    send: Send,
) -> None:
    """Respond to a request. The scope of a request for generated text gets an `Emit`."""
    if scope["method"] == "POST":  # Health checks and metrics do not keep a machine awake.
        note_request()
    if EMIT in scope or not scope["path"].rstrip("/").endswith(GENERATION_PATHS):
        await send_or_refuse(respond(scope, receive), scope, figures, receive, send)
        return
    stream = _EventStream(send, scope["path"].rstrip("/"))
    scope = {**scope, EMIT: stream.emit}
    try:
        await send_or_refuse(respond(scope, receive), scope, figures, receive, stream.send)
    finally:
        stream.close()


class _EventStream:
    """Writes events in a task of its own, so that a slow client delays nobody else."""

    def __init__(self, send: Send, path: str) -> None:
        self._send = send
        self._path = path
        self._num_events = 0
        self._unsent: asyncio.Queue[bytes] = asyncio.Queue()  # Empty bytes end the stream.
        self._writer: asyncio.Task[None] | None = None
        self._has_failed = False

    def emit(self, data: bytes, progress: bytes) -> None:
        if data:
            self._num_events += data.count(b"\n\n")
            self._unsent.put_nowait(data)
            self._writer = self._writer or asyncio.create_task(self._write())

    async def send(self, message: Message) -> None:
        """Send the handler's response, as the last events if the stream has begun."""
        if self._writer is None:
            await self._send(message)
        elif message["type"] == "http.response.start":
            self._has_failed = message["status"] != 200
        else:
            data = message["body"]
            if self._has_failed:
                data = error_event(data, self._path, self._num_events)
            self._unsent.put_nowait(data)
            self._unsent.put_nowait(b"")
            await self._writer

    def close(self) -> None:
        if self._writer is not None:
            self._writer.cancel()

    async def _write(self) -> None:
        await self._send({"type": "http.response.start", "status": 200, "headers": HEADERS})
        data = KEEP_ALIVE
        while data:
            try:
                async with asyncio.timeout(KEEP_ALIVE_S):
                    data = await self._unsent.get()
            except TimeoutError:  # Proxies close connections that stay silent.
                data = KEEP_ALIVE
            await self._send({"type": "http.response.body", "body": data, "more_body": bool(data)})
