"""Splits state files into messages, and joins them again."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field

from coterie.runs.file_data import FileData, blocks_of
from coterie.transport.control.messages import StateChunk

CHUNK_BYTES = 1 << 16  # a slow link sends it between two heartbeats


def split_file(ticket: int, file: str, *buffers: FileData | memoryview) -> Iterator[StateChunk]:
    """A file, given as several buffers, as chunks of at most 64 KiB.

    >>> [len(chunk.blob) for chunk in split_file(0, "model", b"head", bytes(CHUNK_BYTES))]
    [65536, 4]
    """
    num_chunks = max(1, -(-sum(map(len, buffers)) // CHUNK_BYTES))
    blocks = (memoryview(block) for buffer in buffers for block in blocks_of(buffer) if len(block))
    rest: memoryview | None = None
    for index in range(num_chunks):
        chunk = bytearray()
        while (space := CHUNK_BYTES - len(chunk)) and (rest := rest or next(blocks, None)):
            chunk += rest[:space]
            rest = rest[space:]
        blob = bytes(chunk)
        yield StateChunk(ticket=ticket, file=file, index=index, total=num_chunks, blob=blob)


@dataclass
class FileAssembler:
    """Joins files from chunks that arrive in any order.

    Chunks with different totals belong to different files of the same name.
    """

    files: dict[str, bytes] = field(default_factory=dict)  # the complete ones
    _chunks: dict[tuple[str, int], dict[int, bytes]] = field(default_factory=dict)

    def add(self, chunk: StateChunk) -> None:
        """Add a chunk; a complete file appears in `files`."""
        chunks = self._chunks.setdefault((chunk.file, chunk.total), {})
        chunks[chunk.index] = chunk.blob
        if len(chunks) == chunk.total:
            self.files[chunk.file] = b"".join(chunks[i] for i in range(chunk.total))
            del self._chunks[chunk.file, chunk.total]
