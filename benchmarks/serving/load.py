"""Sends the same request repeatedly over several connections, and counts the responses.

It uses plain sockets, because a client library would cost more than the servers under test.
"""

from __future__ import annotations

import selectors
import socket
import time
from contextlib import ExitStack
from dataclasses import dataclass, field

END_OF_HEADERS = b"\r\n\r\n"
RECEIVE_BYTES = 1 << 18
MAX_SILENCE_S = 30.0


@dataclass
class _Connection:
    sock: socket.socket
    began_s: float = 0.0
    received: bytearray = field(default_factory=bytearray)

    def is_complete(self) -> bool:
        headers_end = self.received.find(END_OF_HEADERS)
        if headers_end < 0:
            return False
        headers = bytes(self.received[:headers_end]).lower()
        if b"content-length: " not in headers:  # chunked
            return self.received.endswith(b"0\r\n\r\n")
        length = int(headers.split(b"content-length: ", 1)[1].split(b"\r\n", 1)[0])
        return len(self.received) >= headers_end + len(END_OF_HEADERS) + length


@dataclass
class Load:
    """The outcome of a load test."""

    seconds: float
    latencies_s: list[float]
    num_refused: int = 0  # with 503
    num_failed: int = 0  # with another status, a closed connection or a timeout

    @property
    def num_answered(self) -> int:
        return len(self.latencies_s)


def http_request(port: int, path: str, body: bytes, headers: dict[str, str]) -> bytes:
    lines = [f"POST {path} HTTP/1.1", f"Host: 127.0.0.1:{port}", f"Content-Length: {len(body)}"]
    lines += [f"{name}: {value}" for name, value in headers.items()]
    return "\r\n".join(lines).encode() + END_OF_HEADERS + body


def send_load(
    port: int, request: bytes, num_connections: int, seconds: float, host: str = "127.0.0.1"
) -> Load:
    """Repeat the request on each connection as soon as its response arrives, for `seconds`."""
    load = Load(0.0, [])
    with ExitStack() as stack:
        selector = stack.enter_context(selectors.DefaultSelector())
        socks = [
            stack.enter_context(socket.create_connection((host, port)))
            for _ in range(num_connections)
        ]
        start_s = time.perf_counter()
        for sock in socks:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            selector.register(sock, selectors.EVENT_READ, _Connection(sock, time.perf_counter()))
            sock.sendall(request)
        while selector.get_map() and (ready := selector.select(MAX_SILENCE_S)):
            for key, _ in ready:
                if not _go_on(key.data, load, request, start_s + seconds):
                    selector.unregister(key.fileobj)
        load.num_failed += len(selector.get_map())
        load.seconds = time.perf_counter() - start_s
    return load


def _go_on(connection: _Connection, load: Load, request: bytes, end_s: float) -> bool:
    """Read a response, repeat the request if due, and return whether one is pending."""
    try:
        data = connection.sock.recv(RECEIVE_BYTES)
    except ConnectionError:
        data = b""
    connection.received += data
    if data and not connection.is_complete():
        return True
    now_s, status = time.perf_counter(), connection.received[9:12] if data else b""
    if status == b"200":
        load.latencies_s.append(now_s - connection.began_s)
    elif status == b"503":
        load.num_refused += 1
    else:
        load.num_failed += 1
    if not data or now_s > end_s:
        return False
    connection.received.clear()
    connection.began_s = now_s
    connection.sock.sendall(request)
    return True
