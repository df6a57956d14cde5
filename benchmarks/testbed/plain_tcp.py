"""Measures the path between two hosts of an isolated testbed with plain TCP, as a baseline."""

from __future__ import annotations

import socket
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from statistics import median

from benchmarks.testbed.isolated import IsolatedBed

TIMEOUT_S = 120.0
CHUNK_BYTES = 1 << 20


@contextmanager
def connection(
    bed: IsolatedBed, client: str, server: str
) -> Iterator[tuple[socket.socket, socket.socket]]:
    """Connect two hosts, and yield the client's socket and the server's."""
    with bed.inside(server):
        listener = socket.create_server((bed.address_of(server), 0))
    with listener:
        with bed.inside(client):
            near = socket.create_connection(listener.getsockname(), TIMEOUT_S)
        listener.settimeout(TIMEOUT_S)
        with near, listener.accept()[0] as far:
            far.settimeout(TIMEOUT_S)
            for end in (near, far):
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            yield near, far


def round_trip_s(bed: IsolatedBed, client: str, server: str, repeats: int = 5) -> float:
    """Return the median time of a request and a response of one byte each."""
    times_s = []
    with connection(bed, client, server) as (near, far):
        for _ in range(repeats):
            start_s = time.perf_counter()
            near.sendall(b"?")
            far.sendall(far.recv(1))
            near.recv(1)
            times_s.append(time.perf_counter() - start_s)
    return median(times_s)


def tcp_transfer_s(bed: IsolatedBed, client: str, server: str, num_bytes: int) -> float:
    """Return the time of a download on a new connection, from the request to the last byte."""
    with ThreadPoolExecutor(1) as pool, connection(bed, client, server) as (near, far):
        payload, buffer = bytes(num_bytes), bytearray(CHUNK_BYTES)
        start_s = time.perf_counter()
        near.sendall(b"?")
        far.recv(1)
        sending = pool.submit(far.sendall, payload)
        while num_bytes and (received_bytes := near.recv_into(buffer)):
            num_bytes -= received_bytes
        elapsed_s = time.perf_counter() - start_s
        sending.result()
    return elapsed_s
