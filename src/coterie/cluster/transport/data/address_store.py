"""The store that `torch.distributed` and NCCL need to form a group.

The endpoint (host:port#keys) holds the store's public key and its clients' secret key, and travels
only over authenticated connections. torch's TCPStore would respond to anyone.
"""

from __future__ import annotations

import functools
import threading
import time
from contextlib import suppress
from datetime import timedelta
from typing import Any

import torch.distributed as dist
import zmq
from torch.distributed.distributed_c10d import Store

from coterie.cluster.transport.connection import tcp
from coterie.cluster.transport.connection.channels import Channel
from coterie.cluster.transport.connection.handshake import Handshake, HandshakeMonitor
from coterie.cluster.transport.connection.sockets import (
    admit_keys,
    make_socket,
    sender_key,
    use_client_keys,
)
from coterie.cluster.transport.control.keys import CoordinatorKeys, JoinKey
from coterie.errors import JoinError
from coterie.machine.network.addresses import format_host_port

STORE = Channel("", max_frame_bytes=1 << 20, unresponsive_s=60.0)
NO_LIMIT = timedelta(days=365)
LOST_STATES = (Handshake.DISCONNECTED, Handshake.KEY_REFUSED, Handshake.WRONG_LISTENER)

Request = tuple[bytes, bytes, list[bytes]]  # its number, the operation and its arguments


@functools.cache
def _context() -> zmq.Context[zmq.Socket[bytes]]:
    """Create the context of all clients on first use, so that forked agents do not share one."""
    context = zmq.Context()  # It is never terminated, which would block while a store is in use.
    context.set(zmq.MAX_SOCKETS, context.get(zmq.SOCKET_LIMIT))
    return context


class AddressStoreServer:
    """A store that listens on this address, as long as the process lives.

    >>> store = AddressStore(AddressStoreServer("127.0.0.1").endpoint)
    >>> store.set("ann", b"127.0.0.1:7000")
    >>> store.get("ann")
    b'127.0.0.1:7000'
    """

    def __init__(self, address: str) -> None:
        keys = CoordinatorKeys.make()
        self._key = keys.join_key
        self._admitted = self._key.agent_public
        self._values: dict[bytes, bytes] = {}
        self._waiting: dict[bytes, Request] = {}  # by client, each has one open request
        self._lock = threading.Lock()
        context: zmq.Context[Any] = zmq.Context()  # Each context has one authenticator.
        self._authenticator = admit_keys(context, lambda key: key == self._admitted)
        self._socket = _make_socket(context, zmq.ROUTER)
        self._socket.curve_server = True
        self._socket.curve_secretkey = keys.server_secret
        self._socket.ipv6 = ":" in address
        self._socket.bind(f"tcp://{format_host_port(address, '*')}")
        port = self._socket.last_endpoint.decode().rpartition(":")[2]
        self._address = format_host_port(address, port)
        threading.Thread(target=self._serve, daemon=True).start()

    @property
    def endpoint(self) -> str:
        """The address and the present key, for `AddressStore`."""
        return f"{self._address}#{self._key.text().encode().hex()}"

    def renew(self) -> None:
        """Forget all values and replace the key, which a machine that has left may still hold."""
        with self._lock:
            self._key = JoinKey.for_same_server(self._key)
            self._admitted = self._key.agent_public
            self._values.clear()
            self._waiting.clear()

    def _serve(self) -> None:
        while True:
            frames = self._socket.recv_multipart(copy=False)
            with self._lock:
                if len(frames) >= 3 and sender_key(frames[-1]) == self._admitted:
                    client, number, operation, *arguments = (frame.bytes for frame in frames)
                    self._waiting.pop(client, None)
                    self._waiting[client] = number, operation, arguments
                    self._answer_all()

    def _answer_all(self) -> None:
        # The newest request comes first, because it may set a value for which the others wait.
        for client, (number, operation, arguments) in reversed(list(self._waiting.items())):
            try:
                answer = self._answer(operation, arguments)
            except ValueError:  # adding to a non-number fails only for that client
                answer = []
            if answer is not None:
                del self._waiting[client]
                self._socket.send_multipart([client, number, *answer])

    def _answer(self, operation: bytes, arguments: list[bytes]) -> list[bytes] | None:
        """Return the response to a request, or None while it has to wait for a value."""
        values = self._values
        match operation, arguments:
            case b"set", [key, value]:
                values[key] = value
            case b"get", keys:
                return [values[key] for key in keys] if values.keys() >= set(keys) else None
            case b"check", keys:
                return [b"1"] if values.keys() >= set(keys) else []
            case b"add", [key, number]:
                values[key] = str(int(values.get(key, b"0")) + int(number)).encode()
                return [values[key]]
            case b"compare_set", [key, expected, desired]:
                if values.get(key, b"") == expected:
                    values[key] = desired
                return [values.get(key, expected)]
            case b"delete", [key]:
                return [b"1"] if values.pop(key, None) is not None else []
            case b"count", []:
                return [str(len(values)).encode()]
        return []


