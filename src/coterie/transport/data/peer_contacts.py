"""Where a peer listens: its contact for other machines, and its socket file for this one."""

from __future__ import annotations

import os
import socket
import stat
import sys
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from coterie.machine.addresses import format_host_port, split_host_port

KEY_BYTES = 32
MAX_PATH_BYTES = 100  # of a Unix socket on any system
STALE_AFTER_S = 3600.0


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


def local_path(key: bytes) -> Path | None:
    """Return the socket file for a key, or None if this system has no safe place for one.

    Only this user can enter the folder, so whoever connects through it is a process of this user
    on this machine. Each network namespace counts as a machine.
    """
    if sys.platform == "win32":
        return None
    namespace = 0
    with suppress(OSError):
        namespace = Path("/proc/self/ns/net").stat().st_ino
    for parent in (tempfile.gettempdir(), "/tmp"):
        folder = Path(parent, f"coterie-peers-{os.getuid()}")
        path = folder / f"{namespace:x}-{key[:12].hex()}"
        if len(bytes(path)) <= MAX_PATH_BYTES and _make_private(folder):
            return path
    return None


def is_listening(path: Path) -> bool:
    """Return whether a process of this machine listens on a socket file."""
    try:
        with socket.socket(socket.AF_UNIX) as probe:
            probe.setblocking(False)
            probe.connect(str(path))
    except OSError as error:
        return isinstance(error, BlockingIOError)  # Its queue of connections is full.
    return True


def remove_stale_files(new_path: Path) -> None:
    """Delete the socket files that killed processes have left beside a new one."""
    stale_before_s = new_path.stat().st_mtime - STALE_AFTER_S
    for path in new_path.parent.iterdir():
        with suppress(OSError):
            if path.stat().st_mtime < stale_before_s and not is_listening(path):
                path.unlink()


def _make_private(folder: Path) -> bool:
    try:
        folder.mkdir(mode=0o700, exist_ok=True)
        status = folder.lstat()
    except OSError:
        return False
    is_own = stat.S_ISDIR(status.st_mode) and status.st_uid == os.getuid()
    return is_own and not status.st_mode & 0o077
