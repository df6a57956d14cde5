"""Makes the kernel close connections to machines that no longer respond.

Messages between agents have no time limit, because a large model may take hours over a slow link
and an agent may compute for a long time before it takes part. A disconnected machine is detected by
its silence instead, which only the kernel can see.
"""

from __future__ import annotations

import socket
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import psutil

from coterie.machine.borrowed_socket import borrowed_socket

SILENCE_S = 60
PROBE_S = 15  # between probes of an idle connection
# By name, as not every system has all of them.
TCP_OPTIONS = {
    "TCP_KEEPIDLE": PROBE_S,
    "TCP_KEEPALIVE": PROBE_S,  # the same on macOS
    "TCP_KEEPINTVL": PROBE_S,
    "TCP_KEEPCNT": SILENCE_S // PROBE_S - 1,
    "TCP_USER_TIMEOUT": 1000 * SILENCE_S,  # for data that nobody confirms
}


@contextmanager
def closed_when_silent() -> Iterator[None]:
    """Make the connections opened within the block close after a minute of silence."""
    process = psutil.Process()
    before = set(process.net_connections("tcp"))
    yield
    for connection in set(process.net_connections("tcp")) - before:
        if connection.fd >= 0 and connection.raddr:  # Windows reports no descriptors
            with suppress(OSError):  # another thread has closed it since
                _limit_silence(connection.fd)


def _limit_silence(descriptor: int) -> None:
    with borrowed_socket(descriptor) as connection:
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in TCP_OPTIONS.items():
            if (option := getattr(socket, name, None)) is not None:
                connection.setsockopt(socket.IPPROTO_TCP, option, value)
