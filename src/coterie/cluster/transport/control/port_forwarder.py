"""Forwards connections from one public port to the sockets of a run.

A client asks for a service with SOCKS5. Without such a request, it reaches the control channel, so
that every release can learn the run's version. An invitation's exchange starts with a signature of
its own. Everything after those first bytes is copied unread.
"""

from __future__ import annotations

import asyncio
import math
import os
import re
import socket
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from coterie.cluster.transport.connection import sockets, socks
from coterie.cluster.transport.connection.channels import CALLS, CONTROL, RELAY, SERVICES, Channel
from coterie.cluster.transport.connection.listen_addresses import ListenAddresses, moved_host
from coterie.cluster.transport.connection.silence import PING_S, TcpState, read_tcp_state
from coterie.errors import JobError
from coterie.machine.network.addresses import (
    endpoint_of,
    listen_on,
    parse_listen_address,
    split_host_port,
)

LOOPBACK = sockets.LOOPBACK  # where coordinator and parameter server listen
SIGNATURE_TIMEOUT_S = 10.0  # for a client to say what it wants
SIGNATURE_BYTES = 10
MAX_UNIDENTIFIED = 64  # Beyond this many such clients, the oldest is disconnected.
COPY_BYTES = 1 << 18  # buffered in each direction of a connection
TARGET_TIMEOUT_S = 15.0  # the time in which a dead server is replaced
STALL_TIMEOUT_S = 60.0  # for a peer to accept data; ZeroMQ itself gives up earlier
DRAIN_TIMEOUT_S = 1.0  # to deliver the rest after one end has closed
RETRY_S = 0.1
PAUSE_S = 0.01
PAIRING_SIGNATURE = b"\xffinvite/1\x7f"
_CONTROL = "/control"
_PAIRING = "/pairing"
PAIRING_PORT_VARIABLE = "COTERIE_PAIRING_PORT"  # set while the command invites
RESERVATION_VARIABLE = "COTERIE_RESERVATION_PORT"  # set by a `PortReservation`
INVITING_PORT = 7391  # Tunnels, firewalls and machines that stay need a predictable port.


def open_listen_socket(address: str) -> socket.socket:
    """Listen on HOST:PORT, or raise `JobError` if that is not possible.

    For port 0, a run that invites prefers the port that it has printed, or else `INVITING_PORT`.

    >>> with open_listen_socket("127.0.0.1:0") as listener:
    ...     listener.getsockname()[0]
    '127.0.0.1'
    """
    host, port = parse_listen_address(address)
    host = moved_host(host)
    reserved_port = _release_reservation()
    if port == 0 and PAIRING_PORT_VARIABLE in os.environ:
        with suppress(OSError):
            return listen_on(host, reserved_port or INVITING_PORT)
    try:
        return listen_on(host, port)
    except OSError as error:
        raise JobError(
            f"Cannot listen on {address}: {error.strerror or error}. Choose another port with "
            "--set listen=HOST:PORT, where port 0 means any free port."
        ) from error


def _release_reservation() -> int:
    """Have the command free the port that it holds for this run, and return that port or 0."""
    if holder_port := int(os.environ.get(RESERVATION_VARIABLE, 0)):
        address = LOOPBACK, holder_port
        with suppress(OSError), socket.create_connection(address, TARGET_TIMEOUT_S) as holder:
            return int.from_bytes(holder.recv(2))
    return 0


class _Backlog:
    """Counts what a client has sent since its reader has last caught up with it."""

    def __init__(
        self, client: socket.socket, max_bytes: float, num_drains: Callable[[], int]
    ) -> None:
        self.client = client
        self.identity = b""
        self.read_at_drain = math.inf  # the number of drains when a whole message was first read
        self._max_bytes = max_bytes
        self._num_drains = num_drains
        self._num_bytes = 0

    def add(self, num_bytes: int) -> bool:
        """Count bytes, and return whether the client has to wait."""
        # An empty queue alone proves nothing, because ZeroMQ hides a message until it has ended.
        if self._num_drains() > self.read_at_drain:
            self._num_bytes = 0
            self.read_at_drain = math.inf
        self._num_bytes += num_bytes
        return self._num_bytes > self._max_bytes


