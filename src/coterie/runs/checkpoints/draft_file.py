"""Writes the pieces of a file as they arrive, so that the disk works during the upload."""

from __future__ import annotations

import os
import secrets
from collections import defaultdict
from collections.abc import Sequence
from concurrent.futures import Executor
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from coterie.runs.checkpoints.pieces import JoinedPieces, Piece
from coterie.runs.checkpoints.staged_files import StagedFile, adopt, stage

SYNC_BYTES = 32 << 20


class DraftFile:
    """A staged file that one thread fills with pieces, which are given by digest and size."""

    def __init__(self, folder: Path, ids: Sequence[tuple[str, int]], thread: Executor) -> None:
        self._thread = thread
        self._unsynced_bytes = 0
        self._starts = defaultdict[tuple[str, int], list[int]](list)  # of unwritten pieces
        start = 0
        for piece_id in ids:
            self._starts[piece_id].append(start)
            start += piece_id[1]
        stage(folder, token := secrets.token_hex(16), [])
        self._file = adopt(folder, token)

    def add(self, piece_id: tuple[str, int], piece: Piece) -> None:
        """Have a piece written to all its positions."""
        self._thread.submit(self._write, piece_id, piece)

    def finish(self) -> StagedFile | None:
        """Wait for the writes, and return the file unless one of them has failed."""
        self._thread.submit(lambda: None).result()
        with suppress(OSError):
            if self._file is not None and not self._starts:
                return StagedFile(self._file.path)
        return None

    def _write(self, piece_id: tuple[str, int], piece: Piece) -> None:
        if self._file is None:
            return
        try:
            data = piece.read()
            with self._file.path.open("r+b") as file:
                for start in self._starts[piece_id]:
                    file.seek(start)
                    self._unsynced_bytes += file.write(data)
                if self._unsynced_bytes >= SYNC_BYTES:
                    os.fsync(file.fileno())
                    self._unsynced_bytes = 0
            del self._starts[piece_id]
        except OSError:
            self._file = None  # The file is written again from its pieces, which reports the error.


@dataclass(frozen=True)
class UploadedFile(JoinedPieces):
    """A file whose pieces have all arrived, and may already be written."""

    draft: DraftFile | None = None
