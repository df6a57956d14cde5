"""Lists files by the hashes of their blocks, and serves the blocks of listed files.

A listed file is a file on the disk, or is composed of byte ranges, such as some tensors of a model.
A request names a hash and never a path or a position, so it can only reach listed bytes.
"""

from __future__ import annotations

import functools
import hashlib
import os
import shutil
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Annotated

from pydantic import AfterValidator, BaseModel, NonNegativeInt, model_validator

from coterie.cluster.transport.fetch.endpoint import FetchError
from coterie.machine.files.atomic_file import atomic_write
from coterie.machine.files.byte_ranges import ByteRange, read_ranges, split_ranges
from coterie.machine.files.file_names import stays_in_folder
from coterie.machine.files.shared_reads import open_shared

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


def check_name(name: str) -> str:
    """Return the name of a file inside a folder, or raise ValueError for any other."""
    if name.startswith(".") or not stays_in_folder(name):
        raise ValueError(f"{name!r:.80} is not the name of a file inside a folder")
    return name


Listing = dict[Annotated[str, AfterValidator(check_name)], FileInfo]


def describe(path: Path) -> FileInfo:
    """Hash a file, unless this process has hashed it since it last changed."""
    status = path.stat()
    return _describe(path, status.st_size, (status.st_ino, status.st_mtime_ns))


@functools.lru_cache(maxsize=256)
def _describe(path: Path, num_bytes: int, version: object) -> FileInfo:
    with open_shared(path) as file:  # An event log may grow meanwhile.
        blocks = (file.read(min(BLOCK_BYTES, rest)) for rest in range(num_bytes, 0, -BLOCK_BYTES))
        return FileInfo(num_bytes=num_bytes, blocks=tuple(map(block_hash, blocks)))


def block_hash(block: bytes | bytearray | memoryview) -> str:
    """Return the name under which a block is listed and requested."""
    return hashlib.sha256(block).hexdigest()


def extends(longer: Path, shorter: Path) -> bool:
    """Return whether a file begins with the whole content of another."""
    with longer.open("rb") as first, shorter.open("rb") as second:
        blocks = iter(lambda: second.read(BLOCK_BYTES), b"")
        return all(first.read(len(block)) == block for block in blocks)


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
        self._blocks: dict[bytes, list[ByteRange]] = {}

    def add(self, paths: Mapping[str, Path]) -> Listing:
        """Start serving files, and return their listing."""
        listing = {name: describe(path) for name, path in paths.items()}
        for name, info in listing.items():
            self.add_described(paths[name], info)
        return listing

    def add_described(self, path: Path, info: FileInfo) -> None:
        """Start serving a file that has been hashed already."""
        blocks = split_ranges([ByteRange(path, 0, info.num_bytes)], BLOCK_BYTES)
        self._blocks.update(zip(map(str.encode, info.blocks), blocks, strict=True))

    def add_ranges(self, ranges: Sequence[ByteRange]) -> FileInfo:
        """Start serving a file that consists of these ranges, and describe it."""
        blocks = split_ranges(ranges, BLOCK_BYTES)
        hashes = tuple(block_hash(read_ranges(block)) for block in blocks)
        self._blocks.update(zip(map(str.encode, hashes), blocks, strict=True))
        return FileInfo(num_bytes=sum(each.num_bytes for each in ranges), blocks=hashes)

    def respond(self, agent: str, block: bytes) -> bytes:
        """Return the block that has this hash."""
        try:
            return read_ranges(self._blocks[block])
        except KeyError, OSError:
            raise FetchError("The run no longer has a requested file. Join again.") from None


class Offers:
    """The blocks that one agent may request at present."""

    def __init__(self) -> None:
        self._servers: list[BlockServer] = []

    @contextmanager
    def open(self) -> Iterator[BlockServer]:
        """Yield a server whose files are offered until the context exits."""
        self._servers.append(server := BlockServer())
        try:
            yield server
        finally:
            self._servers.remove(server)

    def respond(self, agent: str, block: bytes) -> bytes:
        """Return the offered block that has this hash."""
        for server in self._servers.copy():
            with suppress(FetchError):
                return server.respond(agent, block)
        raise FetchError("The run does not offer the requested weights. Join again.")
