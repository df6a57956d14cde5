"""Identifies the files of a model by their content, whatever their paths and dates are."""

from __future__ import annotations

import functools
import hashlib
from collections.abc import Iterable
from pathlib import Path

DIGEST_PREFIX = "sha256:"
# A smaller file could be hashed and then rewritten within one tick of the file system's clock.
MIN_REMEMBERED_BYTES = 8 << 20


def file_digest(path: Path) -> bytes:
    """Return the SHA-256 of a file. A process reads a large file only once, unless it changes."""
    status = path.stat()
    if status.st_size < MIN_REMEMBERED_BYTES:
        return _read_digest(path)
    stamp = status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns
    return _remembered_digest(path.resolve(), stamp)


def joined_digest(digests: Iterable[bytes]) -> str:
    """Return one digest for those of several files."""
    return DIGEST_PREFIX + hashlib.sha256(b"".join(digests)).hexdigest()


@functools.lru_cache(maxsize=1024)
def _remembered_digest(path: Path, stamp: tuple[int, ...]) -> bytes:
    return _read_digest(path)


def _read_digest(path: Path) -> bytes:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").digest()
