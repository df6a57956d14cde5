"""HTTP connections that take turns, so that memory stays flat with thousands of clients.

A request in progress takes 15 kB plus its body. When there are many connections, an idle one is
parked and takes 2 kB. Only the first byte of its next request is read until it gets a turn, and
the kernel buffers the rest.

This module relies on uvicorn's internals. The server uses it only if `check_uvicorn` passes.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any

import httptools
import uvicorn
from uvicorn.protocols.http.httptools_impl import STATUS_LINE, HttpToolsProtocol
from uvicorn.protocols.utils import HEADER_RE, HEADER_VALUE_RE

from coterie.serving.http.response import (
    CLIENT_LEFT,
    WATCH,
    WRITE_AT_ONCE,
    Headers,
    Message,
    Refusal,
    Response,
    error_response,
    response_headers,
)

MAX_TURNS = 256  # requests in progress, once there are more connections than that
MAX_TURN_WAIT_S = 2.0  # A request that waits longer for its turn gets a 503.
FIRST_REQUEST_S = 0.2  # the time that a new client gets to send its request
# The internals that this module overrides or assigns to. If one of them were renamed, nothing
# would raise, so `check_uvicorn` looks for them.
OVERRIDDEN = (
    *("on_message_begin", "on_headers_complete", "on_message_complete"),
    *("on_response_complete", "shutdown"),
)
CONNECTION_FIELDS = {"app", "parser", "cycle", "scope", "url", "headers", "connections"}
CYCLE_FIELDS = {"response_started", "response_complete", "more_body"}
ONLY_READING = b"GH"  # GET and HEAD never wait, since they are health checks and metrics.


async def check_uvicorn(configure: Callable[[Any], uvicorn.Config]) -> None:
    """Serve one request in memory, and raise if uvicorn's internals are not the known ones.

    Args:
        configure: Returns the server's settings for an ASGI application.
    """

    async def ignore(scope: Any, receive: Any, send: Any) -> None:
        """Do nothing, since the response is written before this runs."""

    config = configure(ignore)
    transport = _MemoryTransport()
    connection = Turns(config, uvicorn.Server(config).server_state, ignore).make_connection()
    connection.connection_made(transport)
    connection.data_received(b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 2\r\n\r\n{}")
    missing = {name for name in OVERRIDDEN if not hasattr(HttpToolsProtocol, name)}
    missing |= CONNECTION_FIELDS.difference(dir(connection))
    missing |= CYCLE_FIELDS.difference(dir(connection.cycle))
    scope: Any = connection.scope
    is_written = not missing and scope[WRITE_AT_ONCE](scope, Response(b"{}"))
    await asyncio.sleep(0)  # lets the request's task finish
    connection.connection_lost(None)
    if missing:
        raise AttributeError(f"missing {', '.join(sorted(missing))}")
    if not is_written or transport.sent.count(b"HTTP/1.1 ") != 1:
        raise RuntimeError("a test request did not get exactly one response")


class _MemoryTransport(asyncio.Transport):
    """A transport that records what is written to it."""

    sent = b""

    def write(self, data: bytes | bytearray | memoryview) -> None:
        self.sent += data

    def is_closing(self) -> bool:
        return False

    def close(self) -> None: ...


class Connection(HttpToolsProtocol):
    """A uvicorn connection that can be parked, and that tracks its client's last activity."""

    active_s = 0.0
    unsent_bytes = 0
    is_reading = False  # between the first and the last byte of a request
    _task: asyncio.Task[Any] | None = None  # the task that computes the response
    _head_without_upgrade = b""

    def __init__(self, turns: Turns, **arguments: Any) -> None:
        super().__init__(**arguments)
        self._turns = turns

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        self.active_s = self.loop.time()
        super().connection_made(transport)
        self._park_among_many()

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        self.scope = None  # type: ignore[assignment]  # breaks a cycle
        if self._task is not None:
            self._task.cancel(CLIENT_LEFT)
        self._turns.end_turn(self)

    def data_received(self, data: bytes | memoryview) -> None:
        self.active_s = self.loop.time()
        while data:
            try:
                self.parser.feed_data(data)
                return
            except httptools.HttpParserUpgrade as upgrade:
                # The parser skips the body of a request that offers an upgrade. We decline the
                # offer by parsing the request again without it.
                head, self._head_without_upgrade = self._head_without_upgrade, b""
                data = head and head + data[upgrade.args[0] :]
                self.parser = httptools.HttpRequestParser(self)
            except httptools.HttpParserError:
                self._refuse_invalid()
                return

    def on_headers_complete(self) -> None:
        parser = self.parser
        if not parser.should_upgrade() or parser.get_method() == b"CONNECT":
            super().on_headers_complete()
            return
        first = b"%b %b HTTP/%b" % (
            parser.get_method(),
            self.url,
            parser.get_http_version().encode(),
        )
        lines = [b"%b: %b" % header for header in self.headers if header[0] != b"upgrade"]
        self._head_without_upgrade = b"\r\n".join([first, *lines, b"", b""])

    def _refuse_invalid(self) -> None:
        response = error_response(Refusal(400, "The request is not valid HTTP/1.1."))
        headers = response_headers(
            response.content_type, len(response.body), [(b"connection", b"close")]
        )
        lines = [b"%b: %b\r\n" % header for header in headers]
        self.transport.write(b"".join([STATUS_LINE[400], *lines, b"\r\n", response.body]))
        self.transport.close()

    def _watch(self, is_watching: bool) -> None:
        self._task = asyncio.current_task(self.loop) if is_watching else None

    def on_message_begin(self) -> None:
        self.is_reading = True
        super().on_message_begin()
        self.scope[WRITE_AT_ONCE] = self.write_at_once  # type: ignore[literal-required]
        self.scope[WATCH] = self._watch  # type: ignore[literal-required]

    def write_at_once(self, scope: Message, response: Response) -> bool:
        """Write a prediction as one packet with cached headers, if that is possible.

        Sending two packets and validating every header takes longer than a small model does.

        Returns:
            False if the response has to be sent through ASGI instead.
        """
        cycle = self.cycle
        is_usual = response.status == 200 and scope["method"] == "POST" and not self.pipeline
        if not is_usual or not cycle.keep_alive or cycle.disconnected or self.flow.write_paused:
            return False
        body, content_type, headers, _ = response
        head = _head(tuple(cycle.default_headers), content_type, tuple(headers), len(body))
        if head is None:
            return False
        self.transport.write(head + body)
        cycle.response_started = cycle.response_complete = True
        self.on_response_complete()
        return True

    def on_message_complete(self) -> None:
        if self._head_without_upgrade:
            return
        self.is_reading = False
        super().on_message_complete()

    def on_response_complete(self) -> None:
        self.app = self.config.loaded_app  # A rejection applies to one request only.
        if self.pipeline:
            super().on_response_complete()
        # `check_silence` replaces uvicorn's keep-alive timer.
        elif not self.transport.is_closing():
            self.flow.resume_reading()
        self.active_s = self.loop.time()
        self._park_among_many()
        self._turns.end_turn(self)

    def shutdown(self) -> None:
        """Close the connection after its request, which may not have arrived yet."""
        self.loop.call_later(0 if self.cycle else FIRST_REQUEST_S, super().shutdown)

    def check_silence(self, max_silence_s: float) -> None:
        """Close the connection if its client has not sent or read anything for too long."""
        unsent_bytes = self.transport.get_write_buffer_size()
        if unsent_bytes != self.unsent_bytes:
            self.active_s = self.loop.time()
            self.unsent_bytes = unsent_bytes
        is_waiting = self.cycle and not (self.cycle.more_body or self.cycle.response_complete)
        if is_waiting and not unsent_bytes:  # A client that does not read its stream is silent.
            return
        if self.cycle or self.loop.time() - self.active_s > FIRST_REQUEST_S:
            self._turns.end_turn(self)  # A slow sender must not block the others.
        if self.loop.time() - self.active_s > max_silence_s:
            self.transport.abort()

    def _park_among_many(self) -> None:
        if len(self.connections) + len(self._turns.parked) <= MAX_TURNS or self._turns.has_ended:
            return
        is_busy = self.is_reading or (self.cycle and not self.cycle.response_complete)
        if is_busy or self.transport.is_closing() or self.transport.get_write_buffer_size():
            return
        self.connections.discard(self)
        self.parser = self.cycle = self.scope = None  # type: ignore[assignment]  # breaks cycles
        parked = _Parked(self._turns, self.transport, self.loop.time())
        self._turns.parked.add(parked)
        _switch(self.transport, parked)


