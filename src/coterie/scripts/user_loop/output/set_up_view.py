"""Shows a returning script's set-up the files that the run's first set-up has seen.

Coterie restores how training has changed a script, so the script has to begin as it first did. With
a checkpoint that it has saved since then, it would begin with other weights and other loops.
The files stay in their places, because the main process may be using them.
"""

from __future__ import annotations

import errno
import os
import stat
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import Any, cast

from coterie.runs.folder.written_files import FIRST_STATE_FILE, WrittenFiles, timestamp_ns
from coterie.scripts.files.file_layer import Calls, Handler, Policy, absolute_path, intercept
from coterie.scripts.files.write_watcher import is_unwatched, unwatched
from coterie.scripts.ranks.kept_files import KeptFiles
from coterie.scripts.ranks.restore.earlier_files import DirectoryEntries

HIDDEN_ADVICE = (
    "Coterie hides {name} from the set-up, because the run has written it and continues from its "
    "own state. Let the script begin as it first did, or start a new run to continue from that file"
)


@dataclass(frozen=True)
class _KeptEntry:
    """The entry of a kept file, with the path that it had. `iterdir` and `glob` return that."""

    entry: os.DirEntry[Any]
    path: Any

    def __fspath__(self) -> Any:
        return self.path

    def __getattr__(self, name: str) -> Any:
        return getattr(self.entry, name)


