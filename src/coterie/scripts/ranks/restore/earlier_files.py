"""Watches what a restarted script does with the files of earlier attempts, from its first line.

The files that it reads show whether it continues from its own checkpoint. Those that it replaces or
deletes are kept. With `restore_from: coterie`, it does not see them until it begins to train.
"""

from __future__ import annotations

import errno
import heapq
import os
import stat
import threading
import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

from coterie.scripts.files.file_layer import Calls, Policy, absolute_path, intercept
from coterie.scripts.files.write_watcher import current_watcher, is_unwatched, unwatched
from coterie.scripts.ranks.contract import SnapshotSettings
from coterie.scripts.ranks.kept_files import KeptFiles

MAX_READS = 1000  # Only the newest files are remembered, because a dataset may have millions.
CODE_SUFFIXES = (".py", ".pyc", ".so", ".pyd", ".dll", ".dylib")
CACHE_FOLDERS = ("site-packages", "__pycache__", "torchinductor_")
SYSTEM_FOLDERS = ("/proc/", "/sys/", "/dev/")
NEW_FOLDER_WARNING = (
    "The restarted script has created the folder {new}, but what it saved before the restart is in "
    "{earlier}. Look in both, or give the folder a name that does not change."
)


class EarlierFiles:
    """The files that earlier attempts may have written, as one rank sees them."""

    def __init__(self, settings: SnapshotSettings, kept_folder: Path) -> None:
        self._settings = settings
        self._project = Path.cwd()
        self.kept = KeptFiles(kept_folder, self._project)
        self._known: dict[str, float] = {}  # what ranks wrote, with the time of the last change
        self._own_folders = tuple(f"{each}{os.sep}" for each in (settings.folder, kept_folder))
        self._pid = os.getpid()
        self._started_s = time.time()
        self._reads: dict[str, float] = {}  # with the time of the last change
        self._thread = threading.local()
        self._is_starting = self._keeps_all = True
        self._is_hiding = settings.is_restoring and settings.restore_from == "coterie"
        for path in settings.earlier_files:  # A subprocess such as `rm -r` could delete them.
            with suppress(OSError):
                self._known[path] = os.path.getmtime(path)
                self.kept.keep(Path(path), may_copy=False)
        self._offered: dict[str, float] = {}  # the known files that have not arrived yet
        if watcher := current_watcher():
            watcher.files.remember()
            self._offered = watcher.files.offered_times_s()
            self._known |= self._offered
        self._keeping = intercept(
            Policy.KEEP,
            {
                Calls.NATIVE_WRITE: self._save,
                Calls.NATIVE_READ: self._load,
                Calls.RUN_PROGRAM: self._run_program,
                "open": self._on_open,
                "os.truncate": lambda file, _: self._keep(file, will_change=True),
                "os.rename": self._on_rename,
                "os.remove": self._on_remove,
                "shutil.rmtree": self._on_remove,
            },
        )
        self._hiding = self._hide() if self._is_hiding else ExitStack()

    def newest_read(self, since_s: float = 0.0) -> str:
        """Return the newest file since a Unix time that the script has read, or ""."""
        path = max(self._reads, key=self._reads.__getitem__, default="")
        if not path or self._reads[path] < since_s:
            return ""
        return os.path.relpath(path, self._project) if self._is_in_project(path) else path

    @property
    def has_read_result(self) -> bool:
        """Whether the script has read a file that `restore_from: coterie` would hide."""
        return any(self._is_result(path, changed_s) for path, changed_s in self._reads.items())

    def newest_reads(self) -> dict[str, float]:
        """Return the newest earlier files that the script has read, with their Unix times."""
        return dict(heapq.nlargest(MAX_READS, self._reads.items(), lambda each: each[1]))

    def begin_training(self, reads: Mapping[str, float]) -> None:
        """Let a script train that has not been given Coterie's checkpoint.

        If its ranks have read earlier files, it gets back those that its set-up deleted. It then
        replaces the files in `reads` as it would have without the restart, so only others are kept.
        """
        self._stop_hiding()
        self._reads, has_resumed = dict(reads), bool(reads)
        with unwatched():
            if has_resumed:
                self.put_back(self._settings.earlier_since_s, only_missing=True)
                self.kept.prune()
            self.kept.begin_training()
        self._is_starting, self._keeps_all = False, not has_resumed

    def put_back(self, since_s: float, only_missing: bool = False) -> list[Path]:
        """Put back kept files. Only those that the run had written count as its own again."""
        with unwatched():
            paths = self.kept.put_back(since_s, only_missing)
            if watcher := current_watcher():
                watcher.files.reclaim()
        return paths

    def new_folder_warning(self) -> str:
        """Return a warning if the set-up has created a folder beside that of the results so far."""
        watcher = current_watcher()
        touched = [*map(Path, watcher.touched.copy())] if watcher else []
        earlier = {folder for path in self._known for folder in Path(path).parents}
        left = {each.parent: each for each in sorted(earlier.difference(touched))}
        for new in (each for each in touched if each not in earlier and each.parent in left):
            with suppress(OSError):
                is_new = new.is_dir() and new.stat().st_mtime >= self._started_s
                if is_new and new.is_relative_to(self._project):
                    return NEW_FOLDER_WARNING.format(
                        new=new.relative_to(self._project),
                        earlier=left[new.parent].relative_to(self._project),
                    )
        return ""

    def close(self) -> None:
        """Stop watching."""
        self._stop_hiding()
        self._keeping.close()

    # -- reading and writing ----------------------------------------------------------------------

    def _on_rename(self, source: Any, target: Any, _: int, dir_fd: int) -> None:
        if dir_fd == -1:  # The path is not relative to an open folder.
            self._keep(target)
            self._on_remove(source)

    def _on_remove(self, file: Any, dir_fd: int | None = None) -> None:
        if self._keeps_all and dir_fd in (None, -1):
            self._keep(file)

    def _on_open(self, file: Any, _: str | None, flags: int) -> None:
        # What the set-up appends, such as the header of a table, is taken back with a checkpoint.
        may_take_back = self._is_starting and self._settings.is_restoring
        if flags & os.O_TRUNC or (flags & os.O_APPEND and may_take_back):
            self._keep(file, will_change=True)
        elif self._is_starting and not flags & (os.O_WRONLY | os.O_CREAT):
            self._on_read(file)

    def _on_read(self, file: Any) -> None:
        if not (path := self._path(file)) or (changed_s := self._earlier_time_s(path)) is None:
            return
        if changed_s < self._settings.earlier_since_s:  # It is data that the set-up has fetched.
            return
        if self._is_hiding and self._is_result(path, changed_s):
            raise FileNotFoundError(errno.ENOENT, "hidden by `--restore-from coterie`", file)
        self._reads[path] = changed_s
        if len(self._reads) > 2 * MAX_READS:
            self._reads = self.newest_reads()

    def _save(self, save: Any, file: object) -> Any:
        self._keep(file, will_change=True)
        return save(file)

    def _load(self, load: Any, file: object) -> Any:
        if self._is_starting:
            self._on_read(file)
        return load(file)

    def _run_program(self, run: Any, /, *args: Any, **options: Any) -> Any:
        """Keep the files that have just been fetched for a program, which could delete them."""
        offered, self._offered = self._offered, {}
        for path in offered:
            with suppress(OSError), unwatched():
                self.kept.keep(Path(path), may_copy=False)
        return run(*args, **options)

    def _keep(self, file: Any, will_change: bool = False) -> None:
        if not (top := self._path(file)):
            return
        with unwatched():  # These accesses must not count as the script's reads.
            inner = (os.path.join(at, name) for at, _, names in os.walk(top) for name in names)
            for path in (top, *inner):
                is_wanted = self._keeps_all or path not in self._reads
                if is_wanted and not self._is_cache(path) and self._earlier_time_s(path):
                    with suppress(FileNotFoundError):  # Any other error stops the script in time.
                        self.kept.keep(Path(path), will_change=will_change)

    # -- which files are meant --------------------------------------------------------------------

    @contextmanager
    def _unwatched(self) -> Iterator[None]:
        """Ignore this thread's accesses. Unlike `unwatched`, this leaves the `WriteWatcher` on."""
        earlier = getattr(self._thread, "is_unwatched", False)
        self._thread.is_unwatched = True
        try:
            yield
        finally:
            self._thread.is_unwatched = earlier

    def _path(self, file: Any) -> str:
        """Return the absolute path, or "" for a descriptor and for Coterie's own accesses."""
        is_own = is_unwatched() or getattr(self._thread, "is_unwatched", False)
        return "" if is_own or os.getpid() != self._pid else absolute_path(file)

    def _earlier_time_s(self, path: str) -> float | None:
        """Return when a file was last changed, if an earlier attempt may have changed it."""
        if path.endswith(CODE_SUFFIXES) or path.startswith((*SYSTEM_FOLDERS, *self._own_folders)):
            return None
        with suppress(OSError, ValueError), self._unwatched():
            found = os.stat(path)
            is_recent = self._settings.earlier_since_s <= found.st_mtime < self._started_s
            if stat.S_ISREG(found.st_mode) and (
                is_recent or found.st_mtime == self._known.get(path)
            ):
                return found.st_mtime
        return None

    def _is_result(self, path: str, changed_s: float | None) -> bool:
        """Return whether a file is a result of training, rather than a cache or the user's edit."""
        if changed_s is None or changed_s < self._settings.earlier_since_s or self._is_cache(path):
            return False
        return path in self._known or not (self._known and self._is_in_project(path))

    def _is_cache(self, path: str) -> bool:
        is_hidden = f"{os.sep}." in path and not self._is_in_project(path)
        return is_hidden or any(each in path for each in CACHE_FOLDERS)

    def _is_in_project(self, path: str) -> bool:
        return Path(path).is_relative_to(self._project)

    # -- hiding -----------------------------------------------------------------------------------

    def _hide(self) -> ExitStack:
        return intercept(
            Policy.HIDE,
            {
                Calls.STAT: self._stat,
                Calls.EXISTS: self._exists,
                Calls.LIST_NAMES: self._list_names,
                Calls.LIST_ENTRIES: self._list_entries,
                Calls.DELETE_FOLDER: self._delete_folder,
            },
        )

    def _stop_hiding(self) -> None:
        self._is_hiding = False
        self._hiding.close()

    def _is_hidden(self, file: Any) -> bool:
        path = self._path(file)
        return bool(path) and self._is_result(path, self._earlier_time_s(path))

    def _stat(self, original: Any, path: Any, **options: Any) -> Any:
        if options.get("dir_fd") is None and self._is_hidden(path):
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
        return original(path, **options)

    def _exists(self, original: Any, path: Any, **options: Any) -> bool:
        return not self._is_hidden(path) and original(path, **options)

    def _list_names(self, original: Any, path: Any = None) -> list[Any]:
        names = original(path)
        if not (folder := self._path("." if path is None else path)):
            return list(names)
        return [each for each in names if not self._is_hidden(Path(folder, os.fsdecode(each)))]

    def _list_entries(self, original: Any, path: Any = None) -> Any:
        if not self._path("." if path is None else path):
            return original(path)
        with original(path) as entries:
            return DirectoryEntries([each for each in entries if not self._is_hidden(each.path)])

    def _delete_folder(self, original: Any, path: Any, *args: Any, **options: Any) -> None:
        self._keep(path)
        with self._unwatched():  # It must find all files, or the folder would stay.
            original(path, *args, **options)


class DirectoryEntries(AbstractContextManager["DirectoryEntries"]):
    """Stands in for the iterator of `os.scandir`."""

    def __init__(self, entries: Iterable[os.DirEntry[Any]]) -> None:
        self._entries = iter(entries)

    def __iter__(self) -> DirectoryEntries:
        return self

    def __next__(self) -> os.DirEntry[Any]:
        return next(self._entries)

    def __exit__(self, *_: object) -> None:
        return

    close = __exit__
