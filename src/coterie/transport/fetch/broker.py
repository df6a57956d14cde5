"""The coordinator's end of the fetch channel, which responds to requests or passes them on.

It has its own connections and threads, so that heartbeats never wait behind a large response.
"""

from __future__ import annotations

import itertools
import secrets
import time
from typing import Any, NamedTuple

import zmq
from zmq.auth.thread import ThreadAuthenticator

from coterie.transport.control.admission import Admission
from coterie.transport.control.channel import name_of_agent
from coterie.transport.control.keys import CoordinatorKeys
from coterie.transport.control.port_forwarder import LOOPBACK, PortForwarder
from coterie.transport.fetch.endpoint import (
    Endpoint,
    Handler,
    Header,
    Service,
    join_body,
    to_frames,
)


class _Forwarded(NamedTuple):
    provider: bytes
    requester: bytes
    number: int  # the requester's own number


class FetchBroker(Endpoint):
    """Accepts the agents that the control channel admits, on the same port."""

    def __init__(
        self, forwarder: PortForwarder, keys: CoordinatorKeys, admission: Admission
    ) -> None:
        super().__init__(zmq.ROUTER)
        self._admission = admission
        self._providers: dict[tuple[str, str], bytes] = {}  # by service and agent
        self._forwarded: dict[int, _Forwarded] = {}
        # A provider may still respond to a request of the previous coordinator.
        self._numbers = itertools.count(secrets.randbits(52))
        self._authenticator = ThreadAuthenticator(self._context)
        self._authenticator.start()
        self._authenticator.configure_curve_callback("*", admission)
        self._socket.curve_server, self._socket.curve_secretkey = True, keys.server_secret
        self._socket.router_handover = self._socket.router_mandatory = True
        forwarder.fetch_port = self._socket.bind_to_random_port(f"tcp://{LOOPBACK}")
        self._thread.start()

    def provide(self, service: str, handler: Handler) -> None:
        """Respond to the requests for a service in this process."""
        self._services[service] = Service(handler)

    def _on_message(self) -> None:
        first, head, *body = self._socket.recv_multipart(copy=False)
        try:
            header = Header.model_validate_json(head.bytes)
        except ValueError:
            return
        sender, key = first.bytes, str(head.get("User-Id")).encode()
        process = sender.partition(b"#")[0]
        name = name_of_agent(process)
        refusal = self._admission.refusal(process, key, time.monotonic())
        if refusal := refusal or self._admission.name_refusal(name, key):
            error = Header(kind="error", number=header.number)
            self._send(sender, to_frames(error, refusal.encode()))
        elif header.kind == "provide":
            self._abandon_requests_to(sender)  # They may have been lost with its last connection.
            self._providers[header.service, name] = sender
        elif header.kind == "request":
            self._route(sender, name, header, body)
        elif (request := self._forwarded.get(header.number)) and request.provider == sender:
            del self._forwarded[header.number]
            response = Header(kind=header.kind, number=request.number)
            self._send(request.requester, to_frames(response) + body)

    def _route(self, sender: bytes, name: str, header: Header, body: list[zmq.Frame]) -> None:
        request = header.model_copy(update={"agent": name})
        if not header.agent and header.service in self._services:
            self._services[header.service].submit(
                request,
                join_body(body),
                lambda frames: self._call_soon(lambda: self._send(sender, frames)),
            )
            return
        request = request.model_copy(update={"number": next(self._numbers)})
        for (service, agent), provider in self._providers.items():
            is_wanted = service == header.service and header.agent in ("", agent)
            if is_wanted and self._send(provider, to_frames(request) + body):
                self._forwarded[request.number] = _Forwarded(provider, sender, header.number)
                return
        self._send(sender, to_frames(Header(kind="unavailable", number=header.number)))

    def _on_tick(self) -> None:
        # Only an attempt to send reveals whose connection has closed.
        for provider in {request.provider for request in self._forwarded.values()}:
            if not self._send(provider, to_frames(Header(kind="probe"))):
                self._abandon_requests_to(provider)

    def _abandon_requests_to(self, provider: bytes) -> None:
        for number, request in list(self._forwarded.items()):
            if request.provider == provider:
                del self._forwarded[number]
                header = Header(kind="unavailable", number=request.number)
                self._send(request.requester, to_frames(header))

    def _send(self, receiver: bytes, frames: list[Any]) -> bool:
        try:
            self._socket.send_multipart([receiver, *frames], copy=False)
        except zmq.ZMQError:
            return False
        return True

    def _on_close(self) -> None:
        self._authenticator.stop()
