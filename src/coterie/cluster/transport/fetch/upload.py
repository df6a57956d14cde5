"""Sends the blocks of files that a machine has written, and assembles them on the run's machine.

Both ends compare each block with the hash that was offered, so no file mixes two versions. Scripts
and workspaces have their own offers, and their own rules for a file that two machines have written.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from coterie.cluster.transport.fetch.download import Block, list_blocks, request_ahead
from coterie.cluster.transport.fetch.files import FileInfo


@dataclass(frozen=True)
class Upload:
    """An upload of offered blocks from the files in a folder."""

    send_block: Callable[[Block, bytes], Future[bytes]]
    folder: Path

    def responses(self, blocks: Sequence[Block]) -> Iterator[Future[bytes]]:
        """Send the blocks, and yield a response for each. Wait for one before taking the next.

        If a file has changed since it was offered, or cannot be read, its remaining blocks are
        skipped. Their responses still succeed, so repeat the offer to learn what has arrived.
        """
        skipped_files: set[str] = set()

        def send(block: Block) -> Future[bytes]:
            if block.name not in skipped_files and (data := self._read(block)):
                return self.send_block(block, data)
            skipped_files.add(block.name)
            response = Future[bytes]()
            response.set_result(b"")
            return response

        return request_ahead(send, blocks)

    def _read(self, block: Block) -> bytes | None:
        with suppress(OSError):
            # Windows cannot replace an open file, so it is opened for each block.
            data = block.read(self.folder / block.name)
            if block.matches(data):
                return data
        return None


class IncomingFile:
    """A file that starts empty at `path`, and is assembled from verified blocks in any order."""

    def __init__(self, path: Path, info: FileInfo) -> None:
        self.path = path
        self.info = info
        self._missing = {block.number: block for block in list_blocks(path.name, info)}
        path.write_bytes(b"")

    @property
    def is_complete(self) -> bool:
        """Whether the file has exactly the offered content."""
        return not self._missing

    def add(self, number: int, data: bytes) -> bool:
        """Write a block if the file lacks it and it has the offered hash. Return whether it did."""
        block = self._missing.get(number)
        if block is None or not block.matches(data):
            return False
        block.write(self.path, data)
        del self._missing[number]
        return True