class AddressStore(Store):
    """A connection to the store at host:port#key, for torch's process groups.

    `timeout` is for calls that state none. Raises DistNetworkError if the connection is lost.
    """

    def __init__(self, endpoint: str, timeout: timedelta = NO_LIMIT) -> None:
        super().__init__()
        address, _, hex_key = endpoint.partition("#")
        try:
            key = JoinKey.parse(bytes.fromhex(hex_key).decode())
        except JoinError, ValueError:
            raise ValueError(
                f"{address!r:.80} is not a store's address of the form host:port#key."
            ) from None
        self._timeout, self._lock = timeout, threading.Lock()
        self._num_requests = 0
        self._socket = _make_socket(_context(), zmq.DEALER)
        use_client_keys(self._socket, key.server_public, key.agent_secret)
        self._handshakes = HandshakeMonitor(self._socket)
        self._poller = zmq.Poller()
        for source in (self._socket, self._handshakes.socket):
            self._poller.register(source, zmq.POLLIN)
        tcp.connect(self._socket, address)

    # torch calls these from C++, where values are bytes; two of them have other names there.

    def set(self, key: str, value: str | bytes) -> None:
        """Publish a value."""
        self._request(b"set", key, value)

    def get(self, key: str) -> bytes:
        """Wait until a value is published, and return it."""
        return self._request(b"get", key)[0]

    def multi_get(self, keys: list[str]) -> list[bytes]:
        """Wait until all these values are published, and return them in one round trip."""
        return self._request(b"get", *keys)

    def wait(self, keys: list[str], timeout: timedelta | None = None) -> None:
        """Wait until all these keys are published, or raise DistStoreError after the time-out."""
        self._request(b"get", *keys, timeout=timeout)

    def check(self, keys: list[str]) -> bool:
        """Return whether all these keys are published."""
        return bool(self._request(b"check", *keys))

    def add(self, key: str, value: int) -> int:
        """Add to a counter that starts at 0, and return the sum."""
        return int(self._request(b"add", key, str(value))[0])

    def compare_set(
        self, key: str, expected_value: str | bytes, desired_value: str | bytes
    ) -> bytes:
        """Replace a value if it is still the expected one, and return the current value."""
        return self._request(b"compare_set", key, expected_value, desired_value)[0]

    def clone(self) -> AddressStore:
        """Return this connection, which several threads may share."""
        return self

    def deleteKey(self, key: str) -> bool:
        """Delete a value, and return whether it existed."""
        return bool(self._request(b"delete", key))

    def getNumKeys(self) -> int:
        """Return the number of values."""
        return int(self._request(b"count")[0])

    def _request(
        self, operation: bytes, *arguments: str | bytes, timeout: timedelta | None = None
    ) -> list[bytes]:
        deadline_s = time.monotonic() + (timeout or self._timeout).total_seconds()
        frames = [each if isinstance(each, bytes) else each.encode() for each in arguments]
        with self._lock:
            self._num_requests += 1
            number = str(self._num_requests).encode()
            with suppress(zmq.Again):  # The key was refused, which the monitor reports below.
                self._socket.send_multipart([number, operation, *frames], zmq.NOBLOCK)
            while (remaining_s := deadline_s - time.monotonic()) > 0:
                ready = dict(self._poller.poll(int(1000 * min(remaining_s, 60.0)) + 1))
                if self._handshakes.socket in ready and self._handshakes.read() in LOST_STATES:
                    raise dist.DistNetworkError("the address store is lost, or has another key")
                if self._socket in ready:
                    reply: list[bytes] = self._socket.recv_multipart()
                    if reply[0] == number:  # skip responses to abandoned requests
                        return reply[1:]
        raise dist.DistStoreError("the address store has no such value yet")


def _make_socket(context: zmq.Context[Any], kind: int) -> Any:
    made = make_socket(context, kind, STORE)
    made.reconnect_ivl_max = int(1000 * STORE.unresponsive_s)  # The store's agent may be gone.
    return made
