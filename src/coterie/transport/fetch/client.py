"""An agent's end of the fetch channel, with which it requests bytes from the run."""

from __future__ import annotations

import itertools
import secrets
import time
from concurrent.futures import Future, InvalidStateError
from contextlib import suppress
from dataclasses import dataclass

import zmq

from coterie.transport.control.channel import (
    CONNECT_TIMEOUT_MS,
    COORDINATOR_TIMEOUT_S,
    RECONNECT_MS,
    make_identity,
)
from coterie.transport.control.handshake import Handshake, HandshakeMonitor
from coterie.transport.control.keys import JoinKey
from coterie.transport.control.port_forwarder import FETCH_IDENTITY_BYTES
from coterie.transport.control.tcp import connect
from coterie.transport.fetch.endpoint import (
    Endpoint,
    FetchError,
    Header,
    ProviderUnavailable,
    join_body,
    to_frames,
)


@dataclass
class _Request:
    header: Header
    body: bytes
    response: Future[bytes]
    wait_s: float
    is_sent: bool = False
    waited_s: float = 0.0  # without a connection or a provider


class FetchClient(Endpoint):
    """A thread-safe client that requests samples and files from the coordinator.

    Requests are sent again after a lost connection, so a handler may receive one twice.
    """

    def __init__(self, endpoint: str, key: JoinKey, name: str) -> None:
        super().__init__(zmq.DEALER)
        self.endpoint, self.name = endpoint, name
        self._requests: dict[int, _Request] = {}
        self._numbers = itertools.count(1)
        self._is_connected = self._is_refused = False
        self._last_tick_s = time.monotonic()
        dealer, identity = self._socket, f"{make_identity(name)}#{secrets.token_hex(8)}"
        dealer.identity = identity.encode().ljust(FETCH_IDENTITY_BYTES, b"\0")
        dealer.curve_serverkey = key.server_public
        dealer.curve_publickey, dealer.curve_secretkey = key.agent_public, key.agent_secret
        dealer.connect_timeout, dealer.reconnect_ivl = CONNECT_TIMEOUT_MS, RECONNECT_MS
        self._handshakes = HandshakeMonitor(dealer)
        self._readers[self._handshakes.socket] = self._on_handshake
        connect(dealer, endpoint)
        self._thread.start()

    def request(
        self, service: str, body: bytes, wait_s: float = COORDINATOR_TIMEOUT_S
    ) -> Future[bytes]:
        """Send a request without blocking.

        Args:
            service: The name that was passed to `FetchBroker.provide`.
            body: The request, which the provider's handler receives.
            wait_s: How long the run or the service may be absent. A slow response does not count.

        Returns:
            The response. It raises `FetchError` if the handler has raised, and its subclass
            `ProviderUnavailable` after `wait_s`.
        """
        header = Header(kind="request", number=next(self._numbers), service=service)
        request = self._requests[header.number] = _Request(header, body, Future(), wait_s)
        self._call_soon(lambda: self._send(request))
        if self._is_closed:
            self._on_close()
        return request.response

    def _send_requests(self) -> None:
        for request in list(self._requests.values()):
            self._send(request)

    def _send(self, request: _Request) -> None:
        if self._is_connected and not request.is_sent:
            request.is_sent = True
            frames = to_frames(request.header, request.body)
            with suppress(zmq.Again):
                self._socket.send_multipart(frames, zmq.NOBLOCK, copy=False)

    def _on_handshake(self) -> None:
        result = self._handshakes.read()
        self._is_refused |= result is Handshake.KEY_REFUSED
        if result in (Handshake.ACCEPTED, Handshake.DISCONNECTED):
            self._is_connected = result is Handshake.ACCEPTED
            for request in list(self._requests.values()):
                request.is_sent = False
            self._send_requests()

    def _on_message(self) -> None:
        head, *frames = self._socket.recv_multipart(copy=False)
        header, body = Header.model_validate_json(head.bytes), join_body(frames)
        if header.kind == "response":
            self._finish(header.number, body)
        elif header.kind == "error":
            self._finish(header.number, FetchError(body.decode(errors="replace")))
        elif request := self._requests.get(header.number):
            request.is_sent = False

    def _on_tick(self) -> None:
        before_s, self._last_tick_s = self._last_tick_s, time.monotonic()
        for number, request in list(self._requests.items()):
            if not request.is_sent:
                # A long pause of this process says nothing about the provider.
                request.waited_s += min(self._last_tick_s - before_s, 1.0)
                if self._is_refused or request.waited_s > request.wait_s:
                    self._finish(number, self._failure(request.header))
        self._send_requests()

    def _failure(self, header: Header) -> FetchError:
        run = f"The run at {self.endpoint}"
        if self._is_refused:
            return FetchError(f"{run} refused this agent's key. Use the run's join.key file.")
        problem = f"provides no {header.service}" if self._is_connected else "does not respond"
        return ProviderUnavailable(f"{run} {problem}. Check that it is running, and join again.")

    def _finish(self, number: int, outcome: bytes | FetchError) -> None:
        if request := self._requests.pop(number, None):
            with suppress(InvalidStateError):  # The caller has cancelled it.
                if isinstance(outcome, bytes):
                    request.response.set_result(outcome)
                else:
                    request.response.set_exception(outcome)

    def _on_close(self) -> None:
        for number in list(self._requests):
            self._finish(number, ProviderUnavailable("This agent has left the run."))
