"""Fetches another machine's file when a script on a joined machine first uses it.

A script uses a file if it opens, checks, renames or deletes it, or lists its folder. A file that
this machine may not get appears in checks and listings all the same, and reading it is an error.
Without the seccomp filter, a script uses all files if it runs another program, or loads native code
that may read files.
"""

from __future__ import annotations

import multiprocessing
import os
import stat
from collections.abc import Callable, Iterable, Mapping
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import PurePosixPath
from typing import Any

from coterie.errors import TrainingError
from coterie.machine.dependencies.native_packages import (
    has_unseen_readers,
    may_library_read_unseen,
    may_read_unseen,
)
from coterie.runs.folder.offered_files import Offered
from coterie.runs.folder.written_files import (
    NATIVE_READER,
    Record,
    WrittenFiles,
    folder_of,
    is_placeholder,
    names_below,
    with_folders,
)
from coterie.scripts.files.file_layer import Calls, Handler, Policy, absolute_path, intercept
from coterie.scripts.files.write_watcher import is_unwatched, unwatched
from coterie.scripts.ranks.restore.earlier_files import DirectoryEntries


class ReadOnDemand:
    """Follows the accesses of one script's process and its forks.

    Args:
        files: The records of this machine.
        fetch: Returns when the named files have arrived, or when it is known that they cannot.
        before_access: Is called with each absolute path, and may bring new offers.
    """

    def __init__(
        self,
        files: WrittenFiles,
        fetch: Callable[[list[str]], object],
        before_access: Callable[[str], object] = lambda path: None,
    ) -> None:
        self._files = files
        self._fetch = fetch
        self._before_access = before_access
        self._prefix = os.path.join(files.project, "")
        self._sorted: tuple[Mapping[str, Offered], list[str]] = {}, []
        self._has_native_reader = False

    def install(self) -> ExitStack:
        """Fetch files in all threads, until the result is closed."""
        handlers: dict[Calls | str, Handler] = {
            Calls.OPEN: self._open,
            Calls.NATIVE_READ: self._load,
            Calls.NATIVE_WRITE: self._save,
            Calls.STAT: self._stat,
            Calls.EXISTS: self._exists,
            Calls.LIST_NAMES: self._list_names,
            Calls.LIST_ENTRIES: self._list_entries,
            Calls.DELETE: self._delete,
            Calls.MOVE: self._move,
            # These events cover the functions that a library has imported by their names.
            "open": lambda file, _, flags: self._use(file, is_read=not flags & os.O_WRONLY),
            "os.scandir": self._list,
            "os.link": lambda source, *_: self._use(source, is_read=True),
            "sqlite3.connect": lambda file: self._use(file, is_read=True),
        }
        if not self._files.has_filter:
            unseen: dict[Calls | str, Handler] = {
                Calls.RUN_PROGRAM: self._run_program,
                Calls.START_PROCESS: self._start_process,
                "import": self._on_import,
                "ctypes.dlopen": self._on_library,
                **dict.fromkeys(("subprocess.Popen", "os.posix_spawn"), self._on_program),
            }
            handlers |= unseen
        return intercept(Policy.FETCH, handlers)

    def provide_for_imported(self) -> None:
        """Fetch the files for the native code that this process had imported before `install`."""
        if not self._files.has_filter and has_unseen_readers():
            self._provide_for_native_code()

    def _on_import(self, module: str, file: str | None, *_: object) -> None:
        if file and may_read_unseen(module):  # Only the event of a native module has a file.
            self._provide_for_native_code()

    def _on_library(self, path: object) -> None:
        if may_library_read_unseen(path):
            self._provide_for_native_code()

    def _provide_for_native_code(self) -> None:
        if self._has_native_reader:
            return
        self._has_native_reader = True
        with unwatched():
            self._files.readers.put(Record(NATIVE_READER, "finished"))
            due = [(name, self._files.due_offer(name)) for name in self._files.offered.all()]
            # The agent creates a placeholder for each file that it cannot get.
            if names := [n for n, each in due if each and not (each.problem and each.own_stamp)]:
                self._fetch(names)

    # -- calls ------------------------------------------------------------------------------------

    def _open(self, original: Any, file: Any, *args: Any, **options: Any) -> Any:
        self._use(file)
        return original(file, *args, **options)

    def _load(self, load: Any, file: object) -> Any:
        self._use(file, is_read=True)
        return load(file)

    def _save(self, save: Any, file: object) -> Any:
        self._use(file)  # Only the successor of the run's version may replace it.
        return save(file)

    def _stat(self, original: Any, path: Any, **options: Any) -> Any:
        offer = None if options.get("dir_fd") is not None else self._use(path)
        return _status_of(offer) if offer and not offer.own_stamp else original(path, **options)

    def _exists(self, original: Any, path: Any, **options: Any) -> Any:
        return self._use(path) is not None or original(path, **options)

    def _list_names(self, original: Any, path: Any = None) -> list[Any]:
        absent = self._list(path)
        return [*original(path), *(each.name for each in absent)]

    def _list_entries(self, original: Any, path: Any = None) -> Any:
        if not (absent := self._list(path)):
            return original(path)
        with original(path) as entries:
            return DirectoryEntries([*entries, *absent])

    def _delete(self, original: Any, path: Any, *args: Any, **options: Any) -> Any:
        if options.get("dir_fd") is None:
            self._use(path, is_read=True)
            self._get(self._below(path))
        return original(path, *args, **options)

    def _move(self, original: Any, src: Any, dst: Any, *args: Any, **options: Any) -> Any:
        self._use(src, is_read=True)
        self._refuse(self._get(self._below(src)))
        self._use(dst)
        return original(src, dst, *args, **options)

    def _run_program(self, original: Any, /, *args: Any, **options: Any) -> Any:
        self._on_program()
        return original(*args, **options)

    def _start_process(self, original: Any, process: Any) -> Any:
        if not _is_fork(process):  # A fork inherits these handlers.
            self._on_program()
        return original(process)

    def _on_program(self, *_: object) -> None:
        if not is_unwatched():
            with unwatched():
                self._files.readers.put(Record(f"/{os.getpid()}", "open", pid=os.getpid()))
                self._get([*self._files.offered.all()])

    # -- which files are meant --------------------------------------------------------------------

    def _use(self, file: object, is_read: bool = False) -> Offered | None:
        """Fetch a file, and return its offer if this machine cannot get it."""
        if not (name := self._name(file)):
            return None
        lacking = self._get(with_folders(name))  # One of its folders may be a link.
        if not lacking and (real := self._name(file)) not in (name, None):
            lacking = self._get([str(real)])
        if is_read:
            self._refuse(lacking)
        return next(iter(lacking.values()), None)

    def _list(self, path: Any) -> list[Any]:
        """Fetch the files of a folder, and return entries for those that it still lacks."""
        self._use(given := "." if path is None else path)
        if not (below := self._below(given)):
            return []
        folder = self._name(given)
        lacking = self._get(name for name in below if folder_of(name) == folder)
        convert: Any = os.fsencode if isinstance(os.fspath(given), bytes) else str
        project = self._files.project
        absent = (n for n, o in lacking.items() if not (o.own_stamp or is_placeholder(project / n)))
        names = {convert(PurePosixPath(name).name): lacking[name] for name in absent}
        return [_Entry(name, os.path.join(given, name), offer) for name, offer in names.items()]

    def _name(self, file: object) -> str | None:
        """Return a path's name in the project folder, or None if no offer can concern it."""
        if is_unwatched() or not (path := absolute_path(file)):
            return None
        with unwatched():
            self._before_access(path)
            if not self._files.offered.all():
                return None
            path = os.path.join(os.path.realpath(path), "")
        is_inside = path.startswith(self._prefix)
        return path[len(self._prefix) : -1].replace(os.sep, "/") if is_inside else None

    def _below(self, path: object) -> list[str]:
        if (folder := self._name(path)) is None:
            return []
        with unwatched():
            if (offers := self._files.offered.all()) is not self._sorted[0]:
                self._sorted = offers, sorted(offers)
        return [*names_below(folder, self._sorted[1])] if folder else self._sorted[1]

    def _get(self, names: Iterable[str]) -> dict[str, Offered]:
        """Fetch the offered files among these, and return the offers of those that stay away."""
        with unwatched():
            due = {name: offer for name in names if (offer := self._files.due_offer(name))}
            if wanted := [name for name, offer in due.items() if not offer.problem]:
                self._fetch(wanted)
            return {name: offer for name in due if (offer := self._files.due_offer(name))}

    def _refuse(self, lacking: Mapping[str, Offered]) -> None:
        for name, offer in lacking.items():
            raise TrainingError(
                f"The script needs {name}, which another machine has written. {offer.problem}."
            )


