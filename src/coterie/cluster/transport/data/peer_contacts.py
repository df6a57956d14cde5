"""Where a peer listens: its address and its key."""

from __future__ import annotations

from contextlib import suppress
from typing import NamedTuple

from coterie.machine.network.addresses import format_host_port, split_host_port

KEY_BYTES = 32


class Contact(NamedTuple):
    """A peer's public key, which identifies it, and the address on which it listens now.

    >>> contact = Contact("fd00::7", 7000, bytes(32))
    >>> Contact.parse(contact.text()) == contact
    True
    """

    host: str
    port: int
    key: bytes

    def text(self) -> str:
        """Format the contact as host:port#key."""
        return f"{format_host_port(self.host, self.port)}#{self.key.hex()}"

    @classmethod
    def parse(cls, text: str) -> Contact:
        """Parse host:port#key, or raise ValueError."""
        with suppress(ValueError):
            if len(key := bytes.fromhex(key_of(text))) == KEY_BYTES:
                return cls(*split_host_port(text), key)
        raise ValueError(f"{text!r:.120} is not a contact of the form host:port#key.")


def key_of(contact: str) -> str:
    """Return the part of a contact that stays the same when its peer moves."""
    return contact.partition("#")[2]