class SetUpView:
    """Hides the results of training, and shows the `inputs` that it has replaced or deleted."""

    def __init__(self, files: WrittenFiles, inputs: KeptFiles) -> None:
        self._files = files
        self._inputs = inputs
        self._results: set[Path] = set()
        self._revealed: set[Path] = set()  # because the set-up has written them itself
        self._kept: dict[Path, Path] = {}
        self._num_changes = -1
        self._script = os.getpid(), threading.get_ident()
        self._is_passing_on = False
        self._began_ns = timestamp_ns()
        self._real_folder = lru_cache(maxsize=1024)(os.path.realpath)
        self.last_hidden = ""  # of the files that the script has looked for
        self.newest_ns = 0  # the time of the newest earlier file that it has found

    def install(self) -> ExitStack:
        """Change what this thread sees, until the result is closed."""
        self._refresh()
        with unwatched():
            has_begun = (self._files.folder / FIRST_STATE_FILE).exists()
        if not (has_begun or self._results or self._kept):
            return ExitStack()
        handlers: dict[Calls | str, Handler] = {
            Calls.STAT: self._stat,
            Calls.CHECK: self._check,
            Calls.LIST_NAMES: self._list_names,
            Calls.LIST_ENTRIES: self._list_entries,
            Calls.GLOB: self._glob,
            Calls.OPEN: self._open,
            Calls.NATIVE_READ: lambda load, file: load(self._find(file)),
            Calls.MAKE_FOLDER: self._make_folder,
            **dict.fromkeys((Calls.NATIVE_WRITE, Calls.SAVE_WEIGHTS), self._write),
            **dict.fromkeys((Calls.MOVE, Calls.LINK), self._move),
            **dict.fromkeys((Calls.DELETE, Calls.RUN_PROGRAM), self._pass_on),
        }
        stack = intercept(Policy.OBSERVE, handlers)
        stack.enter_context(intercept(Policy.RECORD, {"open": self._on_open}))
        return stack

    def _refresh(self) -> None:
        """Follow the main process, which may go on saving and deleting during this set-up."""
        files = self._files
        with unwatched():
            if (num_changes := files.num_changes()) != self._num_changes:
                self._num_changes = num_changes
                results = {files.project / name for name in files.results.all()}
                self._results |= results - self._revealed
                self._kept = dict(self._inputs.kept_paths())

    def _path(self, file: object) -> Path | None:
        """Return a path without links in its folders, or None if the script has not passed it."""
        is_script = self._script == (os.getpid(), threading.get_ident())
        if not is_script or self._is_passing_on or is_unwatched():
            return None
        folder, name = os.path.split(absolute_path(file))
        with unwatched():
            return Path(self._real_folder(folder), name) if name else None

    def _is_hidden(self, file: object) -> bool:
        if (path := self._path(file)) is None:
            return False
        self._refresh()
        if path in self._kept or self._results.isdisjoint((path, *path.parents)):
            return False
        self.last_hidden = str(path)
        return True

    def _find(self, file: Any) -> Any:
        """Return where the first version of a file is, or raise FileNotFoundError."""
        if self._is_hidden(file):
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), file)
        path = self._path(file)
        if path is None or path not in self._kept:
            return file
        with unwatched():
            is_in_place = path.is_dir()
        return file if is_in_place else str(self._kept[path])

    # -- reading ----------------------------------------------------------------------------------

    def _stat(self, original: Any, path: Any, **options: Any) -> Any:
        if options.get("dir_fd") is not None or self._path(path) is None:
            return original(path, **options)
        found = original(self._find(path), **options)
        if stat.S_ISREG(found.st_mode) and found.st_mtime_ns < self._began_ns:
            self.newest_ns = max(self.newest_ns, found.st_mtime_ns)
        return found

    def _check(self, original: Any, path: Any, **options: Any) -> bool:
        if self._is_hidden(path):
            return False
        found = self._find(path)
        return bool(original(path if found is path else Path(found), **options))

    def _list_names(self, original: Any, path: Any = None) -> list[Any]:
        if self._path("." if path is None else path) is None:
            return list(original(path))
        return [entry.name for entry in os.scandir("." if path is None else path)]

    def _list_entries(self, original: Any, path: Any = None) -> Any:
        given = "." if path is None else path
        if self._path(given) is None:
            return original(path)
        with original(self._find(given)) as found:
            entries = {each.name: each for each in found if not self._is_hidden(each.path)}
        with unwatched():
            real = Path(os.path.realpath(os.fsdecode(given)))
            if (kept := self._kept.get(real)) is not None:
                with original(kept) as found:
                    known = (each for each in found if real / os.fsdecode(each.name) in self._kept)
                    entries = {each.name: each for each in known} | entries
        paths = {name: os.path.join(given, name) for name in entries}
        return DirectoryEntries(
            each if each.path == paths[name] else cast("Any", _KeptEntry(each, paths[name]))
            for name, each in entries.items()
        )

    def _glob(self, original: Any, /, *args: Any, **options: Any) -> Iterator[Path]:
        """Leave hidden files out of `glob`, which on Windows can bypass the patched listings."""
        return (path for path in original(*args, **options) if not self._is_hidden(path))

    def _open(self, original: Any, file: Any, mode: str = "r", *args: Any, **options: Any) -> Any:
        if {*mode}.isdisjoint("wax+"):
            return original(self._find(file), mode, *args, **options)
        return self._write(original, file, mode, *args, **options)

    # -- writing ----------------------------------------------------------------------------------

    @contextmanager
    def _passing_on(self) -> Iterator[None]:
        """Show the real files to the policies that protect them from the set-up."""
        if self._is_passing_on or self._script != (os.getpid(), threading.get_ident()):
            yield
            return
        self._is_passing_on = True
        try:
            yield
        finally:
            self._is_passing_on = False

    def _pass_on(self, original: Any, /, *args: Any, **options: Any) -> Any:
        with self._passing_on():
            return original(*args, **options)

    def _reveal(self, file: object) -> None:
        if (path := self._path(file)) is not None:
            self._revealed.update((path, *path.parents))
            self._results.difference_update((path, *path.parents))

    def _on_open(self, file: object, _: str | None, flags: int) -> None:
        if flags & (os.O_WRONLY | os.O_RDWR):  # as in `os.open`
            self._reveal(file)

    def _write(self, original: Any, file: Any, /, *args: Any, **options: Any) -> Any:
        self._reveal(file)
        return self._pass_on(original, file, *args, **options)

    def _move(self, original: Any, src: Any, dst: Any, *args: Any, **options: Any) -> Any:
        self._reveal(dst)
        return self._pass_on(original, src, dst, *args, **options)

    def _make_folder(self, original: Any, path: Any, *args: Any, **options: Any) -> None:
        with suppress(FileExistsError) if self._is_hidden(path) else ExitStack():
            self._write(original, path, *args, **options)
