"""Reaches a socket that a library owns, by its descriptor."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def borrowed_socket(descriptor: int) -> Iterator[socket.socket]:
    """The socket, which stays open after the block; OSError if its owner has closed it."""
    connection = socket.socket(fileno=descriptor)
    try:
        yield connection
    finally:
        connection.detach()
