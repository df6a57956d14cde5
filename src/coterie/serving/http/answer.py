"""An HTTP answer, and how it is sent over ASGI."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import Any, NamedTuple

import orjson

from coterie.serving.http.body import Message, Receive
from coterie.serving.http.refusal import Headers, Refusal

Send = Callable[[Message], Awaitable[None]]

JSON = b"application/json"
OCTETS = b"application/octet-stream"
WRITE_AT_ONCE = "coterie.write_at_once"  # in the scope of a request to `coterie serve`
WATCH = "coterie.watch"  # there too; says whether to cancel the task if the client leaves
CLIENT_LEFT = "the client has left"  # the message of that cancellation
MAX_UNREAD_BYTES = 1 << 27  # that are taken and dropped after a refusal, so that it is read
MAX_UNREAD_S = 5.0


class Answer(NamedTuple):
    """The status, body and headers of an answer; its length is added when it is sent."""

    body: bytes
    content_type: bytes = JSON
    headers: Headers = ()
    status: int = 200


def json_answer(value: Mapping[str, Any], status: int = 200) -> Answer:
    """An answer with an object."""
    return Answer(orjson.dumps(value), status=status)


def refusal_answer(refusal: Refusal) -> Answer:
    """The answer to a request that is refused, as both protocols have it."""
    text = str(refusal).encode(errors="backslashreplace").decode()  # JSON has no lone surrogates
    return Answer(orjson.dumps({"error": text}), JSON, refusal.headers, refusal.status)


def answer_headers(content_type: bytes, num_bytes: int, more: Headers) -> Headers:
    """All headers of an answer."""
    return [(b"content-type", content_type), (b"content-length", b"%d" % num_bytes), *more]


async def send_answer(answer: Answer, send: Send, has_more: bool = False) -> None:
    """Send an answer; with `has_more` the exchange stays open."""
    headers = answer_headers(answer.content_type, len(answer.body), answer.headers)
    await send({"type": "http.response.start", "status": answer.status, "headers": headers})
    await send({"type": "http.response.body", "body": answer.body, "more_body": has_more})


async def send_early_answer(answer: Answer, receive: Receive, send: Send) -> None:
    """Send an answer while the client still sends its body, and close the connection.

    Many clients read an answer only after they have sent everything. So some of the rest is taken
    and dropped: a connection that is closed at once could lose them the answer.
    """
    closing = answer._replace(headers=(*answer.headers, (b"connection", b"close")))
    await send_answer(closing, send, has_more=True)
    num_unread, has_more = 0, True
    with suppress(TimeoutError):
        async with asyncio.timeout(MAX_UNREAD_S):
            while has_more and num_unread < MAX_UNREAD_BYTES:
                message = await receive()
                num_unread += len(message.get("body", b""))
                has_more = message.get("more_body", False)
    await send({"type": "http.response.body", "body": b""})
