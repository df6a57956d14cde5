"""Forwards connections from one public port to the coordinator and to the parameter server.

It reads the first bytes of a connection, which are plaintext, and copies the encrypted rest.

ZeroMQ starts a connection with ten plaintext bytes: 0xFF, the length of the client's identity plus
one as eight bytes (for ZMTP 1.0), and 0x7F. Clients of the parameter server use the longest
identity that ZeroMQ allows, and those of the fetch channel use one byte less. The key exchange
of an invitation starts with ten bytes of the same form.
"""

from __future__ import annotations

import asyncio
import math
import os
import re
import socket
import threading
from contextlib import suppress

from coterie.errors import JobError
from coterie.machine.addresses import endpoint_of, listen_on, parse_listen_address

LOOPBACK = "127.0.0.1"  # where coordinator and parameter server listen
SIGNATURE_TIMEOUT_S = 5.0  # for a client to send its first bytes
MAX_UNIDENTIFIED = 64  # Beyond this many such clients, the oldest is disconnected.
COPY_BYTES = 1 << 18  # buffered in each direction of a connection
TARGET_TIMEOUT_S = 15.0  # the time in which a dead server is replaced
STALL_TIMEOUT_S = 60.0  # for a peer to accept data; ZeroMQ itself gives up earlier
DRAIN_TIMEOUT_S = 1.0  # to deliver the rest after one end has closed
RETRY_S = 0.1
PAIRING_SIGNATURE = b"\xffinvite/1\x7f"
PAIRING_PORT_VARIABLE = "COTERIE_PAIRING_PORT"  # set while the command invites
INVITING_PORT = 7391  # Tunnels, firewalls and machines that stay need a predictable port.


def open_listen_socket(address: str) -> socket.socket:
    """Listen on HOST:PORT, or raise `JobError` if that is not possible.

    For port 0, a run that invites prefers `INVITING_PORT` to other free ports.

    >>> with open_listen_socket("127.0.0.1:0") as listener:
    ...     listener.getsockname()[0]
    '127.0.0.1'
    """
    host, port = parse_listen_address(address)
    if port == 0 and PAIRING_PORT_VARIABLE in os.environ:
        with suppress(OSError):
            return listen_on(host, INVITING_PORT)
    try:
        return listen_on(host, port)
    except OSError as error:
        raise JobError(
            f"Cannot listen on {address}: {error.strerror or error}. Choose another port with "
            "--set listen=HOST:PORT, where port 0 means any free port."
        ) from error


