"""Names the service that a client wants, with the CONNECT request of SOCKS5 (RFC 1928).

The name only selects one of the run's own sockets. It is never resolved or dialled.
"""

from __future__ import annotations

import socket
from collections.abc import Awaitable, Callable

VERSION = b"\x05"
GRANTED = b"\x05\x00\x00\x01" + bytes(6)
_NO_AUTHENTICATION = b"\x00"  # CURVE authenticates both ends afterwards.
_CONNECT_TO_NAME = b"\x05\x01\x00\x03"


def request_service(connection: socket.socket, name: str) -> None:
    """Ask for a service in one round trip, or raise OSError."""
    request = _CONNECT_TO_NAME + bytes([len(name)]) + name.encode() + bytes(2)
    connection.sendall(VERSION + b"\x01" + _NO_AUTHENTICATION + request)
    expected = VERSION + _NO_AUTHENTICATION + GRANTED
    received = b""
    while received != expected:
        received += (part := connection.recv(len(expected) - len(received)))
        if not (part and expected.startswith(received)):
            raise ConnectionError("The port does not grant the service.")


async def read_service(
    read: Callable[[int], Awaitable[bytes]], write: Callable[[bytes], Awaitable[None]]
) -> str:
    """Continue after the first byte of a connection. Raise ConnectionError for other requests."""
    if _NO_AUTHENTICATION not in await read((await read(1))[0]):
        raise ConnectionError("The client offers no supported method.")
    await write(VERSION + _NO_AUTHENTICATION)
    if await read(len(_CONNECT_TO_NAME)) != _CONNECT_TO_NAME:
        raise ConnectionError("The client does not ask for a service by its name.")
    name_and_port = await read((await read(1))[0] + 2)
    return name_and_port[:-2].decode(errors="replace")
