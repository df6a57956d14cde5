"""An agent's end of the fetch channel, with which it requests bytes from the run."""

from __future__ import annotations

import itertools
import secrets
import time
from concurrent.futures import Future, InvalidStateError
from contextlib import suppress
from dataclasses import dataclass

import zmq

from coterie.cluster.transport.connection.channels import FETCH
from coterie.cluster.transport.connection.dialer import Dialer
from coterie.cluster.transport.connection.handshake import Handshake
from coterie.cluster.transport.connection.locator import Locator
from coterie.cluster.transport.control.channel import (
    make_identity,
)
from coterie.cluster.transport.control.keys import JoinKey
from coterie.cluster.transport.fetch.endpoint import (
    Endpoint,
    FetchError,
    Header,
    ProviderUnavailable,
    join_body,
    to_frames,
)

PROVIDER_TIMEOUT_S = 120.0


@dataclass
class _Request:
    header: Header
    body: bytes
    response: Future[bytes]
    wait_s: float | None
    is_sent: bool = False
    waited_s: float = 0.0  # without a connection or a provider


class FetchClient(Endpoint):
    """A thread-safe client that requests samples and files from the coordinator.

    Requests are sent again after a lost connection, so a handler may receive one twice.
    """

    def __init__(self, endpoint: str, key: JoinKey, name: str) -> None:
        self._context = zmq.Context()
        identity = f"{make_identity(name)}#{secrets.token_hex(8)}"
        self._dialer = Dialer(self._context, FETCH, Locator.of(endpoint, key), identity.encode())
        super().__init__(self._dialer.socket)
        self.endpoint = self._dialer.locator.given
        self.name = name
        self._requests: dict[int, _Request] = {}
        self._numbers = itertools.count(1)
        self._is_connected = self._is_refused = False
        self._last_tick_s = time.monotonic()
        self._readers[self._dialer.monitor] = self._update_connection
        self._thread.start()

    def request(self, service: str, body: bytes, wait_s: float | None = None) -> Future[bytes]:
        """Send a request without blocking.

        Args:
            service: The name that was passed to `FetchBroker.provide`.
            body: The request, which the provider's handler receives.
            wait_s: How long the run or the service may be absent. A slow response does not count.
                By default, the request waits for as long as the run may exist, but only
                `PROVIDER_TIMEOUT_S` for a service that a reachable run does not provide.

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
            # In an exit handler, pyzmq may no longer be able to send without a copy.
            self._dialer.send(to_frames(request.header, request.body), copies=True)

    def _update_connection(self) -> None:
        for result in self._dialer.update():
            self._is_refused |= result is Handshake.KEY_REFUSED
            if result in (Handshake.ACCEPTED, Handshake.DISCONNECTED):
                self._is_connected = result is Handshake.ACCEPTED
                for request in list(self._requests.values()):
                    request.is_sent = False
                self._send_requests()

    def _on_message(self) -> None:
        try:
            head, *frames = self._socket.recv_multipart(zmq.NOBLOCK, copy=False)
        except zmq.Again:  # The connection has just been replaced.
            return
        header = Header.model_validate_json(head.bytes)
        body = join_body(frames)
        if header.kind == "response":
            self._finish(header.number, body)
        elif header.kind == "error":
            self._finish(header.number, FetchError(body.decode(errors="replace")))
        elif request := self._requests.get(header.number):
            request.is_sent = False

    def _on_tick(self) -> None:
        before_s, self._last_tick_s = self._last_tick_s, time.monotonic()
        self._update_connection()
        locator = self._dialer.locator
        for number, request in list(self._requests.items()):
            if request.is_sent:
                continue
            if request.wait_s is not None or self._is_connected or not locator.has_met:
                # A long pause of this process says nothing about the provider.
                request.waited_s += min(self._last_tick_s - before_s, 1.0)
            limit_s = PROVIDER_TIMEOUT_S if request.wait_s is None else request.wait_s
            if self._is_refused or locator.is_gone or request.waited_s > limit_s:
                self._finish(number, self._failure(request.header))
        self._send_requests()

    def _failure(self, header: Header) -> FetchError:
        run = f"The run at {self._dialer.locator.endpoint}"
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

    def _disconnect(self) -> None:
        self._dialer.close(delivers=False)
        self._context.destroy(linger=0)