@lru_cache(256)
def _head(
    server_headers: Headers, content_type: bytes, headers: Headers, num_bytes: int
) -> bytes | None:
    """Return the status line and headers of a 200 response, or None if a header is invalid."""
    lines = [*server_headers, *response_headers(content_type, num_bytes, headers)]
    if any(HEADER_RE.search(name) or HEADER_VALUE_RE.search(value) for name, value in lines):
        return None
    return b"".join([STATUS_LINE[200], *(b"%b: %b\r\n" % line for line in lines), b"\r\n"])


@dataclass(slots=True, eq=False)
class _Parked(asyncio.BufferedProtocol):
    """An idle connection between two requests."""

    turns: Turns
    transport: asyncio.Transport
    since_s: float  # the time of the last response, or of the next request's first byte
    first: bytearray = field(default_factory=lambda: bytearray(1))
    has_request: bool = False

    data_received = None  # Otherwise uvloop keeps the previous protocol alive through this method.

    def get_buffer(self, sizehint: int) -> bytearray:
        return self.first

    def buffer_updated(self, nbytes: int) -> None:
        self.transport.pause_reading()
        self.has_request, self.since_s = True, asyncio.get_running_loop().time()
        self.turns.request_turn(self)

    def connection_lost(self, exc: Exception | None) -> None:
        self.turns.parked.discard(self)


