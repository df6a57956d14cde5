"""Distinguishes connections to the parameter server and to the coordinator on a shared port.

ZeroMQ starts a connection with ten plaintext bytes: 0xFF, the length of the client's identity plus
one as eight bytes (for ZMTP 1.0), and 0x7F. Clients of the parameter server use the longest
identity that ZeroMQ allows.
"""

from __future__ import annotations

import re

SIGNATURE_BYTES = 10
MAX_IDENTITY_BYTES = 255  # ZeroMQ's limit


def padded_identity(name: str) -> bytes:
    """Return the ZeroMQ identity for a client of the parameter server.

    >>> len(padded_identity("ann")), name_of_identity(padded_identity("ann"))
    (255, 'ann')
    """
    return name.encode().ljust(MAX_IDENTITY_BYTES, b"\0")


def name_of_identity(identity: bytes) -> str:
    """Extract the name from an identity, replacing bytes that are not UTF-8."""
    return identity.rstrip(b"\0").decode(errors="replace")


def is_zmtp_prefix(received: bytes) -> bool:
    """Check whether a ZeroMQ connection can start with these bytes.

    >>> is_zmtp_prefix(bytes([0xFF, 0])), is_zmtp_prefix(b"GET / HTTP")
    (True, False)
    """
    return received[:1] in (b"", b"\xff") and received[9:10] in (b"", b"\x7f")


def is_for_server(signature: bytes) -> bool:
    """Check whether a connection with this signature is for the parameter server.

    >>> is_for_server(bytes([0xFF, 0, 0, 0, 0, 0, 0, 1, 0, 0x7F]))
    True
    """
    return int.from_bytes(signature[1:-1], "big") == MAX_IDENTITY_BYTES + 1


def server_port(address: str) -> int:
    """Return the port in a parameter server's host:port#key, or 0 if there is none.

    >>> server_port("127.0.0.1:4123#" + "k" * 40), server_port("nonsense")
    (4123, 0)
    """
    found = re.match(r"[^#]*:(\d{1,5})#", address)
    return int(found[1]) % (1 << 16) if found else 0
