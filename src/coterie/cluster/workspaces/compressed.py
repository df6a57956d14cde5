"""Reads the content of compressed files in chunks."""

from __future__ import annotations

import bz2
import gzip
import lzma
import zipfile
import zlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import IO, Any

CHUNK_BYTES = 1 << 20
COMPRESSIONS: dict[bytes, Callable[[Path], Any]] = {
    b"\x1f\x8b": gzip.open,
    b"BZh": bz2.open,
    b"\xfd7zXZ": lzma.open,
}
UNREADABLE = (
    OSError,
    EOFError,
    RuntimeError,
    ValueError,
    zipfile.BadZipFile,
    zlib.error,
    lzma.LZMAError,
)


def unpack(path: Path) -> Iterator[bytes]:
    """Yield the compressed parts of a file, if it has any. This may raise `UNREADABLE`."""
    with path.open("rb") as file:
        start = file.read(8)
    for signature, open_compressed in COMPRESSIONS.items():
        if start.startswith(signature):
            with open_compressed(path) as unpacked:
                yield from read_chunks(unpacked)
    if start.startswith(b"PK"):
        with zipfile.ZipFile(path) as archive:
            for member in archive.infolist():
                if member.compress_type != zipfile.ZIP_STORED:
                    with archive.open(member) as unpacked:
                        yield from read_chunks(unpacked)


def read_chunks(file: IO[bytes]) -> Iterator[bytes]:
    while chunk := file.read(CHUNK_BYTES):
        yield chunk
