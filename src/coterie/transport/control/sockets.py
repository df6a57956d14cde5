"""Keeps the kernel from queueing megabytes of a file in front of the messages that follow."""

from __future__ import annotations

import socket
from contextlib import suppress

from coterie.machine.borrowed_socket import borrowed_socket

MAX_UNSENT_BYTES = 1 << 14


def limit_unsent_bytes(descriptor: int) -> None:
    """Have a TCP connection accept data only as it sends them, where the system can.

    Unlike a small send buffer, this leaves the bytes on their way unlimited, and so the speed.
    """
    if (option := getattr(socket, "TCP_NOTSENT_LOWAT", None)) is None:
        return
    with suppress(OSError), borrowed_socket(descriptor) as connection:  # it may be closed by now
        connection.setsockopt(socket.IPPROTO_TCP, option, MAX_UNSENT_BYTES)