def explains(files: WrittenFiles, error: BaseException) -> bool:
    """Return whether an error names an offered file, and then fetch such files in advance."""
    if files.has_filter:
        return False
    text = str(error)
    with unwatched():
        offers = files.offered.all().items()
        paths = [PurePosixPath(n) for n, each in offers if not each.problem and files.due_offer(n)]
        endings = {each.suffix or each.name for each in paths if each.name in text}
        for ending in endings:
            files.readers.put(Record(ending, "finished"))
    return bool(endings)


def _is_fork(process: object) -> bool:
    if "fork" not in (methods := multiprocessing.get_all_start_methods()):
        return False
    if isinstance(process, multiprocessing.Process):
        return (multiprocessing.get_start_method(allow_none=True) or methods[0]) == "fork"
    return isinstance(process, multiprocessing.get_context("fork").Process)


@dataclass(frozen=True)
class _Entry:
    """Stands in for the `os.DirEntry` of a file that is on another machine."""

    name: Any
    path: Any
    offer: Offered

    def __fspath__(self) -> Any:
        return self.path

    def is_file(self, *, follow_symlinks: bool = True) -> bool:
        return True

    def is_dir(self, *, follow_symlinks: bool = True) -> bool:
        return False

    def is_symlink(self) -> bool:
        return False

    is_junction = is_symlink

    def stat(self, *, follow_symlinks: bool = True) -> os.stat_result:
        return _status_of(self.offer)


def _status_of(offer: Offered) -> os.stat_result:
    times = {f"st_{kind}time": offer.mtime_s for kind in "amc"}
    times_ns = {f"{name}_ns": offer.mtime_ns for name in times}
    fields = stat.S_IFREG | 0o600, 0, 0, 1, 0, 0, offer.num_bytes, *[int(offer.mtime_s)] * 3
    return os.stat_result(fields, times | times_ns)
