"""Connects every pair of agents in a group, with keys that only those two agents know.

Each agent publishes an address and a new X25519 public key in the address store, which is
encrypted and open only to admitted agents. A connection starts with a token that is derived from
the pair's shared secret. The port closes as soon as the group is complete.
"""

from __future__ import annotations

import selectors
import socket
import time
from collections.abc import Mapping, Sequence
from contextlib import closing, suppress
from typing import NamedTuple

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from pydantic import BaseModel

from coterie.machine.addresses import dialable_host, is_wildcard, listen_on
from coterie.transport.data.peer_channel import PeerChannel

CONNECT_TIMEOUT_S = 60.0  # between agents that are all present
KEY_BYTES = TOKEN_BYTES = 32
MAX_STRANGERS = 32  # connections without a token, of which the oldest is closed first
# A direct message may be sent while a collective operation runs, so each has its own channels.
COLLECTIVE, DIRECT = "collective", "direct"


class Route(NamedTuple):
    """Identifies a channel by its purpose and the ranks at its ends."""

    purpose: str
    sender: int
    receiver: int


class Contact(BaseModel, frozen=True):
    """What an agent publishes so that the others can connect to it."""

    host: str
    port: int
    public_key: str
    encrypts: bool


def needs_encryption(first: Contact, second: Contact) -> bool:
    """Return whether either agent asks for encryption, and their traffic can leave the machine."""
    return (first.encrypts or second.encrypts) and first.host != second.host


class MeshListener:
    """An agent's port and private key while one group is formed."""

    def __init__(self, address: str, encrypts: bool, coordinator_host: str = "") -> None:
        self._coordinator_host = coordinator_host
        self._listener = listen_on(address, 0)
        self._listener.setblocking(False)
        self._private_key = X25519PrivateKey.generate()
        self.contact = Contact(
            host=address,
            port=self._listener.getsockname()[1],
            public_key=self._private_key.public_key().public_bytes_raw().hex(),
            encrypts=encrypts,
        )

    def connect(self, contacts: Sequence[Contact], rank: int) -> dict[Route, PeerChannel]:
        """Connect to the lower ranks, and accept the higher ones. Raise OSError on failure."""
        channels, awaited = {}, {}
        for peer, contact in enumerate(contacts):
            for route in _routes(rank, peer):
                token, key = self._secrets(contact, route)
                if peer > rank:
                    awaited[token] = route, key
                    continue
                connection = socket.create_connection(self._target(contact), CONNECT_TIMEOUT_S)
                channels[route] = PeerChannel(connection, key)
                connection.sendall(token)
        return channels | self._accept(awaited)

    def close(self) -> None:
        """Close the port. Channels stay open."""
        self._listener.close()

    def _target(self, contact: Contact) -> tuple[str, int]:
        if is_wildcard(contact.host):  # an agent on the coordinator's machine
            return dialable_host(self._coordinator_host), contact.port
        # The zone of a link-local IPv6 address names an interface of the machine that uses it.
        host, separator, _ = contact.host.partition("%")
        own_zone = self.contact.host.partition("%")[2]
        return f"{host}%{own_zone}" if separator and own_zone else host, contact.port

    def _secrets(self, contact: Contact, route: Route) -> tuple[bytes, bytes | None]:
        """Derive a channel's token, and its key if it is encrypted."""
        public_key = X25519PublicKey.from_public_bytes(bytes.fromhex(contact.public_key))
        label = f"coterie {route.purpose} {route.sender} {route.receiver}".encode()
        derivation = HKDF(SHA256(), TOKEN_BYTES + KEY_BYTES, salt=None, info=label)
        derived = derivation.derive(self._private_key.exchange(public_key))
        token, key = derived[:TOKEN_BYTES], derived[TOKEN_BYTES:]
        return token, key if needs_encryption(self.contact, contact) else None

    def _accept(
        self, awaited: Mapping[bytes, tuple[Route, bytes | None]]
    ) -> dict[Route, PeerChannel]:
        channels, missing = {}, dict(awaited)
        with closing(_Arrivals(self._listener, len(missing) + MAX_STRANGERS)) as arrivals:
            deadline_s = time.monotonic() + CONNECT_TIMEOUT_S
            while missing:
                connection, token = arrivals.next(deadline_s)
                if token in missing:
                    route, key = missing.pop(token)
                    channels[route] = PeerChannel(connection, key)
                else:
                    connection.close()
        return channels


def _routes(rank: int, peer: int) -> list[Route]:
    directions = ((rank, peer), (peer, rank)) if peer != rank else ()
    return [Route(purpose, *ends) for purpose in (COLLECTIVE, DIRECT) for ends in directions]


class _Arrivals:
    """Reads the tokens of new connections side by side, so that a silent one delays no other."""

    def __init__(self, listener: socket.socket, max_pending: int) -> None:
        self._listener, self._max_pending = listener, max_pending
        self._pending: dict[socket.socket, bytes] = {}
        self._selector = selectors.DefaultSelector()
        self._selector.register(listener, selectors.EVENT_READ, listener)

    def next(self, deadline_s: float) -> tuple[socket.socket, bytes]:
        """Return a connection and its token, which is incomplete if the connection has ended."""
        while (remaining_s := deadline_s - time.monotonic()) > 0:
            for ready, _ in self._selector.select(remaining_s):
                if ready.data is self._listener:
                    with suppress(BlockingIOError, ConnectionError):
                        self._add(self._listener.accept()[0])
                elif self._read(ready.data):
                    return self._remove(ready.data)
            if len(self._pending) > self._max_pending:
                return self._remove(next(iter(self._pending)))
        raise TimeoutError("an agent did not connect")

    def close(self) -> None:
        self._selector.close()
        for connection in self._pending:
            connection.close()

    def _add(self, connection: socket.socket) -> None:
        self._pending[connection] = b""
        self._selector.register(connection, selectors.EVENT_READ, connection)

    def _read(self, connection: socket.socket) -> bool:
        """Read more of a token, and return whether no more will come."""
        data = b""
        with suppress(OSError):
            data = connection.recv(TOKEN_BYTES - len(self._pending[connection]))
        self._pending[connection] += data
        return not data or len(self._pending[connection]) == TOKEN_BYTES

    def _remove(self, connection: socket.socket) -> tuple[socket.socket, bytes]:
        self._selector.unregister(connection)
        return connection, self._pending.pop(connection)
