"""Files that local agents write into the run folder, and that the coordinator links into place.

An agent identifies such a file by a random token. Only the coordinator decides where it belongs.
"""

from __future__ import annotations

import re
import shutil
import time
import weakref
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from coterie.machine.files.atomic_file import start_writing
from coterie.runs.checkpoints.file_data import BLOCK_BYTES

STAGING_FOLDER = ".incoming"
TOKEN_PATTERN = r"^[0-9a-f]{32}$"
WRITE_BYTES = 8 << 20


class StagedFile:
    """A complete file in the staging folder."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._num_bytes = path.stat().st_size

    def __len__(self) -> int:
        return self._num_bytes

    def blocks(self) -> Iterator[bytes]:
        """Yield the bytes in order."""
        with self.path.open("rb", buffering=0) as file:
            while block := file.read(BLOCK_BYTES):
                yield block

    def read(self, span: range) -> bytes:
        """Return a span of the bytes."""
        with self.path.open("rb") as file:
            file.seek(span.start)
            return file.read(len(span))


def stage(folder: Path, token: str, blocks: Iterable[bytes | memoryview]) -> StagedFile | None:
    """Write a file into the staging folder, or return None if that fails."""
    try:
        folder.mkdir(exist_ok=True)
        write_blocks(folder / token, blocks)
        return StagedFile(folder / token)
    except OSError:
        _remove(folder / token)
        return None


def write_blocks(path: Path, blocks: Iterable[bytes | memoryview]) -> None:
    """Write a file. The disk starts at once, so that a later `fsync` has little left to do."""
    start = 0
    with path.open("wb") as file:
        for block in (memoryview(each) for each in blocks):
            for offset in range(0, len(block), WRITE_BYTES):
                file.write(block[offset : offset + WRITE_BYTES])
                if (stop := file.tell()) >= start + WRITE_BYTES:
                    start_writing(file.fileno(), start, stop - start)
                    start = stop


def adopt(folder: Path, token: str) -> StagedFile | None:
    """Return a staged file that is deleted with its last reference, or None if it is missing."""
    if not re.fullmatch(TOKEN_PATTERN, token):
        return None
    try:
        file = StagedFile(folder / token)
    except OSError:
        return None
    weakref.finalize(file, _remove, file.path)
    return file


def is_staging(run_folder: Path, within_s: float) -> bool:
    """Return whether an agent has recently written to a staged file."""
    with suppress(OSError):
        paths = (run_folder / STAGING_FOLDER).iterdir()
        return any(abs(time.time() - path.stat().st_mtime) < within_s for path in paths)
    return False


def clear_staging_folder(run_folder: Path) -> None:
    """Remove all staged files of a run."""
    shutil.rmtree(run_folder / STAGING_FOLDER, ignore_errors=True)


@contextmanager
def cleared_staging_folder(run_folder: Path, is_in_use: bool) -> Iterator[None]:
    """Remove the files that killed processes have staged, after a block and before it.

    The folder `is_in_use` at first if the agents have survived an earlier coordinator.
    """
    if not is_in_use:
        clear_staging_folder(run_folder)
    try:
        yield
    finally:
        clear_staging_folder(run_folder)


def _remove(path: Path) -> None:
    with suppress(OSError):
        path.unlink()