class PortForwarder:
    """Forwards each connection to a local port, and drops those whose client has fallen silent.

    A client of the control port waits once it has sent `max_unread_bytes`, until `mark_read` and
    `mark_drained` show that its messages were read. If the listener's address disappears, it also
    listens on the new address of that interface.

    >>> forwarder = PortForwarder(open_listen_socket("127.0.0.1:0"), control_port=4123)
    >>> forwarder.endpoint.partition(":")[0]
    '127.0.0.1'
    >>> forwarder.close()
    """

    def __init__(
        self, listen_socket: socket.socket, control_port: int, max_unread_bytes: float = math.inf
    ) -> None:
        self._max_unread_bytes = max_unread_bytes
        self._backlogs: dict[int, _Backlog] = {}  # by the port that the target sees
        self._num_drains = 0
        pairing_port = int(os.environ.get(PAIRING_PORT_VARIABLE, 0))
        self._ports = {_CONTROL: control_port, **dict.fromkeys(SERVICES, 0)}
        self._ports |= {_PAIRING: pairing_port} if pairing_port else {}
        self.endpoint = endpoint_of(listen_socket)
        self._listen_socket = listen_socket
        self.addresses = ListenAddresses(split_host_port(self.endpoint)[0])
        self._loop = asyncio.SelectorEventLoop()  # on Windows too: it supports add_reader
        self._closing = asyncio.Event()
        self._connections = set[asyncio.Task[None]]()
        self._unidentified: dict[socket.socket, asyncio.Task[None]] = {}
        self._thread = threading.Thread(
            target=self._loop.run_until_complete, args=(self._serve(),), daemon=True
        )
        self._thread.start()

    def forward(self, channel: Channel, address: str) -> None:
        """Set the host:port#key of a local service. Connections wait until there is one."""
        self._ports[channel.service] = server_port(address)

    def forward_to_server(self, address: str) -> None:
        """Set the address of the run's parameter server, or of the server that calls its pool."""
        for channel in (RELAY, CALLS):
            self.forward(channel, address)

    def mark_read(self, port: int, identity: bytes = b"") -> None:
        """Record that the target has read a whole message from the client at `port`."""
        if (backlog := self._backlogs.get(port)) is not None:
            backlog.identity = identity
            backlog.read_at_drain = min(backlog.read_at_drain, self._num_drains)

    def tcp_states(self) -> dict[bytes, TcpState]:
        """Return the state of each client's newest connection, by the identity of its messages."""
        clients = [each for each in list(self._backlogs.values()) if each.identity]
        return {each.identity: state for each in clients if (state := read_tcp_state(each.client))}

    def mark_drained(self) -> None:
        """Record that the target has read all messages that have arrived."""
        self._num_drains += 1

    def close(self) -> None:
        """Stop accepting connections, deliver the data in flight, and close them all."""
        if self._thread.is_alive():
            self._loop.call_soon_threadsafe(self._closing.set)
            self._thread.join()
            self._loop.close()

    async def _serve(self) -> None:
        accepting = [self._loop.create_task(self._accept(self._listen_socket))]
        if self.addresses.may_move:
            accepting.append(self._loop.create_task(self._follow_interface()))
        await self._closing.wait()
        await cancel_all(*accepting)
        self._listen_socket.close()
        await cancel_all(*self._unidentified.values())
        if self._connections:
            await asyncio.wait(self._connections, timeout=DRAIN_TIMEOUT_S)
        await cancel_all(*self._connections)

    async def _follow_interface(self) -> None:
        first_host, port = split_host_port(self.endpoint)
        while True:
            await asyncio.sleep(PING_S)
            with suppress(OSError):  # The address is not ready yet, or its port is taken.
                if (hosts := self.addresses.current()) and hosts != [first_host]:
                    with listen_on(hosts[0], port) as listener:
                        accepting = self._loop.create_task(self._accept(listener))
                        try:
                            while self.addresses.current() == hosts:
                                await asyncio.sleep(PING_S)
                        finally:
                            await cancel_all(accepting)

    async def _accept(self, listener: socket.socket) -> None:
        listener.setblocking(False)
        while True:
            try:
                client, _ = await self._loop.sock_accept(listener)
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
                    service, signature = await self._read_request(client)
            finally:
                self._unidentified.pop(client, None)
            if service in self._ports:
                async with asyncio.timeout(TARGET_TIMEOUT_S):
                    target = await self._connect_target(service)
                with target:
                    if signature:
                        await self._loop.sock_sendall(target, signature)
                    else:
                        await self._loop.sock_sendall(client, socks.GRANTED)
                    await self._copy_both_ways(client, target, service)

    async def _read_request(self, client: socket.socket) -> tuple[str, bytes]:
        """Return the service that a client wants, and the bytes that belong to that service."""
        read = partial(self._read, client)
        if (first := await read(1)) == socks.VERSION:
            name = await socks.read_service(read, partial(self._loop.sock_sendall, client))
            return (name if name in SERVICES else ""), b""
        signature = first + await read(SIGNATURE_BYTES - 1) if first == b"\xff" else b""
        if signature == PAIRING_SIGNATURE:
            return _PAIRING, signature
        return (_CONTROL if signature.endswith(b"\x7f") else ""), signature  # as in ZMTP

    async def _read(self, client: socket.socket, num_bytes: int) -> bytes:
        received = b""
        while len(received) < num_bytes:
            if not (data := await self._loop.sock_recv(client, num_bytes - len(received))):
                raise ConnectionError("the client has disconnected")
            received += data
        return received

    async def _connect_target(self, service: str) -> socket.socket:
        """Connect to the target once it listens: closing earlier would look like a refused key."""
        while not self._closing.is_set():
            target = socket.socket()
            target.setblocking(False)
            with suppress(OSError):
                await self._loop.sock_connect(target, (LOOPBACK, self._ports[service]))
                return target
            target.close()
            await asyncio.sleep(RETRY_S)
        raise ConnectionError("the port forwarder is closed")

    async def _copy_both_ways(
        self, client: socket.socket, target: socket.socket, service: str
    ) -> None:
        for end in (client, target):
            end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        port = target.getsockname()[1]
        max_bytes = self._max_unread_bytes if service == _CONTROL else math.inf
        backlog = self._backlogs[port] = _Backlog(client, max_bytes, lambda: self._num_drains)
        copies = [_OneWayCopy(client, target, backlog.add).done, _OneWayCopy(target, client).done]
        try:
            floor_s = math.inf if service == _PAIRING else SERVICES.get(service, CONTROL).silence_s
            done = await _first_to_end(copies, client, floor_s)
            if done and not any(copy.exception() for copy in done):
                await asyncio.wait(copies, timeout=DRAIN_TIMEOUT_S)
        finally:
            self._backlogs.pop(port, None)
            await cancel_all(*copies)


