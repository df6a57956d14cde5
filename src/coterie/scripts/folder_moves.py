"""Keeps a rank from overwriting a file whose folder a rank on another machine has renamed.

Scripts often save each checkpoint into `tmp`, which rank 0 then renames. On the other machines,
`tmp` still holds the previous shard, which may not have been sent yet. Ranks therefore list their
renames in the store of `torch.distributed`, which orders them without comparing clocks.
"""

from __future__ import annotations

import json
import os
import threading
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any

from coterie.runs.folder.written_files import Record, WrittenFiles, stamp_of, timestamp_ns

MAX_FOLLOWED_FILES = 10_000

Move = tuple[str, str]  # a folder and its new name, which is empty if it was deleted


def name_after(name: str, moves: Iterable[Move]) -> str:
    """Return the name that a file has after these moves, or "" if it has been deleted.

    >>> name_after("tmp/shard", [("tmp", "step-1"), ("tmp", "step-2"), ("step-1", "best")])
    'best/shard'
    """
    for folder, target in moves:
        if name.startswith(f"{folder}/"):
            name = target and target + name.removeprefix(folder)
    return name


class FolderMoves:
    """One rank's view of the folders that all ranks have renamed or deleted in this attempt."""

    def __init__(self, files: WrittenFiles, connect: Callable[[], Any], attempt: int) -> None:
        self._files = files
        self._store = cache(connect)
        self._key = f"moves/{attempt}"  # holds their number, and is the prefix of each one's key
        self._pid = os.getpid()  # A forked process cannot use the connection.
        self._began_ns = timestamp_ns()
        self._is_store_lost = False
        self._lock = threading.Lock()
        self._moves: list[Move] = []
        self._written: dict[str, int] = {}  # by name, the number of moves before the last write
        self._kept: list[Record] = []  # the earlier versions that this rank has moved
        self._new_folders: set[Path] = set()  # which were created for those versions

    def announce(self, folder: str, target: str) -> None:
        """Tell all ranks that this one is about to rename or delete a folder."""

        def publish() -> None:
            # If each machine renames its own folder, a kept version must not occupy the target.
            self._move_kept([(target, "")], in_use=folder)
            number = self._store().add(self._key, 1)
            self._store().set(f"{self._key}/{number - 1}", json.dumps([folder, target]))

        self._with_store(publish)

    def before_write(self, name: str) -> None:
        """Prepare for a new version of a file, by moving the present one after its folder."""
        if "/" in name and (name in self._written or len(self._written) < MAX_FOLLOWED_FILES):
            self._with_store(lambda: self._follow([name], in_use=name))

    def before_removal(self, names: Iterable[str]) -> None:
        """Move the files that would no longer be here if all machines shared a disk."""
        if written := [name for name in names if name in self._written]:
            self._with_store(lambda: self._follow(written, in_use=written[0]))

    def _with_store(self, action: Callable[[], None]) -> None:
        if self._pid == os.getpid() and not self._is_store_lost:
            with self._lock, suppress(OSError):
                try:
                    action()
                except RuntimeError:  # The script must still be able to save without its peers.
                    self._is_store_lost = True

    def _follow(self, names: list[str], in_use: str) -> None:
        numbers = range(len(self._moves), self._store().add(self._key, 0))
        if keys := [f"{self._key}/{number}" for number in numbers]:
            moves = [tuple(json.loads(each)) for each in self._store().multi_get(keys)]
            self._moves += moves
            self._move_kept(moves, in_use)
        for name in names:
            later_moves = self._moves[self._written.get(name, len(self._moves)) :]
            self._written[name] = len(self._moves)
            record = self._files.own(name)
            is_written_here = record and record.state == "finished" and not record.origin
            if record and is_written_here and name_after(name, later_moves) not in ("", name):
                self._keep(record, later_moves)

    def _move_kept(self, moves: list[Move], in_use: str) -> None:
        """Apply moves to the kept versions, so that those of deleted checkpoints take no space."""
        kept, self._kept = self._kept, []
        for record in kept:
            if name_after(record.name, moves) == record.name:
                self._kept.append(record)
            elif self._files.own(record.name) == record:
                self._keep(record, moves)
                for folder in Path(record.name).parents:
                    if folder in self._new_folders and not Path(in_use).is_relative_to(folder):
                        with suppress(OSError):  # It holds other files.
                            (self._files.project / folder).rmdir()

    def _keep(self, record: Record, moves: list[Move]) -> None:
        """Move a file to where these moves have taken it, or discard it if it has no place left."""
        files = self._files
        if (target := name_after(record.name, moves)) in ("", record.name):
            files.discard(record.name)
            return
        path = files.project / target
        is_inside = path.resolve() == path and path.is_relative_to(files.project)
        if not (is_inside and files.is_watched(target)):
            return
        # An older checkpoint's copy may be in the way. What this machine's ranks wrote must stay.
        older = files.own(target)
        if older and (older.origin or older.written_ns < self._began_ns):
            self._keep(older, moves)
        if not stamp_of(path):
            parents = Path(target).parents
            self._new_folders.update(each for each in parents if not stamp_of(files.project / each))
            self._kept.append(files.rename(record, target))
