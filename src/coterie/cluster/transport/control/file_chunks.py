"""Splits state files into messages, and joins them again."""

from __future__ import annotations

import io
from collections.abc import Iterator
from dataclasses import dataclass, field

from coterie.cluster.transport.control.messages import CHUNK_BYTES, StateChunk
from coterie.runs.checkpoints.file_data import FileData, blocks_of


def split_file(
    ticket: int, file: str, *buffers: FileData | memoryview, chunk_bytes: int = CHUNK_BYTES
) -> Iterator[StateChunk]:
    """Split a file, given as several buffers, into chunks of `chunk_bytes`.

    >>> [len(chunk.blob) for chunk in split_file(0, "model", b"head", bytes(CHUNK_BYTES))]
    [65536, 4]
    """
    num_chunks = max(1, -(-sum(map(len, buffers)) // chunk_bytes))
    blocks = (memoryview(block) for buffer in buffers for block in blocks_of(buffer) if len(block))
    rest: memoryview | None = None
    for index in range(num_chunks):
        parts = []
        space_bytes = chunk_bytes
        while space_bytes and (rest := rest or next(blocks, None)):
            parts.append(rest[:space_bytes])
            rest = rest[space_bytes:]
            space_bytes = space_bytes - len(parts[-1])
        blob = b"".join(parts)
        yield StateChunk(ticket=ticket, file=file, index=index, total=num_chunks, blob=blob)


@dataclass
class _PartialFile:
    """A file that grows by chunks, since joining gigabytes at once would stall for seconds."""

    data: io.BytesIO = field(default_factory=io.BytesIO)
    starts_bytes: list[int] = field(default_factory=list)  # the offset of each chunk in `data`
    # Chunks that arrived out of order, by index.
    early: dict[int, bytes] = field(default_factory=dict)

    def add(self, index: int, blob: bytes) -> None:
        """Add a chunk, or replace one that is sent again."""
        if index < len(self.starts_bytes):
            self.data.seek(self.starts_bytes[index])
            self.data.write(blob)
            return
        self.early[index] = blob
        while (following := self.early.pop(len(self.starts_bytes), None)) is not None:
            self.starts_bytes.append(self.data.seek(0, io.SEEK_END))
            self.data.write(following)


@dataclass
class FileAssembler:
    """Joins files from chunks that arrive in any order.

    Chunks with different totals belong to different files of the same name.
    """

    files: dict[str, bytes] = field(default_factory=dict)  # the complete ones
    _partial: dict[tuple[str, int], _PartialFile] = field(default_factory=dict)

    def add(self, chunk: StateChunk) -> None:
        """Add a chunk, and put its file into `files` once that is complete."""
        partial = self._partial.setdefault((chunk.file, chunk.total), _PartialFile())
        partial.add(chunk.index, chunk.blob)
        if len(partial.starts_bytes) == chunk.total:
            self.files[chunk.file] = partial.data.getvalue()  # shares its memory
            del self._partial[chunk.file, chunk.total]
