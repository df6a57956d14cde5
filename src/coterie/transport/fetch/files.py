"""Lists files by the hashes of their blocks, and serves the blocks of listed files.

A request names a hash and never a path, so it cannot reach a file that was not listed.
"""

from __future__ import annotations

import functools
import hashlib
import os
import shutil
from collections.abc import Mapping
from pathlib import Path, PurePath
from typing import Annotated

from pydantic import AfterValidator, BaseModel, NonNegativeInt, model_validator

from coterie.machine.atomic_file import atomic_write
from coterie.transport.fetch.endpoint import FetchError

BLOCK_BYTES = 1 << 20


class FileInfo(BaseModel, frozen=True):
    """The size of a file, and the SHA-256 of each of its blocks."""

    num_bytes: NonNegativeInt = 0
    blocks: tuple[str, ...] = ()

    @model_validator(mode="after")
    def _check_count(self) -> FileInfo:
        if len(self.blocks) != -(-self.num_bytes // BLOCK_BYTES):
            raise ValueError("the number of blocks does not fit the size")
        return self

    def block_bytes(self, index: int) -> int:
        """Return the size of a block. The last one may be shorter than the others."""
        return min(BLOCK_BYTES, self.num_bytes - index * BLOCK_BYTES)


def _check_name(name: str) -> str:
    path = PurePath(name)
    is_stream = os.name == "nt" and ":" in name
    if name[:1] in ("", ".") or path.anchor or ".." in path.parts or "\0" in name or is_stream:
        raise ValueError(f"{name!r:.80} is not the name of a file inside a folder")
    return name


Listing = dict[Annotated[str, AfterValidator(_check_name)], FileInfo]


def describe(path: Path) -> FileInfo:
    """Hash a file, unless this process has hashed it since it last changed."""
    status = path.stat()
    return _describe(path, status.st_size, (status.st_ino, status.st_mtime_ns))


@functools.lru_cache(maxsize=256)
def _describe(path: Path, num_bytes: int, version: object) -> FileInfo:
    with path.open("rb") as file:  # An event log may grow meanwhile.
        blocks = (file.read(min(BLOCK_BYTES, rest)) for rest in range(num_bytes, 0, -BLOCK_BYTES))
        return FileInfo(num_bytes=num_bytes, blocks=tuple(map(block_hash, blocks)))


def block_hash(block: bytes | bytearray | memoryview) -> str:
    """Return the name under which a block is listed and requested."""
    return hashlib.sha256(block).hexdigest()


def read_block(path: Path, index: int, num_bytes: int) -> bytes:
    """Read one block of a file."""
    with path.open("rb") as file:
        file.seek(index * BLOCK_BYTES)
        return file.read(num_bytes)


def link_or_copy(source: Path, target: Path) -> None:
    """Create a hard link to a file, or copy it if the file system does not allow that."""
    target.parent.mkdir(parents=True, exist_ok=True)
    with atomic_write(target) as partial:
        try:
            os.link(source.resolve(), partial)
        except OSError:
            shutil.copyfile(source, partial)


class BlockServer:
    """Responds to requests for the blocks of the files that it has listed."""

    def __init__(self) -> None:
        self._places: dict[bytes, tuple[Path, int, int]] = {}

    def add(self, paths: Mapping[str, Path]) -> Listing:
        """Start serving files, and return their listing."""
        listing = {name: describe(path) for name, path in paths.items()}
        for name, info in listing.items():
            for index, block in enumerate(info.blocks):
                self._places[block.encode()] = paths[name], index, info.block_bytes(index)
        return listing

    def respond(self, agent: str, block: bytes) -> bytes:
        """Return the block that has this hash."""
        try:
            return read_block(*self._places[block])
        except (KeyError, OSError):
            raise FetchError("The run no longer has a requested file. Join again.") from None