class PortForwarder:
    """Forwards each connection to a local port.

    A client is disconnected once it has sent `max_unread_bytes` since its last `mark_read`.

    >>> forwarder = PortForwarder(open_listen_socket("127.0.0.1:0"), control_port=4123)
    >>> forwarder.endpoint.partition(":")[0]
    '127.0.0.1'
    >>> forwarder.close()
    """

    def __init__(
        self, listen_socket: socket.socket, control_port: int, max_unread_bytes: float = math.inf
    ) -> None:
        self._max_unread_bytes = max_unread_bytes
        self._from_clients: dict[int, _OneWayCopy] = {}  # by the port that the target sees
        self._listen_socket, self._control_port = listen_socket, control_port
        self._server_port = 0
        self._pairing_port = int(os.environ.get(PAIRING_PORT_VARIABLE, 0))
        self.fetch_port = 0  # where the fetch broker listens, if there is one
        self.endpoint = endpoint_of(listen_socket)
        listen_socket.setblocking(False)
        self._loop = asyncio.SelectorEventLoop()  # on Windows too: it supports add_reader
        self._closing = asyncio.Event()
        self._connections = set[asyncio.Task[None]]()
        self._unidentified: dict[socket.socket, asyncio.Task[None]] = {}
        self._thread = threading.Thread(
            target=self._loop.run_until_complete, args=(self._serve(),), daemon=True
        )
        self._thread.start()

    def forward_to_server(self, address: str) -> None:
        """Set the host:port#key of the local parameter server.

        Connections to it wait until there is one.
        """
        self._server_port = server_port(address)

    def mark_read(self, port: int) -> None:
        """Record that the target has read a whole message from the client at `port`."""
        if (copy := self._from_clients.get(port)) is not None:
            copy.allowed_bytes = self._max_unread_bytes

    def close(self) -> None:
        """Stop accepting connections, deliver the data in flight, and close them all."""
        if self._thread.is_alive():
            self._loop.call_soon_threadsafe(self._closing.set)
            self._thread.join()
            self._loop.close()

    async def _serve(self) -> None:
        accepting = self._loop.create_task(self._accept())
        await self._closing.wait()
        await cancel_all(accepting)
        self._listen_socket.close()
        await cancel_all(*self._unidentified.values())
        if self._connections:
            await asyncio.wait(self._connections, timeout=DRAIN_TIMEOUT_S)
        await cancel_all(*self._connections)

    async def _accept(self) -> None:
        while True:
            try:
                client, _ = await self._loop.sock_accept(self._listen_socket)
            except OSError:
                await asyncio.sleep(RETRY_S)
                continue
            task = self._loop.create_task(self._forward(client))
            self._connections.add(task)
            task.add_done_callback(self._connections.discard)
            self._unidentified[client] = task
            if len(self._unidentified) > MAX_UNIDENTIFIED:
                self._unidentified.pop(next(iter(self._unidentified))).cancel()
            await asyncio.sleep(0)  # lets established connections proceed under a flood

    async def _forward(self, client: socket.socket) -> None:
        with client, suppress(OSError):  # ZeroMQ reconnects after any error
            try:
                async with asyncio.timeout(SIGNATURE_TIMEOUT_S):
                    signature = await self._read_signature(client)
            finally:
                self._unidentified.pop(client, None)
            if signature and (signature != PAIRING_SIGNATURE or self._pairing_port):
                async with asyncio.timeout(TARGET_TIMEOUT_S):
                    target = await self._connect_target(signature)
                with target:
                    await self._loop.sock_sendall(target, signature)
                    await self._copy_both_ways(client, target)

    async def _read_signature(self, client: socket.socket) -> bytes:
        """Read the first bytes of a connection, or nothing if it is not ZeroMQ."""
        received = b""
        while len(received) < SIGNATURE_BYTES:
            data = await self._loop.sock_recv(client, SIGNATURE_BYTES - len(received))
            received += data
            if not (data and is_zmtp_prefix(received)):
                return b""
        return received

    async def _connect_target(self, signature: bytes) -> socket.socket:
        """Connect to the target once it listens: closing earlier would look like a refused key."""
        while not self._closing.is_set():
            target = socket.socket()
            target.setblocking(False)
            port = self._server_port if is_for_server(signature) else self._control_port
            if int.from_bytes(signature[1:-1], "big") == FETCH_IDENTITY_BYTES + 1:
                port = self.fetch_port
            elif signature == PAIRING_SIGNATURE:
                port = self._pairing_port
            with suppress(OSError):
                await self._loop.sock_connect(target, (LOOPBACK, port))
                return target
            target.close()
            await asyncio.sleep(RETRY_S)
        raise ConnectionError("the port forwarder is closed")

    async def _copy_both_ways(self, client: socket.socket, target: socket.socket) -> None:
        for end in (client, target):
            end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        port = target.getsockname()[1]
        self._from_clients[port] = _OneWayCopy(client, target, self._max_unread_bytes)
        copies = [self._from_clients[port].done, _OneWayCopy(target, client).done]
        try:
            done, _ = await asyncio.wait(copies, return_when=asyncio.FIRST_COMPLETED)
            if not any(copy.exception() for copy in done):
                await asyncio.wait(copies, timeout=DRAIN_TIMEOUT_S)
        finally:
            self._from_clients.pop(port, None)
            await cancel_all(*copies)


