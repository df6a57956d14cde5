"""Identifies this machine by a lasting key, which no name, address or boot ID influences.

Half of the key is in the user's home, and half on the machine's own disk. Machines that share a
home folder differ in the second half, and containers that share neither differ in both.
"""

from __future__ import annotations

import functools
import hashlib
import os
import secrets
import stat
import tempfile
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

KEY_FILE = "machine.key"
KEY_BYTES = 32
# This tells apart virtual machines that were cloned with their keys, but only root can read it.
HARDWARE_ID = Path("/sys/class/dmi/id/product_uuid")


def config_folder() -> Path:
    """Return the folder for this user's keys and pairings."""
    return Path(os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config", "coterie")


@functools.cache
def machine_id() -> str:
    """Return the public fingerprint of this machine's key, which is created on first use."""
    homes = []
    with suppress(RuntimeError):  # The user has no home.
        homes.append(config_folder())
    disks = [Path("/var/tmp")] if os.name == "posix" else []
    with suppress(OSError):  # No temporary folder is writable.
        disks.append(Path(tempfile.gettempdir()))
    disks += [Path("/dev/shm")] if os.name == "posix" else []  # for read-only containers
    return fingerprint(homes, [disk / f"coterie-machine-{user_id()}" for disk in disks])


def fingerprint(homes: Iterable[Path], disks: Iterable[Path], hardware: Path = HARDWARE_ID) -> str:
    """Combine the first usable key of each kind of folder.

    Without a writable disk, the result lasts only as long as the process. Two machines must never
    look like one, whereas one that looks like two only loses some optimisations.
    """
    parts = [_first_key(homes), _first_key(disks) or secrets.token_bytes(KEY_BYTES)]
    with suppress(OSError):
        parts.append(hardware.read_bytes())
    return hashlib.sha256(b"\0".join(parts)).hexdigest()[:16]


def _first_key(folders: Iterable[Path]) -> bytes:
    for folder in folders:
        with suppress(OSError):
            return _read_or_create(folder)
    return b""


def _read_or_create(folder: Path) -> bytes:
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    found = folder.lstat()
    is_shared = os.name == "posix" and folder.parent.stat().st_mode & stat.S_IWOTH
    if is_shared and (found.st_uid != user_id() or not stat.S_ISDIR(found.st_mode)):
        raise PermissionError(f"Another user has created {folder}.")
    path = folder / KEY_FILE
    if not path.exists():
        _create(path)
    with suppress(OSError):  # Systems delete temporary files that look unused.
        os.utime(path)
    if len(key := path.read_bytes()) != 2 * KEY_BYTES:
        raise OSError(f"{path} is damaged.")
    return key


def _create(path: Path) -> None:
    """Publish a complete key with a link, which fails if another process was faster."""
    descriptor, draft = tempfile.mkstemp(dir=path.parent)
    try:
        with os.fdopen(descriptor, "w") as file:
            file.write(secrets.token_hex(KEY_BYTES))
            file.flush()
            os.fsync(descriptor)
        with suppress(FileExistsError):
            os.link(draft, path)
    finally:
        os.unlink(draft)


def user_id() -> int:
    """Return the number of this process's user, or 0 on Windows."""
    return os.getuid() if hasattr(os, "getuid") else 0