@dataclass
class Turns:
    """Wakes parked connections in the order in which their requests arrived."""

    config: uvicorn.Config
    server_state: Any
    refuse: Any  # the ASGI application for requests that have waited too long
    parked: set[_Parked] = field(default_factory=set)
    has_ended: bool = False
    _waiting: deque[_Parked] = field(default_factory=deque)
    _active: set[Connection] = field(default_factory=set)
    _refused: set[Connection] = field(default_factory=set)

    def make_connection(self, **_: Any) -> Connection:
        return Connection(self, config=self.config, server_state=self.server_state, app_state={})

    def request_turn(self, parked: _Parked) -> None:
        """Queue a parked connection on which a request has started."""
        if parked.first in ONLY_READING:
            asyncio.get_running_loop().call_soon(self._wake, parked)
            return
        self._waiting.append(parked)
        if len(self._waiting) == 1:
            asyncio.get_running_loop().call_soon(self._give_turns)

    def end_turn(self, connection: Connection) -> None:
        """Pass on the turn of a connection, if it has one."""
        if connection in self._active or connection in self._refused:
            self._active.discard(connection)
            self._refused.discard(connection)
            self._give_turns()

    def check_silence(self, max_silence_s: float) -> None:
        """Close silent connections, and reject requests that have waited too long."""
        for connection in list(self.server_state.connections):
            connection.check_silence(max_silence_s)
        since_s = asyncio.get_running_loop().time() - max_silence_s
        for parked in [p for p in self.parked if p.since_s < since_s and not p.has_request]:
            parked.transport.close()
        self._give_turns()

    def end(self) -> None:
        """Wake all parked connections, so that the server can finish and close them."""
        self.has_ended = True
        for parked in list(self.parked):
            self._wake(parked)

    def _give_turns(self) -> None:
        overdue_s = asyncio.get_running_loop().time() - MAX_TURN_WAIT_S
        while self._waiting and len(self._active) + len(self._refused) < 2 * MAX_TURNS:
            has_room = len(self._active) < MAX_TURNS
            if not has_room and self._waiting[0].since_s > overdue_s:
                return
            if (connection := self._wake(self._waiting.popleft())) is not None:
                (self._active if has_room else self._refused).add(connection)
                if not has_room:
                    connection.app = self.refuse

    def _wake(self, parked: _Parked) -> Connection | None:
        if parked not in self.parked or parked.transport.is_closing():
            return None
        self.parked.remove(parked)
        connection = self.make_connection()
        connection.is_reading = parked.has_request
        connection.connection_made(parked.transport)
        _switch(parked.transport, connection)
        if parked.has_request:
            connection.data_received(bytes(parked.first))
        return connection


def _switch(transport: asyncio.Transport, protocol: asyncio.BaseProtocol) -> None:
    transport.pause_reading()  # uvloop chooses how to read when it resumes
    transport.set_protocol(protocol)
    transport.resume_reading()
