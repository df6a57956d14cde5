"""The coordinator's end of the fetch channel, which responds to requests.

It has its own connections and threads, so that heartbeats never wait behind a large response.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial

import zmq
from zmq.auth.thread import ThreadAuthenticator

from coterie.errors import CoterieError, quoted
from coterie.transport.control.admission import Admission
from coterie.transport.control.channel import name_of_agent
from coterie.transport.control.keys import CoordinatorKeys
from coterie.transport.control.port_forwarder import LOOPBACK, PortForwarder
from coterie.transport.fetch.endpoint import (
    Endpoint,
    Header,
    join_body,
    to_frames,
)

# It receives the name of the requesting agent and the request, and returns the response.
Handler = Callable[[str, bytes], bytes]

_LOGGER = logging.getLogger("coterie.fetch")


class FetchBroker(Endpoint):
    """Accepts the agents that the control channel admits, on the same port."""

    def __init__(
        self, forwarder: PortForwarder, keys: CoordinatorKeys, admission: Admission
    ) -> None:
        super().__init__(zmq.ROUTER)
        self._admission = admission
        self._services: dict[str, tuple[Handler, ThreadPoolExecutor]] = {}
        self._authenticator = ThreadAuthenticator(self._context)
        self._authenticator.start()
        self._authenticator.configure_curve_callback("*", admission)
        self._socket.curve_server, self._socket.curve_secretkey = True, keys.server_secret
        self._socket.router_handover = True
        forwarder.fetch_port = self._socket.bind_to_random_port(f"tcp://{LOOPBACK}")
        self._thread.start()

    def provide(self, service: str, handler: Handler) -> None:
        """Respond to the requests for a service one at a time, in a thread of its own."""
        self._services[service] = handler, ThreadPoolExecutor(1, "fetch-service")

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
            self._send(sender, Header(kind="error", number=header.number), refusal.encode())
        elif header.service not in self._services:
            self._send(sender, Header(kind="unavailable", number=header.number), b"")
        else:
            handler, thread = self._services[header.service]
            with suppress(RuntimeError):  # The process is exiting.
                thread.submit(
                    self._respond, sender, header, partial(handler, name, join_body(body))
                )

    def _respond(self, sender: bytes, request: Header, handle: Callable[[], bytes]) -> None:
        try:
            self._send(sender, Header(kind="response", number=request.number), handle())
        except Exception as error:
            if not isinstance(error, CoterieError):
                _LOGGER.exception("A request for %s failed.", request.service)
            self._send(sender, Header(kind="error", number=request.number), quoted(error).encode())

    def _send(self, receiver: bytes, header: Header, body: bytes) -> None:
        frames = [receiver, *to_frames(header, body)]
        self._call_soon(lambda: self._socket.send_multipart(frames, copy=False))

    def _on_close(self) -> None:
        for _, thread in self._services.values():
            thread.shutdown(wait=False, cancel_futures=True)
        self._authenticator.stop()
