"""Brings listed files into a folder, and requests only the blocks that this machine lacks.

A file gets its name once all its blocks are verified. It is never modified afterwards, so it can be
shared through hard links. Only one download may use a folder at a time.
"""

from __future__ import annotations

import os
import shutil
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple, Protocol

from coterie.cluster.transport.fetch.endpoint import FetchError
from coterie.cluster.transport.fetch.files import (
    BLOCK_BYTES,
    FileInfo,
    Listing,
    block_hash,
    describe,
    link_or_copy,
)
from coterie.cluster.transport.fetch.progress import TransferProgress, check_free_space
from coterie.errors import JobError
from coterie.machine.files.atomic_file import replace_file
from coterie.machine.files.byte_ranges import ByteRange

# The open requests bound the memory of both machines. Many small files share one round trip.
MAX_OPEN_BYTES = 16 << 20
MAX_OPEN_REQUESTS = 1024
PARTIAL_FOLDER = ".partial"


class Block(NamedTuple):
    """One block of a listed file."""

    name: str
    number: int
    num_bytes: int
    sha256: str
    local_file: Path | None = None  # another file that has this block at the same position

    def matches(self, data: bytes) -> bool:
        """Return whether these bytes are the listed content of the block."""
        return len(data) == self.num_bytes and block_hash(data) == self.sha256

    def read(self, path: Path) -> bytes:
        """Return what a file has at the block's position, without verifying it."""
        return ByteRange(path, self.number * BLOCK_BYTES, self.num_bytes).read()

    def write(self, path: Path, data: bytes) -> None:
        """Write verified bytes into an existing file, at the block's position."""
        with path.open("r+b") as file:
            file.seek(self.number * BLOCK_BYTES)
            file.write(data)


def list_blocks(name: str, info: FileInfo) -> list[Block]:
    """Return the blocks of a listed file in their order."""
    return [
        Block(name, number, info.block_bytes(number), sha256)
        for number, sha256 in enumerate(info.blocks)
    ]


class Peers(Protocol):
    """The other machines that download the same files."""

    def receive(self, blocks: Sequence[Block]) -> Iterator[bytes]: ...

    def mark_stored(self, block: Block) -> None: ...


@dataclass(frozen=True)
class Download:
    """A resumable, verified download of files from the run into a folder."""

    request_block: Callable[[bytes], Future[bytes]]
    folder: Path
    what: str
    disk_remedy: str
    similar_files: Callable[[str], Iterable[Path]] = lambda name: ()
    shows_progress: bool = True
    peers: Peers | None = None

    def run(self, listing: Listing) -> None:
        """Download the missing files. Raise JobError on a disk error, or else FetchError."""
        try:
            (self.folder / PARTIAL_FOLDER).mkdir(parents=True, exist_ok=True)
            names = [name for name in listing if _content(self.folder / name) != listing[name]]
            blocks = [block for name in names for block in self._prepare(name, listing[name])]
            num_bytes = sum(block.num_bytes for block in blocks)
            check_free_space(self.folder, num_bytes, self.what, self.disk_remedy)
            num_missing = Counter(block.name for block in blocks)
            for name in names:
                if not num_missing[name]:
                    self._finish(name, listing[name])
            for block, data in self._read(blocks):
                self._write(block, data)
                if self.peers:
                    self.peers.mark_stored(block)
                num_missing[block.name] -= 1
                if not num_missing[block.name]:
                    self._finish(block.name, listing[block.name])
            shutil.rmtree(self.folder / PARTIAL_FOLDER)
        except OSError as error:
            raise JobError(
                f"Cannot store {self.what} in {self.folder}: {error.strerror or error}. "
                f"{self.disk_remedy}"
            ) from error

    def _partial(self, name: str) -> Path:
        return partial_file(self.folder, name)

    def _prepare(self, name: str, info: FileInfo) -> list[Block]:
        """Return the blocks that a file lacks. An identical local file is linked instead."""
        local: dict[tuple[int, str], Path] = {}
        for path in self.similar_files(name):
            if (content := _content(path)) == info:
                link_or_copy(path, self.folder / name)
                self._partial(name).unlink(missing_ok=True)
                return []
            local |= dict.fromkeys(enumerate(content.blocks if content else ()), path)
        self._partial(name).touch()
        present = set(enumerate(describe(self._partial(name)).blocks))
        return [
            block._replace(local_file=local.get((block.number, block.sha256)))
            for block in list_blocks(name, info)
            if (block.number, block.sha256) not in present
        ]

    def _read(self, blocks: Sequence[Block]) -> Iterator[tuple[Block, bytes]]:
        for block in blocks:
            if path := block.local_file:
                yield block, block.read(path)
        remote = [block for block in blocks if not block.local_file]
        num_bytes = sum(block.num_bytes for block in remote)
        progress = TransferProgress(self.what, num_bytes) if self.shows_progress else None
        for data, block in zip(self._receive(remote), remote, strict=True):
            yield block, data
            if progress:
                progress.add(block.num_bytes)

    def _receive(self, blocks: Sequence[Block]) -> Iterator[bytes]:
        rest = deque(blocks)
        for data in self.peers.receive(blocks) if self.peers else ():
            rest.popleft()
            yield data
        for response in request_ahead(lambda each: self.request_block(each.sha256.encode()), rest):
            yield response.result()

    def _write(self, block: Block, data: bytes) -> None:
        if not block.matches(data):
            raise FetchError(
                f"The file {block.name} of {self.what} does not match its SHA-256. Make sure that "
                "nothing modifies it on the run's machine, and join again."
            )
        block.write(self._partial(block.name), data)

    def _finish(self, name: str, info: FileInfo) -> None:
        if not self._partial(name).exists():  # It was linked.
            return
        with self._partial(name).open("r+b") as file:
            file.truncate(info.num_bytes)
            os.fsync(file.fileno())
        (self.folder / name).parent.mkdir(parents=True, exist_ok=True)
        replace_file(self._partial(name), self.folder / name)


def partial_file(folder: Path, name: str) -> Path:
    """Return where a download keeps a file until it is complete."""
    return folder / PARTIAL_FOLDER / block_hash(name.encode())[:32]


def request_ahead(
    request: Callable[[Block], Future[bytes]], blocks: Sequence[Block]
) -> Iterator[Future[bytes]]:
    """Yield the response for each block, while the next blocks are already requested."""
    waiting = deque(blocks)
    responses = deque[Future[bytes]]()
    open_bytes = 0
    for block in blocks:
        while waiting and open_bytes < MAX_OPEN_BYTES and len(responses) < MAX_OPEN_REQUESTS:
            open_bytes += waiting[0].num_bytes
            responses.append(request(waiting.popleft()))
        yield responses.popleft()
        open_bytes -= block.num_bytes


def _content(path: Path) -> FileInfo | None:
    return describe(path) if path.is_file() else None
