"""The port forwarder delivers ZeroMQ connections to their targets, and refuses all others.

Most connections here are plain sockets that start with the signature of ZeroMQ.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import select
import socket
import struct
import threading
import time
from collections.abc import Callable, Iterator

import pytest

from coterie.cluster.transport.connection import socks
from coterie.cluster.transport.control import port_forwarder
from coterie.cluster.transport.control.channel import Inbox
from coterie.cluster.transport.control.keys import CoordinatorKeys
from coterie.cluster.transport.control.port_forwarder import (
    LOOPBACK,
    PortForwarder,
    open_listen_socket,
)
from coterie.cluster.transport.data.relay import RelayServer, ServerTransport
from coterie.cluster.transport.data.relay_chunks import CHUNK_BYTES
from coterie.errors import Aborted, JobError

DEADLINE_S = 20.0  # bounds a test that hangs; none waits for it otherwise
KEYS, OTHER = CoordinatorKeys.make(), CoordinatorKeys.make()
CONTROL = b"\xff" + (256).to_bytes(8, "big") + b"\x7f"  # The length of the identity is irrelevant.
SERVER = b"\x05\x01\x00" + b"\x05\x01\x00\x03\x05relay\x00\x01"
GRANTED = b"\x05\x00" + socks.GRANTED
MUCH_BYTES = 64 << 20  # more than the kernel buffers


class Targets:
    """A port forwarder with two targets."""

    def __init__(self, stack: contextlib.ExitStack) -> None:
        self._stack = stack
        self.ends = {
            kind: self._keep(socket.create_server((LOOPBACK, 0))) for kind in (CONTROL, SERVER)
        }
        for end in self.ends.values():
            end.settimeout(DEADLINE_S)
        self.forwarder = PortForwarder(open_listen_socket(f"{LOOPBACK}:0"), self.port(CONTROL))
        stack.callback(self.forwarder.close)
        self.set_server()

    def set_server(self) -> None:
        self.forwarder.forward_to_server(f"{LOOPBACK}:{self.port(SERVER)}#")

    def _keep(self, end: socket.socket) -> socket.socket:
        return self._stack.enter_context(end)

    def port(self, kind: bytes) -> int:
        return int(self.ends[kind].getsockname()[1])

    def dial(self, data: bytes = b"") -> socket.socket:
        host, _, port = self.forwarder.endpoint.partition(":")
        line = self._keep(socket.create_connection((host, int(port)), DEADLINE_S))
        line.sendall(data)
        return line

    def connect(self, kind: bytes = CONTROL) -> tuple[socket.socket, socket.socket]:
        """Both ends of a forwarded connection."""
        line = self.dial(kind)
        far = self._keep(self.ends[kind].accept()[0])
        far.settimeout(DEADLINE_S)
        if kind == SERVER:
            assert receive(line, len(GRANTED)) == GRANTED
        else:
            assert receive(far, len(kind)) == kind
        return line, far

    def assert_empty(self) -> None:
        """No connection was forwarded."""
        for end in self.ends.values():
            end.setblocking(False)
            with pytest.raises(BlockingIOError):
                end.accept()
            end.settimeout(DEADLINE_S)


@pytest.fixture
def targets() -> Iterator[Targets]:
    with contextlib.ExitStack() as stack:
        yield Targets(stack)


def receive(line: socket.socket, num_bytes: int) -> bytes:
    data = bytearray()
    while len(data) < num_bytes and (received := line.recv(num_bytes - len(data))):
        data += received
    return bytes(data)


def is_hung_up(line: socket.socket) -> bool:
    try:
        return line.recv(1) == b""
    except ConnectionResetError:
        return True


def send_some(line: socket.socket, data: bytes) -> int:
    """Send without blocking for long; returns the number of bytes sent."""
    line.settimeout(0.2)
    taken = 0
    with contextlib.suppress(TimeoutError):
        while taken < len(data):
            taken += line.send(data[taken : taken + (1 << 16)])
    line.settimeout(DEADLINE_S)
    return taken


# -- targets ------------------------------------------------------------------------------------


@pytest.mark.parametrize("kind", [CONTROL, SERVER], ids=["control", "server"])
@pytest.mark.parametrize("num_bytes", [0, 1, 3 * port_forwarder.COPY_BYTES + 7])
def test_a_connection_is_forwarded_by_its_signature_in_both_directions(
    targets: Targets, kind: bytes, num_bytes: int
) -> None:
    line, far = targets.connect(kind)
    data = os.urandom(num_bytes)
    for one, other in ((line, far), (far, line)):
        sending = threading.Thread(target=one.sendall, args=(data,))
        sending.start()
        assert receive(other, num_bytes) == data
        sending.join()


def test_a_signature_may_arrive_byte_by_byte(targets: Targets) -> None:
    line = targets.dial()
    line.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    for byte in SERVER:
        line.sendall(bytes([byte]))
    far, _ = targets.ends[SERVER].accept()
    with far:
        assert receive(line, len(GRANTED)) == GRANTED


def test_a_connection_waits_for_a_target_that_starts_later(targets: Targets) -> None:
    targets.forwarder.forward_to_server("")
    line = targets.dial(SERVER + b"hello")
    assert receive(line, 2) == GRANTED[:2]
    line.settimeout(0.15)
    with pytest.raises(TimeoutError):
        line.recv(1)
    targets.set_server()
    far, _ = targets.ends[SERVER].accept()
    with far:
        assert receive(far, 5) == b"hello"


def test_a_connection_without_a_target_is_closed(
    targets: Targets, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(port_forwarder, "TARGET_TIMEOUT_S", 0.05)
    targets.forwarder.forward_to_server("")
    assert receive(targets.dial(SERVER), 3) == GRANTED[:2]


@pytest.mark.parametrize("target", [b"\x03\x08/control", b"\x03\x05other", b"\x01\x7f\0\0\1"])
def test_the_port_is_no_proxy_for_anything_but_the_services(targets, target):
    line = targets.dial(SERVER[:6] + target + targets.port(CONTROL).to_bytes(2))
    assert receive(line, 2) == GRANTED[:2]
    assert is_hung_up(line)
    targets.assert_empty()


def test_a_client_waits_until_its_messages_were_read(targets):
    listener = open_listen_socket(f"{LOOPBACK}:0")
    targets.forwarder = PortForwarder(listener, targets.port(CONTROL), max_unread_bytes=2)
    with contextlib.closing(targets.forwarder):
        line, far = targets.connect()
        line.sendall(b"one")
        assert receive(far, 3) == b"one"
        line.sendall(b"two")
        targets.forwarder.mark_drained()
        assert not select.select([far], [], [], 0.1)[0]
        targets.forwarder.mark_read(far.getpeername()[1])
        targets.forwarder.mark_drained()
        assert receive(far, 3) == b"two"


@pytest.mark.parametrize("address", ["", "h", "h:1", "h:99999999#k", ":#", "h:x#k", "#:1#"])
def test_invalid_server_addresses_have_port_zero(address):
    assert port_forwarder.server_port(address) == 0


# -- other clients ------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "data",
    [b"GET / HTTP/1.1\r\n\r\n", b"\x05\x01\x02", b"\x16\x03\x01", b"\0", CONTROL[:9] + b"\0"],
    ids=["http", "socks", "tls", "nothing", "half"],
)
def test_other_protocols_are_disconnected_at_once(targets: Targets, data: bytes) -> None:
    assert is_hung_up(targets.dial(data))
    targets.assert_empty()
    targets.connect()


@pytest.mark.parametrize("data", [b"", b"\xff", CONTROL[:9]])
def test_silent_clients_are_disconnected_after_a_timeout(
    targets: Targets, monkeypatch: pytest.MonkeyPatch, data: bytes
) -> None:
    monkeypatch.setattr(port_forwarder, "SIGNATURE_TIMEOUT_S", 0.05)
    assert is_hung_up(targets.dial(data))
    targets.assert_empty()


def test_many_silent_clients_do_not_block_others(
    targets: Targets, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(port_forwarder, "MAX_UNIDENTIFIED", 4)
    silent = [targets.dial() for _ in range(12)]
    targets.connect()
    assert all(is_hung_up(line) for line in silent[:8])
    for line in silent[8:]:
        line.setblocking(False)
    for line in silent[9:]:
        with pytest.raises(BlockingIOError):
            line.recv(1)


def test_a_client_that_disconnects_early_does_no_harm(targets: Targets) -> None:
    for data in (b"", b"\xff"):
        line = targets.dial(data)
        line.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        line.close()
    targets.connect()


# -- slow and closed connections ----------------------------------------------------------------


def test_a_slow_reader_slows_its_sender_and_loses_nothing(targets: Targets) -> None:
    line, far = targets.connect()
    data = os.urandom(1 << 20) * (MUCH_BYTES >> 20)
    taken = send_some(line, data)
    assert taken < MUCH_BYTES
    other, its_end = targets.connect(SERVER)  # other connections are not affected
    other.sendall(b"!")
    assert receive(its_end, 1) == b"!"
    rest = threading.Thread(target=line.sendall, args=(data[taken:],))
    rest.start()
    assert receive(far, MUCH_BYTES) == data
    rest.join()


def test_a_stalled_peer_is_disconnected(targets: Targets, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(port_forwarder, "STALL_TIMEOUT_S", 0.05)
    line, _ = targets.connect()
    with pytest.raises(ConnectionError):
        line.sendall(bytes(MUCH_BYTES))


def test_a_half_closed_connection_still_receives(targets: Targets) -> None:
    line, far = targets.connect()
    line.sendall(b"the end")
    line.shutdown(socket.SHUT_WR)
    assert far.makefile("rb").read() == b"the end"
    far.sendall(b"farewell")
    far.close()
    assert line.makefile("rb").read() == b"farewell"


@pytest.mark.parametrize("which", [0, 1])
def test_a_reset_is_forwarded(targets: Targets, which: int) -> None:
    pair = targets.connect()
    pair[which].setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    pair[which].close()
    assert is_hung_up(pair[1 - which])


def test_closing_delivers_data_on_its_way(
    targets: Targets, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(port_forwarder, "DRAIN_TIMEOUT_S", 0.1)
    line, far = targets.connect()
    silent, (idle, _) = targets.dial(), targets.connect(SERVER)
    far.sendall(b"that was all")
    far.close()
    targets.forwarder.close()
    assert line.makefile("rb").read() == b"that was all"
    assert is_hung_up(silent)
    assert is_hung_up(idle)
    with pytest.raises(ConnectionRefusedError):
        targets.dial()
    targets.forwarder.close()


@pytest.mark.parametrize("listen", ["taken", "203.0.113.1:0"])
def test_an_unavailable_address_is_refused(targets: Targets, listen: str) -> None:
    listen = targets.forwarder.endpoint if listen == "taken" else listen
    with pytest.raises(JobError, match=rf"Cannot listen on {listen}: .+ Choose"):
        open_listen_socket(listen)


# -- messages through the port forwarder --------------------------------------------------------


class Relay:
    """A server, and a peer that reaches it through a port forwarder."""

    def __init__(self, stack: contextlib.ExitStack) -> None:
        self._stack = stack
        self.rejections: list[tuple[str, str]] = []
        self.server = self.make_server()
        self.forwarder = self.make_forwarder(f"{LOOPBACK}:0")
        self.ann = self.make_peer()

    def make_server(self) -> RelayServer:
        server = RelayServer(
            [KEYS.join_key.agent_public],
            Inbox(),
            lambda *rejection: self.rejections.append(rejection),
        )
        self._stack.callback(server.close)
        return server

    def make_forwarder(self, listen: str) -> PortForwarder:
        forwarder = PortForwarder(open_listen_socket(listen), 0)
        self._stack.callback(forwarder.close)
        forwarder.forward_to_server(self.server.address)
        return forwarder

    def make_peer(self, keys: CoordinatorKeys = KEYS) -> ServerTransport:
        address, endpoint = self.server.address, self.forwarder.endpoint
        made = ServerTransport(address, keys.join_key, "ann", Inbox(), endpoint)
        self._stack.callback(made.close)
        return made


@pytest.fixture
def relay(monkeypatch: pytest.MonkeyPatch) -> Iterator[Relay]:
    monkeypatch.setattr(port_forwarder, "DRAIN_TIMEOUT_S", 0.0)
    with contextlib.ExitStack() as stack:
        yield Relay(stack)


def assert_messages_arrive(relay: Relay, meanwhile: Callable[[], None] = lambda: None) -> None:
    there, back = os.urandom(90 * CHUNK_BYTES), os.urandom(40 * CHUNK_BYTES)
    relay.ann.send_message("hub", "c", there)
    relay.server.send_message("ann", "c", back)
    meanwhile()
    assert relay.server.receive_message("c", "ann", DEADLINE_S) == ("ann", there)
    assert relay.ann.receive_message("c", "hub", DEADLINE_S) == ("hub", back)


def test_messages_survive_a_restart_of_the_port_forwarder(relay: Relay) -> None:
    assert_messages_arrive(relay)

    def replace() -> None:
        endpoint = relay.forwarder.endpoint
        relay.forwarder.close()
        relay.forwarder = relay.make_forwarder(endpoint)

    for _ in range(3):
        assert_messages_arrive(relay, replace)
    assert relay.rejections == []


def test_a_peer_connects_to_a_replaced_server(relay: Relay) -> None:
    assert_messages_arrive(relay)
    relay.server.close()
    time.sleep(0.1)  # the old connection is retried meanwhile
    relay.server, old = relay.make_server(), relay.ann
    relay.forwarder.forward_to_server(relay.server.address)
    relay.ann = relay.make_peer()
    old.close()
    assert_messages_arrive(relay)


def test_a_wrong_key_is_refused_through_a_port_forwarder(relay: Relay) -> None:
    relay.ann.close()
    with pytest.raises(Aborted, match=r"refused this agent's key|another server"):
        relay.make_peer(OTHER).receive_message("c", timeout_s=DEADLINE_S)


def test_the_callbacks_of_cancelled_copies_run_before_their_sockets_may_close() -> None:
    async def cancel_one() -> int:
        ended = []
        copy = asyncio.get_running_loop().create_future()
        copy.add_done_callback(ended.append)
        await port_forwarder.cancel_all(copy)
        return len(ended)

    assert asyncio.run(cancel_one()) == 1