async def _first_to_end(
    copies: list[asyncio.Future[None]], client: socket.socket, floor_s: float
) -> set[asyncio.Future[None]]:
    """Wait for a copy to end. Return none if the client has fallen silent."""
    timeout_s = PING_S
    was_silent = False
    while True:
        done, _ = await asyncio.wait(copies, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
        state = None if done else read_tcp_state(client)
        remaining_s = math.inf if state is None else state.remaining_s(floor_s)
        if done or (was_silent and remaining_s < 0):
            return done
        # This process may have been too busy to forward pings, so they get one more round trip.
        was_silent = remaining_s < 0
        timeout_s = state.round_trip_s if state and was_silent else remaining_s
        timeout_s = min(timeout_s + RETRY_S, STALL_TIMEOUT_S)


class _OneWayCopy:
    """Copies one direction of a connection, and stops reading while the sink is full.

    It uses callbacks, which cost 0.55 CPU seconds per GB, where coroutines cost 1.35.
    """

    def __init__(
        self,
        source: socket.socket,
        sink: socket.socket,
        must_wait: Callable[[int], bool] = lambda num_bytes: False,
    ) -> None:
        self._must_wait = must_wait  # counts the bytes that were read
        self._loop = asyncio.get_running_loop()
        self._source = source
        self._sink = sink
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
        if not self._pending and self._must_wait(0):
            self._loop.remove_reader(self._source)
            self._resume(self._loop.time() + STALL_TIMEOUT_S)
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
            self._must_wait(len(self._pending))
        if self._pending:
            self._pending = self._pending[self._sink.send(self._pending) :]
        else:
            self._sink.shutdown(socket.SHUT_WR)
            self.done.set_result(None)

    def _resume(self, deadline_s: float) -> None:
        """Resume forwarding once the receiving service has read its queued messages.

        The connection is closed at the deadline, because a client might never finish its message.
        """
        if self.done.done():
            return
        if not self._must_wait(0):
            self._loop.add_reader(self._source, self._on_ready)
        elif self._loop.time() < deadline_s:
            self._loop.call_later(PAUSE_S, self._resume, deadline_s)
        else:
            self._time_out()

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
    """Cancel the futures, and wait until all of them have ended and their callbacks have run."""
    for future in futures:
        future.cancel()
    await asyncio.gather(*futures, return_exceptions=True)
    await asyncio.sleep(0)  # `gather` returns at once if the futures have already ended.


def server_port(address: str) -> int:
    """Return the port in a parameter server's host:port#key, or 0 if there is none.

    >>> server_port("127.0.0.1:4123#" + "k" * 40), server_port("nonsense")
    (4123, 0)
    """
    found = re.match(r"[^#]*:(\d{1,5})#", address)
    return int(found[1]) % (1 << 16) if found else 0
