"""Writes a file completely or not at all."""

from __future__ import annotations

import os
import re
import secrets
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

RETRY_DELAYS_S = (0.01, 0.05, 0.2, 0.5, 1.0, 3.0)


@contextmanager
def atomic_write(path: Path, is_durable: bool = False, is_secret: bool = False) -> Iterator[Path]:
    """Yield a temporary path beside `path`, and rename it to `path` when the block ends.

    If the block raises an exception or deletes the temporary file, `path` is left as it was.
    Several processes may write the same path at once.

    Args:
        path: The file to create or replace.
        is_durable: Whether to wait until the file would survive a power failure.
        is_secret: Whether only the file's owner may read it.

    >>> import tempfile
    >>> with tempfile.TemporaryDirectory() as folder:
    ...     with atomic_write(Path(folder, "job.yaml")) as temporary:
    ...         _ = temporary.write_text("batch: 8")
    ...     os.listdir(folder)
    ['job.yaml']
    """
    temporary = path.with_name(f".{path.name}.{secrets.token_hex(4)}.partial")
    try:
        if is_secret:
            temporary.touch(mode=0o600, exist_ok=False)
        yield temporary
        if not temporary.exists():
            return
        if is_durable:
            with temporary.open("r+b") as file:
                os.fsync(file.fileno())
        replace_file(temporary, path)
        if is_durable:
            sync_folder(path.parent)
    finally:
        with suppress(OSError):
            temporary.unlink(missing_ok=True)


def is_temporary(path: str) -> bool:
    """Return whether a path names one of the temporary files that `atomic_write` creates.

    >>> is_temporary("out/.model.pt.5f3a9c01.partial"), is_temporary("out/.model.partial")
    (True, False)
    """
    return bool(re.fullmatch(r"\..+\.[0-9a-f]{8}\.partial", os.path.basename(path)))


def replace_file(
    source: Path, target: Path, rename: Callable[[Path, Path], None] | None = None
) -> None:
    """Rename a file or folder. Windows refuses while a reader or a virus scanner has it open."""
    rename = rename or os.replace
    for delay_s in RETRY_DELAYS_S if sys.platform == "win32" else ():
        with suppress(PermissionError):
            rename(source, target)
            return
        time.sleep(delay_s)
    rename(source, target)


def sync_folder(folder: Path) -> None:
    """Wait until the entries of a folder are on the disk."""
    if os.name == "nt":  # Windows cannot open folders, and its journal keeps renames
        return
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def start_writing(descriptor: int, start: int, num_bytes: int) -> None:
    """Have Linux start to write a part of a file to the disk. It keeps those pages in memory."""
    with suppress(AttributeError, OSError):
        os.posix_fadvise(descriptor, start, num_bytes, os.POSIX_FADV_DONTNEED)