class _OneWayCopy:
    """Copies one direction of a connection, and stops reading while the sink is full.

    It uses callbacks, which cost 0.55 CPU seconds per GB, where coroutines cost 1.35.
    """

    def __init__(
        self, source: socket.socket, sink: socket.socket, allowed_bytes: float = math.inf
    ) -> None:
        self.allowed_bytes = allowed_bytes
        self._loop, self._source, self._sink = asyncio.get_running_loop(), source, sink
        self._pending = memoryview(b"")
        self._stall_timer: asyncio.TimerHandle | None = None  # while the sink accepts nothing
        self.done: asyncio.Future[None] = self._loop.create_future()
        self.done.add_done_callback(self._stop_watching)
        self._loop.add_reader(source, self._on_ready)

    def _stop_watching(self, _: asyncio.Future[None]) -> None:
        self._loop.remove_reader(self._source)
        self._loop.remove_writer(self._sink)
        if self._stall_timer is not None:
            self._stall_timer.cancel()

    def _on_ready(self) -> None:
        if self.done.done():
            return
        try:
            with suppress(BlockingIOError):
                self._copy()
        except OSError as error:
            self.done.set_exception(error)
        if bool(self._pending) != (self._stall_timer is not None):
            self._switch_waiting()

    def _copy(self) -> None:
        if not self._pending:
            self._pending = memoryview(self._source.recv(COPY_BYTES))
            self.allowed_bytes -= len(self._pending)
            if self.allowed_bytes < 0:
                raise ConnectionError("the message does not end")
        if self._pending:
            self._pending = self._pending[self._sink.send(self._pending) :]
        else:
            self._sink.shutdown(socket.SHUT_WR)
            self.done.set_result(None)

    def _switch_waiting(self) -> None:
        """Wait for the sink instead of the source, or the other way round."""
        if self._stall_timer is None:
            self._loop.remove_reader(self._source)
            self._loop.add_writer(self._sink, self._on_ready)
            self._stall_timer = self._loop.call_later(STALL_TIMEOUT_S, self._time_out)
        else:
            self._stall_timer.cancel()
            self._stall_timer = None
            self._loop.remove_writer(self._sink)
            self._loop.add_reader(self._source, self._on_ready)

    def _time_out(self) -> None:
        if not self.done.done():
            self.done.set_exception(TimeoutError("the peer accepts no data"))


async def cancel_all(*futures: asyncio.Future[None]) -> None:
    """Cancel the futures, and wait until all of them have ended."""
    for future in futures:
        future.cancel()
    await asyncio.gather(*futures, return_exceptions=True)


SIGNATURE_BYTES = 10
MAX_IDENTITY_BYTES = 255  # ZeroMQ's limit
FETCH_IDENTITY_BYTES = 254


def padded_identity(name: str) -> bytes:
    """Return the ZeroMQ identity for a client of the parameter server.

    >>> len(padded_identity("ann")), name_of_identity(padded_identity("ann"))
    (255, 'ann')
    """
    return name.encode().ljust(MAX_IDENTITY_BYTES, b"\0")


def name_of_identity(identity: bytes) -> str:
    """Extract the name from an identity, replacing bytes that are not UTF-8."""
    return identity.rstrip(b"\0").decode(errors="replace")


def is_zmtp_prefix(received: bytes) -> bool:
    """Check whether a ZeroMQ connection can start with these bytes.

    >>> is_zmtp_prefix(bytes([0xFF, 0])), is_zmtp_prefix(b"GET / HTTP")
    (True, False)
    """
    return received[:1] in (b"", b"\xff") and received[9:10] in (b"", b"\x7f")


def is_for_server(signature: bytes) -> bool:
    """Check whether a connection with this signature is for the parameter server.

    >>> is_for_server(bytes([0xFF, 0, 0, 0, 0, 0, 0, 1, 0, 0x7F]))
    True
    """
    return int.from_bytes(signature[1:-1], "big") == MAX_IDENTITY_BYTES + 1


def server_port(address: str) -> int:
    """Return the port in a parameter server's host:port#key, or 0 if there is none.

    >>> server_port("127.0.0.1:4123#" + "k" * 40), server_port("nonsense")
    (4123, 0)
    """
    found = re.match(r"[^#]*:(\d{1,5})#", address)
    return int(found[1]) % (1 << 16) if found else 0
