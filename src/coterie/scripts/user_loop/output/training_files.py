"""Records how training changes the files that a returning script's set-up must find unchanged."""

from __future__ import annotations

import hashlib
import os
import threading
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Any

from coterie.runs.folder.written_files import (
    INPUTS_FOLDER,
    UNWATCHED,
    Record,
    stamp_of,
    with_folders,
)
from coterie.scripts.files.file_layer import Calls, Handler, Policy, absolute_path, intercept
from coterie.scripts.files.write_watcher import MAX_FILES, WriteWatcher, is_unwatched, unwatched
from coterie.scripts.ranks.kept_files import KEPT_FOLDER, KeptFiles, release_from_set_ups
from coterie.scripts.ranks.restore.earlier_files import CACHE_FOLDERS, CODE_SUFFIXES, SYSTEM_FOLDERS
from coterie.scripts.user_loop.output.rotated_files import RotatedFiles
from coterie.scripts.user_loop.output.set_up_view import SetUpView


class TrainingFiles:
    """Notes which files training creates, and keeps the set-up's inputs that it replaces.

    This includes files outside the project folder, where many scripts save their checkpoints.
    """

    def __init__(self, watcher: WriteWatcher, is_behind: Callable[[], bool] = bool) -> None:
        self._watcher = watcher
        self._is_behind = is_behind
        self._replayed: set[str] = set()  # the files and folders that it has created meanwhile
        self.files = files = watcher.files
        self._inputs = KeptFiles(files.folder / INPUTS_FOLDER, files.project)
        self.view = SetUpView(files, self._inputs)
        self.rotated = RotatedFiles(files)
        self._pid = os.getpid()
        self._reads: dict[str, None] = {}  # the latest ones of the set-up
        self._stamps: dict[Path, str] = {}  # of those files, when the set-up has ended
        self._num_results = Counter[Path]()  # by folder
        self._lock = threading.Lock()
        self._watching = ExitStack()

    def begin_set_up(self) -> None:
        """Show the first files to the script, and note which ones it reads."""
        self._watching = self.view.install()
        handlers: dict[Calls | str, Handler] = {
            "open": self._on_read,
            Calls.NATIVE_READ: self._load,
        }
        self._watching.enter_context(intercept(Policy.KEEP, handlers))

    def end_set_up(self) -> None:
        """Show the real files."""
        self._watching.close()

    def begin_training(self) -> ExitStack:
        """Record the script's changes, also in its exit handlers, unless the result is closed."""
        with unwatched():
            paths = (each for each in self._reads if each not in self._watcher.touched)
            stamps = {path: stamp_of(path) for path in map(_entry, paths)}
        self._stamps = {path: stamp for path, stamp in stamps.items() if stamp}
        events: dict[str, Callable[..., None]] = {
            "open": self._on_open,
            "os.mkdir": self._on_mkdir,
            "os.rename": self._on_rename,
            "os.link": self._on_link,
            "os.symlink": self._on_link,
            **dict.fromkeys(("os.remove", "os.rmdir", "shutil.rmtree"), self._on_delete),
        }
        handlers: dict[Calls | str, Handler] = {Calls.NATIVE_WRITE: self._save}
        handlers |= {name: partial(self._on_event, each) for name, each in events.items()}
        return intercept(Policy.KEEP, handlers)

    def take_replayed(self) -> list[str]:
        """Name the project's files that the script has created while it was behind, except logs."""
        created, self._replayed = self._replayed, set()
        with unwatched():
            records = self.files.records.all() if created else {}
            return [
                name
                for name, record in records.items()
                if record.state == "finished" and not record.is_appended
                if not created.isdisjoint(with_folders(name)) and self._watcher.has_written(record)
            ]

    def digest_of_reads(self) -> str:
        """Return a digest of the names, sizes and times of the files that the set-up has read."""
        texts = sorted(f"{path.name} {stamp}" for path, stamp in self._stamps.items())
        return hashlib.sha256(os.fsencode("\n".join(texts))).hexdigest()

    # -- the set-up -------------------------------------------------------------------------------

    def _on_read(self, file: object, _: str | None, flags: int) -> None:
        if is_unwatched() or flags & (os.O_WRONLY | os.O_CREAT):
            return
        path = absolute_path(file)
        if path and not path.endswith(CODE_SUFFIXES) and not _is_cache(path):
            with self._lock:
                self._reads[path] = None
                if len(self._reads) > MAX_FILES:  # A dataset may have millions.
                    del self._reads[next(iter(self._reads))]

    def _load(self, load: Any, file: object) -> Any:
        self._on_read(file, None, os.O_RDONLY)
        return load(file)

    # -- training ---------------------------------------------------------------------------------

    def _on_event(self, handler: Callable[..., None], *args: Any) -> None:
        if not is_unwatched() and os.getpid() == self._pid:
            with unwatched(), suppress(OSError, ValueError):
                handler(*args)

    def _save(self, save: Any, file: object) -> Any:
        self._on_event(self._on_open, file, None, os.O_WRONLY)
        return save(file)

    def _on_open(self, file: object, _: str | None, flags: int) -> None:
        given = absolute_path(file) if flags & (os.O_WRONLY | os.O_RDWR) else ""
        if given and not os.path.isdir(given):  # `TemporaryFile` opens its whole folder.
            self._before_write(Path(os.path.realpath(given)), is_in_place=True)

    def _on_mkdir(self, folder: object, mode: int, dir_fd: int) -> None:
        if dir_fd == -1 and not os.path.lexists(path := _entry(folder)):
            self._before_write(path)

    def _on_link(self, source: object, target: object, *dir_fds: int) -> None:
        if dir_fds[-1] == -1:
            self._before_write(_entry(target))

    def _on_rename(self, source: object, target: object, source_fd: int, target_fd: int) -> None:
        self._on_link(source, target, target_fd)
        self._on_remove(source, source_fd)

    def _on_delete(self, file: object, dir_fd: int | None = None) -> None:
        if dir_fd in (None, -1) and self._name_of(path := _entry(file)):
            self.rotated.keep(_files_at(path))
        self._on_remove(file, dir_fd)

    def _on_remove(self, file: object, dir_fd: int | None = None) -> None:
        if dir_fd in (None, -1) and (name := self._name_of(path := _entry(file))):
            self._keep_input(path)
            self.files.results.drop(name)
            release_from_set_ups(self.files.folder.with_name(KEPT_FOLDER), self.files.project, path)

    def _before_write(self, path: Path, is_in_place: bool = False) -> None:
        if not (name := self._name_of(path)):
            return
        if os.path.lexists(path):
            self._keep_input(path, is_in_place)
            return
        if self._is_behind():
            self._replayed.add(name)
        if self._num_results[path.parent] < MAX_FILES and not self.files.is_result(name):
            self._num_results[path.parent] += not name.endswith(".partial")
            self.files.results.put(Record(name, "finished"))
            self.files.count_change()  # for the view of an agent that is setting up

    def _keep_input(self, top: Path, is_in_place: bool = False) -> None:
        """Keep a file that the set-up has read, or a whole folder with such a file."""
        paths = _files_at(top)
        if any(path in self._stamps and self._stamps[path] == stamp_of(path) for path in paths):
            for path in paths:
                self._inputs.keep(path, will_change=is_in_place)
            self.files.count_change()

    def _name_of(self, path: Path) -> str:
        """Return the name of a file in the project, the path of another, or "" if it is ignored."""
        files = self.files
        if path.is_relative_to(files.project):
            return self._watcher.name_of(str(path))
        is_ignored = _is_cache(str(path)) or path.is_relative_to(files.folder.parent)
        return "" if is_ignored or not path.is_absolute() else path.as_posix()


def _entry(file: object) -> Path:
    """Return the real path of a folder's entry, without following the entry if it is a link."""
    folder, name = os.path.split(absolute_path(file))
    return Path(os.path.realpath(folder), name) if name else Path()


def _files_at(top: Path) -> list[Path]:
    if top.is_symlink() or not top.is_dir():
        return [top]
    return [Path(folder, name) for folder, _, names in os.walk(top) for name in names]


def _is_cache(path: str) -> bool:
    if path.startswith(SYSTEM_FOLDERS) or any(each in path for each in CACHE_FOLDERS):
        return True
    return any(map(UNWATCHED.fullmatch, path.split(os.sep)))
