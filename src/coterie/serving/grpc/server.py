"""Runs a gRPC server in the event loop of the HTTP server."""

from __future__ import annotations

import asyncio
import logging
from functools import partial
from typing import Any

import grpc
from google.protobuf.message import DecodeError

from coterie.errors import JobError, quoted
from coterie.machine.network.addresses import format_host_port
from coterie.serving.grpc.call import Call, UncountedRefusal
from coterie.serving.grpc.messages import MESSAGES
from coterie.serving.grpc.methods import METHODS, OPEN_METHODS, WATCH
from coterie.serving.http.application import Application
from coterie.serving.http.endpoint import Endpoint
from coterie.serving.http.response import Refusal

_LOGGER = logging.getLogger("coterie.serving")

FORWARDED_METADATA = ("authorization", "x-api-key", "origin")
MAX_TEXT_CHARS = 500  # Clients refuse more than 8 kB of metadata, in which a character may take 12.
NO_DEADLINE_S = 1e9
WATCH_EVERY_S = 0.5
# A Kubernetes Service balances connections, so new replicas get only the clients that reconnect.
MAX_CONNECTION_AGE_S = 60.0
STATUS_CODES = {
    400: grpc.StatusCode.INVALID_ARGUMENT,
    401: grpc.StatusCode.UNAUTHENTICATED,
    403: grpc.StatusCode.PERMISSION_DENIED,
    404: grpc.StatusCode.NOT_FOUND,
    413: grpc.StatusCode.RESOURCE_EXHAUSTED,
    503: grpc.StatusCode.UNAVAILABLE,
}


class GrpcServer:
    """Listens from its creation, so that clients queue until `start`."""

    def __init__(self, app: Application, endpoint: Endpoint, max_silence_s: float) -> None:
        self._app = app
        self._num_computing = 0
        self._is_stopping = False
        options = {
            "grpc.so_reuseport": 0,  # Otherwise a second server would get half of the clients.
            # gRPC's own error names no remedy and is not counted, so it is only the last resort.
            "grpc.max_receive_message_length": min(2 * app.bodies.max_bytes, 2**31 - 1),
            "grpc.keepalive_time_ms": int(1000 * max_silence_s),
            "grpc.max_connection_age_ms": int(1000 * MAX_CONNECTION_AGE_S),
        }
        self._server = grpc.aio.server(options=[*options.items()])
        # A streamed request looks the same on the wire, but is read only after the token's check.
        stream = grpc.stream_unary_rpc_method_handler
        for path in METHODS:
            service, name = path[1:].split("/")
            handlers = {name: stream(partial(self._handle, path))}
            if path == WATCH:
                handlers = {name: grpc.stream_stream_rpc_method_handler(self._watch)}
            generic = grpc.method_handlers_generic_handler(service, handlers)
            self._server.add_generic_rpc_handlers([generic])
        endpoint.sock.close()  # It has reserved the port, which gRPC must bind itself.
        address = format_host_port(endpoint.host, endpoint.port)
        try:
            if certificate := endpoint.certificate:
                pair = (endpoint.key or certificate).read_bytes(), certificate.read_bytes()
                self._server.add_secure_port(address, grpc.ssl_server_credentials([pair]))
            else:
                self._server.add_insecure_port(address)
        except RuntimeError:
            raise JobError(
                f"Cannot serve gRPC on {address}. Choose a free --grpc-port, and for TLS an RSA or "
                "ECDSA key without a password."
            ) from None

    async def start(self) -> None:
        """Respond to calls."""
        await self._server.start()

    async def stop(self, delay_s: float, max_silence_s: float) -> None:
        """Refuse new calls after a delay, finish the others, and then drop stalled clients."""
        await asyncio.sleep(delay_s)
        self._is_stopping = True
        stopping = asyncio.create_task(self._server.stop(NO_DEADLINE_S))
        while not stopping.done():
            was_computing = self._num_computing
            await asyncio.wait([stopping], timeout=max_silence_s)
            if not (was_computing or self._num_computing):
                await self._server.stop(None)

    async def _handle(self, path: str, requests: Any, context: Any) -> bytes:
        call = self._call(context)
        try:
            response = await self._respond(path, call, context)
        except Refusal as error:
            refusal = error
        except Exception as error:
            _LOGGER.exception("A request failed inside the server.")
            refusal = Refusal(500, f"The request failed inside the server: {quoted(error)}")
        else:
            if call.warnings:
                warnings = call.warnings[:MAX_TEXT_CHARS].encode()
                context.set_trailing_metadata([("warnings-bin", warnings)])
            return response
        if not isinstance(refusal, UncountedRefusal):
            self._app.figures.num_by_status[refusal.status] += 1
        if wait_s := dict(refusal.headers).get(b"retry-after"):
            context.set_trailing_metadata([("grpc-retry-pushback-ms", str(1000 * int(wait_s)))])
        context.set_code(STATUS_CODES.get(refusal.status, grpc.StatusCode.INTERNAL))
        context.set_details(str(refusal)[:MAX_TEXT_CHARS])
        return b""

    async def _watch(self, requests: Any, context: Any) -> None:
        """Send the health status whenever it changes, until the server stops."""
        call = self._call(context)
        try:
            request = await self._read(WATCH, call, context)
        except Refusal as error:
            await context.abort(STATUS_CODES[error.status], str(error))
        sent = None
        while not self._is_stopping:
            if (status := await METHODS[WATCH][1](call, request)) != sent:
                await context.write(status.SerializeToString())
                sent = status
            await asyncio.sleep(WATCH_EVERY_S)
        await context.abort(grpc.StatusCode.UNAVAILABLE, "The server is stopping.")

    def _call(self, context: Any) -> Call:
        given = context.invocation_metadata()
        return Call(
            self._app, [(k.encode(), v.encode()) for k, v in given if k in FORWARDED_METADATA]
        )

    async def _read(self, path: str, call: Call, context: Any) -> Any:
        request = MESSAGES[METHODS[path][0]]()
        try:
            self._app.access.check(dict(call.headers))
        except Refusal:
            if path in OPEN_METHODS:  # Reading it would let anyone fill the server's memory.
                return request
            raise
        if (data := await context.read()) is grpc.aio.EOF:  # usually after a cancellation
            raise UncountedRefusal(400, "The call has no message. Send a request.")
        self._app.bodies.check_size(len(data))
        try:
            request.ParseFromString(data)
        except DecodeError:
            raise Refusal(400, f"The message is not a valid request for {path}.") from None
        return request

    async def _respond(self, path: str, call: Call, context: Any) -> bytes:
        _, respond = METHODS[path]
        request = await self._read(path, call, context)
        self._num_computing += 1
        try:
            return bytes((await respond(call, request)).SerializeToString())
        finally:
            self._num_computing -= 1
