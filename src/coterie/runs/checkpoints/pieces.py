"""Divides files into pieces that are identified by their SHA-256, and joins them again.

No piece spans two tensors, so equal tensors give equal pieces in every file and on every agent.
"""

from __future__ import annotations

import io
import tempfile
import threading
import weakref
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from functools import partial
from itertools import accumulate, pairwise

PIECE_BYTES = 1 << 18
SLOT_BYTES = 1 << 14  # Smaller pieces stay in memory.


def piece_spans(part_sizes_bytes: Iterable[int]) -> list[range]:
    """Return the position of each piece in a file whose parts have these sizes.

    >>> piece_spans([8, 0, PIECE_BYTES + 1])
    [range(0, 8), range(8, 262152), range(262152, 262153)]
    """
    return [
        range(start, min(start + PIECE_BYTES, stop))
        for first, stop in pairwise([0, *accumulate(part_sizes_bytes)])
        for start in range(first, stop, PIECE_BYTES)
    ]


@dataclass(frozen=True, eq=False)
class Piece:
    """A piece that the coordinator has."""

    num_bytes: int
    read: Callable[[], bytes]


@dataclass(frozen=True)
class JoinedPieces:
    """A file that consists of pieces."""

    pieces: Sequence[Piece]

    def __len__(self) -> int:
        return sum(piece.num_bytes for piece in self.pieces)

    def blocks(self) -> Iterator[bytes]:
        """Iterate over the bytes in order."""
        return (piece.read() for piece in self.pieces)


class PieceSpool:
    """Keeps pieces in a temporary file, and reuses the space of those that are no longer needed."""

    def __init__(self) -> None:
        self._file: io.FileIO | None = None
        self._num_bytes = 0
        self._free_starts: defaultdict[int, list[int]] = defaultdict(list)  # by the slot's size
        self._lock = threading.Lock()  # Other threads read pieces to write checkpoints.

    def add(self, data: bytes) -> Piece:
        """Store a piece. It stays in memory if it is small or the disk is full."""
        if len(data) >= SLOT_BYTES:
            with self._lock, suppress(OSError):
                if (piece := self._write(data)) is not None:
                    return piece
        return Piece(len(data), lambda: data)

    def _write(self, data: bytes) -> Piece | None:
        if self._file is None:
            with ExitStack() as stack:
                self._file = stack.enter_context(tempfile.TemporaryFile(buffering=0))
                weakref.finalize(self, stack.pop_all().close)
        slot_bytes = len(data) + -len(data) % SLOT_BYTES
        free_starts = self._free_starts[slot_bytes]
        start = self._file.seek(free_starts.pop() if free_starts else self._num_bytes)
        if self._file.write(data) != len(data):
            return None
        self._num_bytes = max(self._num_bytes, start + slot_bytes)
        piece = Piece(len(data), partial(self._read, start, len(data)))
        weakref.finalize(piece, free_starts.append, start)
        return piece

    def _read(self, start: int, num_bytes: int) -> bytes:
        assert self._file is not None
        with self._lock:
            self._file.seek(start)
            return self._file.read(num_bytes)
