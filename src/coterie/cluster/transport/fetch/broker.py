"""The serving end of the fetch channel, which responds to requests.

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

from coterie.cluster.transport.connection.channels import FETCH
from coterie.cluster.transport.connection.sockets import Listener, sender_key
from coterie.cluster.transport.connection.zero_copy import send_without_copy
from coterie.cluster.transport.control.admission import Admission
from coterie.cluster.transport.control.channel import name_of_agent
from coterie.cluster.transport.control.keys import CoordinatorKeys
from coterie.cluster.transport.control.port_forwarder import PortForwarder
from coterie.cluster.transport.fetch.endpoint import (
    Endpoint,
    Header,
    join_body,
    to_frames,
)
from coterie.errors import CoterieError, quoted

# It receives the name of the requesting agent and the request, and returns the response.
Handler = Callable[[str, bytes], bytes]

_LOGGER = logging.getLogger("coterie.fetch")


class FetchBroker(Endpoint):
    """Serves samples and files to admitted agents.

    They connect `through` the run's port, or directly to a free port on that IP address.
    """

    def __init__(
        self, through: PortForwarder | str, keys: CoordinatorKeys, admission: Admission
    ) -> None:
        self._listener = Listener(zmq.Context(), FETCH, keys.server_secret, admission.is_known)
        self.address = self._listener.address  # for clients that connect directly
        if isinstance(through, str):
            self.address = self._listener.bind_public(through)
        else:
            through.forward(FETCH, self.address)
        super().__init__(self._listener.socket)
        self._admission = admission
        self._services: dict[str, tuple[Handler, ThreadPoolExecutor]] = {}
        self._thread.start()

    def provide(self, service: str, handler: Handler, num_threads: int = 1) -> None:
        """Respond to the requests for a service in threads of its own, by default one at a time."""
        self._services[service] = handler, ThreadPoolExecutor(num_threads, "fetch-service")

    def _on_message(self) -> None:
        first, head, *body = self._socket.recv_multipart(copy=False)
        try:
            header = Header.model_validate_json(head.bytes)
        except ValueError:
            return
        sender = first.bytes
        key = sender_key(head)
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
        self._call_soon(lambda: send_without_copy(self._socket, frames))

    def _on_close(self) -> None:
        for _, thread in self._services.values():
            thread.shutdown(wait=False, cancel_futures=True)

    def _disconnect(self) -> None:
        self._listener.close(delivers=False)
