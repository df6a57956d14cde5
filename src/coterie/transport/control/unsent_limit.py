"""Keeps the kernel from queueing megabytes of a file in front of the messages that follow."""

from __future__ import annotations

import socket
from contextlib import suppress

MAX_UNSENT_BYTES = 1 << 14


def limit_unsent_bytes(descriptor: int) -> None:
    """Have a TCP connection accept data only as it sends them, where the system can.

    Unlike a small send buffer, this leaves the bytes on their way unlimited, and so the speed.
    """
    if (option := getattr(socket, "TCP_NOTSENT_LOWAT", None)) is None:
        return
    with suppress(OSError):  # it has been closed since
        connection = socket.socket(fileno=descriptor)
        try:
            connection.setsockopt(socket.IPPROTO_TCP, option, MAX_UNSENT_BYTES)
        finally:
            connection.detach()  # its owner closes it
