"""Tells the agents in one folder which paths belong to a checkpoint that is still being written.

The writer lists them in a file that it keeps locked, so the list ends with a killed writer too.
"""

from __future__ import annotations

import json
import os
import time
from contextlib import suppress
from pathlib import Path

from coterie.machine.files.file_locks import lock
from coterie.runs.folder.written_files import SAVING_FILE, WrittenFiles, stamp_of

POLL_S = 0.1
NUM_LOCK_ATTEMPTS = 10  # A reader holds the lock for a moment, and another writer for longer.
MAX_SILENCE_S = 600.0  # after which a reader no longer waits for a writer that changes nothing


class SavedPaths:
    """The list of one writer. It stays empty if the disk is full or another agent is saving."""

    def __init__(self, files: WrittenFiles) -> None:
        self.paths: set[str] = set()
        self._descriptor: int | None = None
        with suppress(OSError):
            files.folder.mkdir(parents=True, exist_ok=True)
            descriptor = os.open(files.folder / SAVING_FILE, os.O_RDWR | os.O_CREAT, 0o644)
            for _ in range(NUM_LOCK_ATTEMPTS):
                if lock(descriptor):
                    self._descriptor = descriptor
                    os.ftruncate(descriptor, 0)
                    return
                time.sleep(POLL_S / NUM_LOCK_ATTEMPTS)
            os.close(descriptor)

    def add(self, path: str) -> None:
        """Add a file or folder that is about to be written."""
        self.paths.add(path)
        if self._descriptor is not None:
            with suppress(OSError):
                os.write(self._descriptor, f"{json.dumps(path)}\n".encode())

    def close(self) -> None:
        """Declare the checkpoint complete."""
        if self._descriptor is not None:
            with suppress(OSError):  # A child that was forked meanwhile still holds the lock.
                os.ftruncate(self._descriptor, 0)
            os.close(self._descriptor)


def paths_being_saved(files: WrittenFiles) -> list[Path]:
    """Return the files and folders of the checkpoint that a living process is writing."""
    path = files.folder / SAVING_FILE
    if stamp_of(path).partition(" ")[0] in ("", "0"):
        return []
    with suppress(OSError, ValueError), path.open("rb") as file:
        if not lock(file.fileno(), is_shared=True):
            return [Path(json.loads(line)) for line in file.read().split(b"\n")[:-1]]
    return []


def await_checkpoint(files: WrittenFiles, accessed: str) -> None:
    """Wait while a path is part of a checkpoint that is being written, or a folder above one."""
    stamps: list[str] = []
    changed_s = time.monotonic()
    while saved := paths_being_saved(files):
        path = Path(os.path.realpath(accessed))
        if not any(each.is_relative_to(path) or each == path.parent for each in saved):
            return
        if stamps != (stamps := [*map(stamp_of, saved)]):
            changed_s = time.monotonic()
        elif time.monotonic() > changed_s + MAX_SILENCE_S:
            return
        time.sleep(POLL_S)
