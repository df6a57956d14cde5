"""HTTP responses and errors, and how they are sent over ASGI."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping, MutableMapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

import orjson

from coterie.errors import CoterieError, quoted
from coterie.serving.figures import ServingFigures

Headers = Sequence[tuple[bytes, bytes]]
Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]

JSON = b"application/json"
OCTETS = b"application/octet-stream"
# The scope has this function if the server cancels the task of a client that disconnects.
STOP_WATCHING = "coterie.stop_watching"
CLIENT_LEFT = "the client has left"  # the message of that cancellation
MAX_UNREAD_BYTES = 1 << 27  # the most that is discarded after an early error
MAX_UNREAD_S = 5.0
CHAT_PATH = "/v1/chat/completions"
COMPLETIONS_PATH = "/v1/completions"
EMBEDDINGS_PATH = "/v1/embeddings"
MODELS_PATH = "/v1/models"
RESPONSES_PATH = "/v1/responses"
MESSAGES_PATH = "/v1/messages"
COUNT_PATH = "/v1/messages/count_tokens"
TOKENIZE_PATH = "/tokenize"
DETOKENIZE_PATH = "/detokenize"
TOKENIZER_PATH = "/tokenizer_info"
GENERATION_PATHS = (CHAT_PATH, COMPLETIONS_PATH, RESPONSES_PATH, MESSAGES_PATH)
RERANK_PATHS = "/v1/rerank", "/v2/rerank", "/rerank"
TRANSCRIPTIONS_PATH = "/v1/audio/transcriptions"
API_PATHS = (
    *(*GENERATION_PATHS, COUNT_PATH, EMBEDDINGS_PATH, TOKENIZE_PATH, DETOKENIZE_PATH),
    *(*RERANK_PATHS, TRANSCRIPTIONS_PATH),
)
# Applications look for a model's context in the fields of vLLM and OpenRouter.
CONTEXT_FIELDS = ("max_model_len", "context_length")
ANTHROPIC_ERRORS = {
    401: "authentication_error",
    403: "permission_error",
    404: "not_found_error",
    413: "request_too_large",
    503: "overloaded_error",
}
# An error with one of these codes has OpenAI's format on any path.
MODEL_NOT_FOUND = "model_not_found"
UNKNOWN_URL = "unknown_url"
NO_THREADS = "thread_unsupported_request"
NOTHING_STORED = (
    "This server stores no responses, conversations or prompts. Send the whole conversation as "
    "`input`, and set `store` to false."
)

_LOGGER = logging.getLogger("coterie.serving")


class Refusal(CoterieError):
    """An HTTP error. Its message is sent to the client.

    >>> Refusal(404, "There is no model 'digit'.").status
    404
    """

    def __init__(
        self,
        status: int,
        message: str,
        headers: Headers = (),
        *,
        parameter: str | None = None,
        code: str | None = None,
    ) -> None:
        super().__init__(message)
        self.status = status
        self.headers = tuple(headers)
        self.parameter, self.code = parameter, code  # only for OpenAI's format


class EarlyRefusal(Refusal):
    """An HTTP error that is sent while the request's body is still arriving."""


class ClientLeft(Exception):
    """The client disconnected before its request was complete."""


class Response(NamedTuple):
    """An HTTP response. Its Content-Length is added when it is sent."""

    body: bytes
    content_type: bytes = JSON
    headers: Headers = ()
    status: int = 200


def json_response(value: Mapping[str, Any], status: int = 200) -> Response:
    return Response(orjson.dumps(value), status=status)


def error_response(refusal: Refusal, path: str = "") -> Response:
    """Return the JSON body of an error, in the format of the protocol that a path belongs to."""
    text = str(refusal).encode(errors="backslashreplace").decode()  # JSON has no lone surrogates
    body: dict[str, Any] = {"error": text}
    path = path.rstrip("/")
    status = refusal.status
    if path.endswith((MESSAGES_PATH, COUNT_PATH)):
        kind = "invalid_request_error" if status < 500 else "api_error"
        kind = ANTHROPIC_ERRORS.get(status, kind)
        # With this code, Anthropic's client sends the whole conversation instead.
        more = {"details": {"error_code": NO_THREADS}} if refusal.parameter == "thread" else {}
        body = {"type": "error", "error": {"type": kind, "message": text, **more}}
    elif path.endswith((*API_PATHS, MODELS_PATH)) or refusal.code in (MODEL_NOT_FOUND, UNKNOWN_URL):
        kind = "invalid_request_error" if status < 500 else "server_error"
        details = {"param": refusal.parameter, "code": refusal.code}
        body = {"error": {"message": text, "type": kind, **details}}
    return Response(orjson.dumps(body), JSON, refusal.headers, status)


def unknown_model(requested: str, names: Sequence[str], is_openai: bool = True) -> Refusal:
    """Return the 404 error for a name that none of the served models has."""
    served = ", ".join(map(repr, names))
    message = f"There is no model {requested!r:.80}. This server serves {served}."
    return Refusal(404, message, parameter="model", code=MODEL_NOT_FOUND if is_openai else None)


def response_headers(content_type: bytes, num_bytes: int, more: Headers) -> Headers:
    return [(b"content-type", content_type), (b"content-length", b"%d" % num_bytes), *more]


async def send_response(response: Response, send: Send, has_more: bool = False) -> None:
    """Send a response, and leave it unfinished if `has_more` is set."""
    headers = response_headers(response.content_type, len(response.body), response.headers)
    await send({"type": "http.response.start", "status": response.status, "headers": headers})
    await send({"type": "http.response.body", "body": response.body, "more_body": has_more})


async def send_early_response(response: Response, receive: Receive, send: Send) -> None:
    """Send a response while the body is still arriving, and close the connection.

    Many clients read the response only after they have sent everything, and would lose it if the
    connection closed at once. A limited part of the body is therefore read and discarded.
    """
    closing = response._replace(headers=(*response.headers, (b"connection", b"close")))
    await send_response(closing, send, has_more=True)
    num_unread = 0
    has_more = True
    with suppress(TimeoutError):
        async with asyncio.timeout(MAX_UNREAD_S):
            while has_more and num_unread < MAX_UNREAD_BYTES:
                message = await receive()
                num_unread += len(message.get("body", b""))
                has_more = message.get("more_body", False)
    await send({"type": "http.response.body", "body": b""})


async def send_or_refuse(
    awaited: Awaitable[Response],
    scope: Message,
    figures: ServingFigures,
    receive: Receive,
    send: Send,
) -> None:
    """Await a response and send it, or send the error that occurred instead."""
    is_early = False
    try:
        response = await awaited
    except ClientLeft:
        return
    except asyncio.CancelledError as cancelled:
        # A pipeline's application runs within the front's task, which handles the cancellation.
        if STOP_WATCHING not in scope or CLIENT_LEFT not in cancelled.args:
            raise
        return
    except Refusal as refusal:
        response = error_response(refusal, scope["path"])
        is_early = isinstance(refusal, EarlyRefusal)
        figures.num_by_status[refusal.status] += 1
    except Exception as error:
        _LOGGER.exception("A request failed inside the server.")
        failure = Refusal(500, f"The request failed inside the server: {quoted(error)}")
        response = error_response(failure, scope["path"])
        figures.num_by_status[500] += 1
    finally:
        # Other servers, such as Ray Serve, cancel abandoned requests themselves.
        if stop_watching := scope.get(STOP_WATCHING):
            stop_watching()
    if is_early:
        await send_early_response(response, receive, send)
    else:
        await send_response(response, send)
