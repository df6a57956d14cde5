"""Gives temporary access to a socket that a library owns."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def borrowed_socket(descriptor: int) -> Iterator[socket.socket]:
    """Wrap a descriptor in a socket without closing it. Raises OSError if it is already closed."""
    connection = socket.socket(fileno=descriptor)
    try:
        yield connection
    finally:
        connection.detach()
