"""Unix sockets, through which a user's processes on one machine talk and pass open files."""

from __future__ import annotations

import os
import socket
import stat
import sys
import tempfile
from contextlib import suppress
from pathlib import Path

MAX_PATH_BYTES = 100  # of a Unix socket on any system
STALE_AFTER_S = 3600.0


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


def local_socket() -> socket.socket:
    """Return a new socket for a path from `local_path`."""
    return socket.socket(socket.AF_UNIX)


def send_descriptor(connection: socket.socket, descriptor: int) -> None:
    """Pass an open file to the other end."""
    socket.send_fds(connection, [b"1"], [descriptor])


def receive_descriptor(connection: socket.socket) -> int | None:
    """Return the file that the other end has passed, or None if it has closed the connection."""
    return next(iter(socket.recv_fds(connection, 1, 1)[1]), None)


def is_listening(path: Path) -> bool:
    """Return whether a process of this machine listens on a socket file."""
    try:
        with local_socket() as probe:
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
