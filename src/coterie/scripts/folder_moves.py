"""Applies the folder renames of ranks on other machines to this machine's files.

Scripts often save each checkpoint into `tmp`, which rank 0 then renames. On the other machines,
`tmp` still holds the previous shards, which may not have been sent yet. Ranks therefore list their
renames in the store of `torch.distributed`, and read that list before each write. A file that is
older than the moment when its machine learned of a rename thus belongs to the renamed folder.
"""

from __future__ import annotations

import io
import json
import os
import threading
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, nullcontext, suppress
from functools import cache
from pathlib import Path
from typing import Any

from filelock import FileLock
from pydantic import BaseModel

from coterie.runs.folder.written_files import (
    MOVES_FOLDER,
    Record,
    WrittenFiles,
    stamp_of,
    timestamp_ns,
)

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


class _MachineState(BaseModel):
    """The state that the ranks of one machine share through a file."""

    attempt: str
    learned: list[tuple[int, Move]] = []  # each with the time at which it became known here
    own: set[Move] = set()  # made by ranks here, and therefore not applied a second time
    kept: dict[str, str] = {}  # the versions of the files that were moved, by their new names
    created: set[str] = set()  # the folders that were created for those files
    vacated: set[str] = set()  # the folders that those files have left

    def moves_after(self, time_ns: int) -> list[Move]:
        return [move for at_ns, move in self.learned if at_ns > time_ns and move not in self.own]


class FolderMoves:
    """Exchanges one rank's renames of folders with the other ranks of its attempt."""

    def __init__(self, files: WrittenFiles, connect: Callable[[], Any], attempt: str) -> None:
        self._files = files
        self._store = cache(connect)
        self._state = _MachineState(attempt=attempt)
        self._key = f"moves/{attempt}"  # of the counter of moves, and the prefix of their keys
        self._pid = os.getpid()  # A forked process cannot use the connection.
        self._is_store_lost = False
        self._lock = threading.Lock()
        self._busy_thread = 0  # which holds the lock, and must not wait for it in a signal handler
        self.waiting: Callable[[], AbstractContextManager[None]] = nullcontext
        self._last_step_ns = 0
        self._searched: set[str] = set()  # the renamed folders that were emptied since that step

    def note_step(self) -> None:
        """Note a training step, which separates the files of one checkpoint from the next one's."""
        self._last_step_ns, self._searched = timestamp_ns(), set()

    def announce(self, folder: str, target: str) -> None:
        """Tell all ranks that this one is about to rename or delete a folder."""

        def publish() -> None:
            if target and (folder, target) in self._state.moves_after(0):
                # Each machine renames its own folder, so the files have left it too early.
                self._move_kept([(target, folder)], in_use=folder)
                for name in [each for each in self._state.kept if folder in _parents(each)]:
                    del self._state.kept[name]
            self._state.own.add((folder, target))
            number = self._store().add(self._key, 1) - 1
            self._store().set(f"{self._key}/{number}", json.dumps([folder, target]))

        self._take_turn(folder, publish)

    def before_change(self, name: str, destroys: bool = False, makes_folder: bool = False) -> None:
        """Apply other machines' renames of the folders around a path, before the script changes it.

        Another machine may have renamed a folder that this one is still filling, such as its copy
        of a dataset. Files therefore stay until a step has passed or the change `destroys` them.
        """

        def follow() -> None:
            places = {name, *_parents(name)}
            renamed = {folder for folder, target in self._state.moves_after(0) if target}
            for folder in (renamed & places) - self._searched:
                self._searched.add(folder)
                self._follow_older(folder, self._last_step_ns)
            if destroys and renamed:
                self._follow_older(name, timestamp_ns())
            if makes_folder and name in self._state.vacated:
                self._files.remove_empty_folders(name)
            self._state.vacated -= places

        if name and ("/" in name or os.path.isdir(self._files.project / name)):
            self._take_turn(name, follow)

    def _take_turn(self, name: str, action: Callable[[], None]) -> None:
        """Learn the newest moves and run an action, while this machine's other ranks wait."""
        thread = threading.get_ident()
        if self._pid != os.getpid() or self._is_store_lost or self._busy_thread == thread:
            return
        path = self._files.folder / MOVES_FOLDER / self._state.attempt
        with self._lock, suppress(OSError, ValueError, RuntimeError), FileLock(f"{path}.lock"):
            with suppress(FileNotFoundError):
                self._state = _MachineState.model_validate_json(path.read_bytes())
            try:
                self._busy_thread = thread
                self._learn(name)
                action()
            except RuntimeError:  # The script must still be able to save without its peers.
                self._is_store_lost = True
            finally:
                self._busy_thread = 0
                with io.FileIO(path, "w") as file:  # `open` writes nothing while a rank catches up.
                    file.write(self._state.model_dump_json().encode())

    def _learn(self, in_use: str) -> None:
        state = self._state
        with self.waiting():
            numbers = range(len(state.learned), self._store().add(self._key, 0))
        if keys := [f"{self._key}/{number}" for number in numbers]:
            moves = [tuple(json.loads(each)) for each in self._store().multi_get(keys)]
            state.learned += [(timestamp_ns(), move) for move in moves]
            self._move_kept([move for move in moves if move not in state.own], in_use)

    def _follow_older(self, place: str, before_ns: int) -> None:
        project = self._files.project
        for path in [project / place, *(project / place).rglob("*")]:
            record = self._files.own(name := path.relative_to(project).as_posix())
            is_written_here = record and record.state == "finished" and not record.origin
            if record and is_written_here and record.written_ns < before_ns:
                moves = self._state.moves_after(record.written_ns)
                folder, target = next((m for m in moves if name_after(name, [m]) != name), ("", ""))
                if target and name_after(name, moves) != name:
                    self._keep(record, moves)
                    self._state.vacated |= _parents(name) - _parents(folder)

    def _move_kept(self, moves: list[Move], in_use: str) -> None:
        """Apply moves to the kept files, so that those of deleted checkpoints take no space."""
        state = self._state
        for name, version in list(state.kept.items()):
            if name_after(name, moves) != name and state.kept.get(name) == version:
                del state.kept[name]
                if (record := self._files.own(name)) and record.version == version:
                    self._keep(record, moves)
                for folder in (state.created & _parents(name)) - {in_use, *_parents(in_use)}:
                    self._files.remove_empty_folders(folder)

    def _keep(self, record: Record, moves: list[Move]) -> None:
        """Move a file to where these moves have taken it, or discard it if it is outdated."""
        files = self._files
        if (target := name_after(record.name, moves)) in ("", record.name):
            files.discard(record.name)
            return
        path = files.project / target
        is_inside = path.resolve() == path and path.is_relative_to(files.project)
        if not (is_inside and files.is_watched(target)):
            return
        if other := files.own(target):
            is_copy = other.origin or self._state.kept.get(target) == other.version
            if is_copy or other.written_ns < record.written_ns:  # of an older checkpoint
                self._keep(other, moves)
            else:  # The script has since written the file under its new name.
                files.discard(record.name)
        if not stamp_of(path):
            new = (each for each in _parents(target) if not stamp_of(files.project / each))
            self._state.created.update(new)
            self._state.kept[target] = files.rename(record, target).version


def _parents(name: str) -> set[str]:
    return {each.as_posix() for each in Path(name).parents[:-1]}
