"""Observes which files a script's process writes, renames and deletes.

Audit events announce each change, but not its end. That is known from the `close` of a file object,
from the return of a native writer, or else from the process's list of open files.
"""

from __future__ import annotations

import atexit
import functools
import os
import sys
import threading
import time
import weakref
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import psutil

from coterie.machine.files.open_files import flush_open_files
from coterie.runs.folder.written_files import (
    Record,
    WrittenFiles,
    new_record,
    stamp_of,
    timestamp_ns,
)
from coterie.scripts.file_layer import Calls, Policy, absolute_path, intercept
from coterie.scripts.folder_moves import FolderMoves

MAX_FILES = 10_000  # in one folder and its subfolders
MAX_LOGS = 100
MAX_EARLIER_TARGETS = 100
POLL_S = 0.5
CHANGED = "the script has changed a file that the run did not create"
OUTSIDE = "a symbolic link leads out of the project folder"
CROWDED = f"the script has written more than {MAX_FILES:,} files, and only the first are shared"


class _ThreadState(threading.local):
    is_ignored = False
    opened: list[_Write] | None = None  # by the current call of `open`
    has_opener = False


_thread = _ThreadState()
_watchers: list[WriteWatcher] = []


@contextmanager
def unwatched(is_ignored: bool = True) -> Iterator[None]:
    """Keep this thread's own changes from counting as the script's. `False` counts them again."""
    was_ignored, _thread.is_ignored = _thread.is_ignored, is_ignored
    sys.audit("coterie.unwatched", is_ignored)  # A queued job observes the script's reads too.
    try:
        yield
    finally:
        _thread.is_ignored = was_ignored
        sys.audit("coterie.unwatched", was_ignored)


def current_watcher() -> WriteWatcher | None:
    """Return the watcher of this process, if it has one."""
    return _watchers[-1] if _watchers else None


def is_unwatched() -> bool:
    """Return whether this thread's accesses are Coterie's own."""
    return _thread.is_ignored


@contextmanager
def writing(path: object) -> Iterator[None]:
    """Tell the process's watcher that native code writes a whole file within the block."""
    with _watchers[-1].writing(path) if _watchers else nullcontext():
        yield


@dataclass(eq=False)
class _Write:
    record: Record
    is_new: bool  # whether the file was truncated
    error: BaseException | None  # which was being handled when the write began
    began_s: float
    pid: int
    is_followed: bool = False  # whether its end will be reported


class WriteWatcher:
    """Keeps the records of the files that this process and its forks write.

    Args:
        files: The records.
        is_main: Returns whether other machines should get what is written now.
        before_access: Is called before the script opens or lists something in the project folder.
        moves: The renames of all ranks, if this process is one of several.
    """

    def __init__(
        self,
        files: WrittenFiles,
        is_main: Callable[[], bool] = lambda: True,
        before_access: Callable[[], None] | None = None,
        moves: FolderMoves | None = None,
    ) -> None:
        self.files = files
        self._moves = moves
        if moves:  # A signal handler of the script may save while the rank waits for the network.
            moves.waiting = functools.partial(unwatched, is_ignored=False)
        self._is_main = is_main
        self._before_access = before_access
        self._prefix = os.path.join(files.project, "")
        self._writes: list[_Write] = []
        self._created: dict[str, None] = {}  # the newest absolute paths, also outside the project
        # The first files and folders that were written, and whether each replaced a foreign file.
        self.touched: dict[str, bool] = {}
        self.exchange: Callable[[bool], object] = lambda fetches: None  # sends or fetches files now
        self._counts = Counter[Path]()
        self._crowded = set[Path]()
        self._logs: dict[str, None] = {}  # the names of the newest files that were appended to
        self._open_logs = weakref.WeakKeyDictionary[Any, str]()
        self._last_listed = ""
        self._last_step_s = 0.0
        self._poller: threading.Thread | None = None

    def install(self) -> ExitStack:
        """Watch this process's writes, also in its exit handlers, unless the result is closed."""
        events: dict[str, Callable[..., object]] = {
            "open": self._on_open,
            "os.mkdir": self._on_mkdir,
            "os.rename": self._on_rename,
            "os.link": functools.partial(self._on_rename, keeps_source=True),
            "os.symlink": self._on_symlink,
            **dict.fromkeys(("os.remove", "shutil.rmtree"), self._on_remove),
            **dict.fromkeys(("os.utime", "os.truncate"), self._on_touch),
            **dict.fromkeys(("os.listdir", "os.scandir"), self._on_listing),
            "shutil.copytree": self._on_copy,
            "shutil.make_archive": self._on_archive,
        }
        stack = intercept(
            Policy.RECORD,
            {
                Calls.OPEN: self._open,
                Calls.NATIVE_WRITE: self._save,
                **{name: functools.partial(_on_event, each) for name, each in events.items()},
            },
        )
        atexit.register(self.finish)
        _watchers.append(self)
        stack.callback(_watchers.remove, self)
        return stack

    def finish(self) -> None:
        """Count the files that are still open as finished, because the script has ended."""
        if writes := [each for each in self._writes if each.pid == os.getpid()]:
            flush_open_files()
        with unwatched(), suppress(OSError):
            for write in writes:
                self._record_end(write, is_finished=True)

    def claim_files(self) -> None:
        """Count this process as the main one, also for the files that it has already written."""
        self._is_main = lambda: True
        with unwatched(), suppress(OSError):
            self.files.mark_as_writer()
            for record in self.files.records.all().values():
                if record.version and not record.written_ns:
                    self.files.records.put(replace(record, written_ns=timestamp_ns()))

    def note_step(self) -> None:
        """Note a training step. The files that were closed before it count as older."""
        if self._moves:
            if any(write.began_s >= self._last_step_s for write in self._writes):
                self.end_closed(float("inf"))
            self._last_step_s = time.monotonic()
            self._moves.note_step()

    def add_log(self, name: str) -> None:
        """Count a file as a log, even while it is closed."""
        self._logs = dict.fromkeys([*self._logs, name][-MAX_LOGS:])

    def flush_logs(self) -> list[str]:
        """Flush and name the text files that are being written, and all files with appends."""
        names = dict(self._logs)
        for file, name in list(self._open_logs.items()):
            with suppress(OSError, ValueError):  # It is closed.
                file.flush()
                names[name] = None
        return list(names)

    @contextmanager
    def writing(self, path: object) -> Iterator[None]:
        """Follow native code that writes a whole file within the block."""
        write = None
        if not _thread.is_ignored:
            with unwatched(), suppress(OSError, ValueError):
                self._on_access(path)
                self._follow_moves(path, destroys=True)
                if write := self._begin(path, truncates=True):
                    write.is_followed = True
        try:
            yield
        except BaseException:
            self._end(write, has_failed=True)
            raise
        self._end(write)

    # -- the beginning and the end of a write -----------------------------------------------------

    def _save(self, save: Any, file: object) -> Any:
        with self.writing(file):
            return save(file)

    def _open(self, original: Any, file: Any, *args: Any, **options: Any) -> Any:
        if _thread.is_ignored:
            return original(file, *args, **options)
        outer = (_thread.opened, _thread.has_opener)
        writes = list[_Write]()
        _thread.opened, _thread.has_opener = writes, bool(options.get("opener"))
        try:
            opened = original(file, *args, **options)
        except BaseException:
            for write in writes:
                self._end(write, has_failed=True)
            raise
        finally:
            _thread.opened, _thread.has_opener = outer
        if writes:
            self._end_on_close(opened, writes)
            mode = str(args[0] if args else options.get("mode"))
            name = writes[-1].record.name
            if "a" in mode:
                self.add_log(name)
            if "a" in mode or mode in ("w", "wt"):
                self._open_logs[opened] = name
        return opened

    def _end_on_close(self, file: Any, writes: list[_Write]) -> None:
        buffer = getattr(file, "buffer", file)
        raw = getattr(buffer, "raw", buffer)

        def close() -> None:
            vars(raw).pop("close", None)
            try:
                raw.close()
            finally:
                with suppress(Exception):  # The interpreter may be shutting down.
                    error = sys.exception()
                    for write in writes:
                        is_raised = error not in (None, write.error)
                        self._end(write, is_raised and not isinstance(error, SystemExit))

        raw.close = close

    def _on_open(self, path: object, mode: str | None, flags: int) -> None:
        self._on_access(path)
        # An opener may choose another path and other flags, and raises an event of its own.
        if not flags & (os.O_WRONLY | os.O_RDWR) or (mode and _thread.has_opener):
            return
        self._follow_moves(path, destroys=bool(flags & os.O_TRUNC))
        if flags & os.O_EXCL and os.path.lexists(absolute_path(path)):
            return
        if write := self._begin(path, truncates=bool(flags & os.O_TRUNC)):
            if _thread.opened is None:
                self._start_polling()
            else:
                write.is_followed = True
                _thread.opened.append(write)

    def _on_mkdir(self, path: object, *_: object) -> None:
        self._note_touched(os.path.realpath(absolute_path(path)))
        if _is_folder(absolute_path(path)):
            self._follow_moves(path, makes_folder=True)

    def _on_touch(self, path: object, *_: object) -> None:
        self._follow_moves(path)
        record = self.files.own(self.name_of(os.path.realpath(absolute_path(path))))
        if record and record.state != "open" and self._begin(path, truncates=False):
            self._start_polling()

    def _on_listing(self, path: object) -> None:
        self._last_listed = absolute_path(path)
        self._on_access(path)

    def _on_copy(self, folder: object, *_: object) -> None:
        if name := self.name_of(os.path.realpath(absolute_path(folder))):
            self.files.copied.put(new_record(name, "moved"))

    def _on_archive(self, name: object, kind: object, root: str | None, base: str | None) -> None:
        self._on_copy(os.path.join(os.fsdecode(root or ""), os.fsdecode(base or "")))

    def _on_access(self, path: object) -> None:
        if self._before_access and f"{absolute_path(path)}{os.sep}".startswith(self._prefix):
            self._before_access()

    def _begin(self, file: object, truncates: bool) -> _Write | None:
        given = absolute_path(file)
        path = os.path.realpath(given)
        if not given or (os.path.exists(path) and not os.path.isfile(path)):
            return None
        stamp = stamp_of(path)
        name = self.name_of(path)
        own = self.files.own(name) if name else None
        self._note_touched(path, is_replaced=bool(stamp and not own))
        if is_own := bool(truncates or own or path in self._created or stamp[:1] in ("", "0")):
            self._note_created(path)
        if not name:
            if not path.startswith(self._prefix) and (name := self.name_of(given)):
                self._withhold(name, OUTSIDE, stamp)
            return None
        if not is_own:
            self._withhold(name, CHANGED, stamp)
            return None
        if not self._has_room(name):
            return None
        record = replace(own or Record(name, "open", stamp), written_ns=self._now_ns())
        was_finished = record.state == "finished" or (
            record.state == "open" and record.was_finished
        )
        record = replace(record, state="open", pid=os.getpid(), was_finished=was_finished)
        self.files.records.put(record)
        write = _Write(record, truncates, sys.exception(), time.monotonic(), os.getpid())
        self._writes.append(write)
        return write

    def _end(self, write: _Write | None, has_failed: bool = False) -> None:
        if write is not None and write.pid == os.getpid():
            with unwatched(), suppress(OSError, ValueError):
                self._writes.remove(write)
                if all(each.record.name != write.record.name for each in self._writes):
                    self._record_end(write, not has_failed)

    def _record_end(self, write: _Write, is_finished: bool) -> None:
        is_new = write.is_new and write.is_followed and is_finished
        closed = self.files.close(write.record, is_finished, is_new)
        if closed and closed.version != write.record.version and not self._is_main():
            self.files.records.put(replace(closed, written_ns=0))

    def _start_polling(self) -> None:
        def poll() -> None:
            while True:
                time.sleep(POLL_S)
                self.end_closed(time.monotonic() - POLL_S)

        if self._poller is None or not self._poller.is_alive():
            self._poller = threading.Thread(target=poll, daemon=True)
            with suppress(RuntimeError):  # The interpreter is shutting down.
                self._poller.start()

    def end_closed(self, before_s: float) -> None:
        """End the writes before a time whose files are no longer open."""
        writes = [each for each in self._writes if not each.is_followed and each.began_s < before_s]
        with unwatched(), suppress(psutil.Error, OSError):
            paths = {Path(each.path) for each in psutil.Process().open_files()} if writes else ()
            for write in writes:
                if self.files.project / write.record.name not in paths:
                    self._end(write)

    # -- changes of names -------------------------------------------------------------------------

    def _on_rename(self, src: object, dst: object, *fds: int, keeps_source: bool = False) -> None:
        source = _entry(src, *fds[:1])
        target = _entry(dst, *fds[1:])
        if not (source and target and os.path.lexists(source)) or source == target:
            return
        self._on_access(target)
        self.end_closed(float("inf"))
        self._follow_moves(target, destroys=os.path.isfile(source) and not os.path.islink(target))
        is_listed = os.path.dirname(source) == self._last_listed != os.path.dirname(target)
        if is_listed and os.path.isfile(source):
            self._on_copy(self._last_listed)
        if name := self.name_of(target):
            self._announce(source, name)
        for path in _files_at(source):
            self._copy_record(path, target + path[len(source) :], keeps_source)
        if not keeps_source:
            self._forget(source, self.name_of(target) or None)

    def _copy_record(self, source: str, target: str, keeps_source: bool) -> None:
        old_name = self.name_of(source)
        name = self.name_of(target)
        record = self.files.own(old_name) if old_name else None
        stamp, ahead = stamp_of(source), self.files.records.get(name)
        if old_name and not record and (not stamp or (ahead and ahead.stamp == stamp)):
            return  # Another rank is making the same rename.
        if record is None and source in self._created:
            record = new_record(name, "finished", stamp)
        if record is not None:
            self._note_touched(target, os.path.lexists(target) and not self.files.own(name))
            self._note_created(target)
        else:
            self._created.pop(target, None)
        if name and record and self._has_room(name):
            moved = new_record(name, record.state, record.stamp, record.target)
            moved = replace(moved, written_ns=self._now_ns(), origin=record.origin, pid=record.pid)
            self.files.records.put(replace(moved, replaced=stamp_of(target)))
            for write in () if keeps_source else self._writes:
                if write.record.name == old_name:
                    write.record = moved
        elif name and record is None:
            self._withhold(name, CHANGED, stamp_of(target))

    def _on_symlink(self, src: Any, dst: object, dir_fd: int) -> None:
        link = _entry(dst, dir_fd)
        target = self.name_of(_entry(os.path.join(os.path.dirname(link), os.fsdecode(src))))
        name = self.name_of(link)
        if name and target and not os.path.lexists(link) and self._is_main():
            self.files.records.put(new_record(name, "link", target=target))

    def _on_remove(self, path: object, dir_fd: int | None = None) -> None:
        if entry := _entry(path, dir_fd):
            self._on_access(entry)
            record = self.files.own(self.name_of(entry))
            self._follow_moves(entry, destroys=not os.path.islink(entry))
            if record and record.state == "finished" and not os.path.lexists(entry):
                Path(entry).touch()  # The script's call still needs a file to delete.
            self._announce(entry, "")
            self._forget(entry, "")

    def _follow_moves(self, path: object, **change: bool) -> None:
        if self._moves:
            name = self.name_of(os.path.realpath(absolute_path(path)))
            if self._crowded.isdisjoint(Path(name).parents):
                self._moves.before_change(name, **change)

    def _announce(self, path: str, target: str) -> None:
        if self._moves and _is_folder(path) and (name := self.name_of(path)):
            self._moves.announce(name, target)

    def _forget(self, path: str, target: str | None) -> None:
        """Drop the records at a path, which is renamed to `target`, or deleted if that is empty."""
        for each in _files_at(path):
            self._created.pop(each, None)
            if name := self.name_of(each):
                self.files.records.drop(name)
                if not self._is_main():  # Other machines keep their copy.
                    self.files.exchanged.drop(name)
                self._counts.subtract(Path(name).parents)
        name = self.name_of(path)
        if name and _is_folder(path) and target is not None and self._is_main():
            move = new_record(f"{name}/", "moved", target=target)
            if last := self.files.records.get(move.name):
                targets = [*filter(None, (*last.earlier_targets, last.target))]
                move = replace(move, earlier_targets=targets[-MAX_EARLIER_TARGETS:])
            self.files.records.put(move)

    # -- which files count ------------------------------------------------------------------------

    def name_of(self, path: str) -> str:
        """Return the name of a path in the project folder, or "" if it is not watched."""
        name = path[len(self._prefix) :].replace(os.sep, "/")
        return name if path.startswith(self._prefix) and self.files.is_watched(name) else ""

    def _now_ns(self) -> int:
        return timestamp_ns() if self._is_main() else 0

    def _note_touched(self, path: str, is_replaced: bool = False) -> None:
        if len(self.touched) < MAX_FILES:
            self.touched.setdefault(path, is_replaced)

    def _note_created(self, path: str) -> None:
        self._created[path] = None
        if len(self._created) > MAX_FILES:
            with suppress(RuntimeError, KeyError):  # Another thread has changed the dict.
                del self._created[next(iter(self._created))]

    def _withhold(self, name: str, reason: str, stamp: str = "") -> None:
        if (record := self.files.records.get(name)) is None or record.state != "withheld":
            self.files.records.put(Record(name, "withheld", stamp, reason=reason))

    def _has_room(self, name: str) -> bool:
        """Return whether a file fits within `MAX_FILES`. A full folder does not block others."""
        parents = Path(name).parents
        if self.files.records.get(name) is not None:
            return True
        if not self._crowded.isdisjoint(parents):
            return False
        self._counts.update(parents)
        if full := [each for each in parents if self._counts[each] > MAX_FILES][:1]:
            large = [each for each in parents if self._counts[each] > MAX_FILES / 2]
            self._crowded.add(folder := (large + full)[0])
            self._counts.subtract(dict.fromkeys(folder.parents, self._counts[folder]))
            self._withhold(f"{folder.as_posix()}/", CROWDED)
        return not full


def _on_event(handler: Callable[..., object], *args: Any) -> None:
    if not _thread.is_ignored:
        with unwatched(), suppress(OSError, ValueError):
            handler(*args)


def _entry(path: object, dir_fd: int | None = None) -> str:
    """Return the real path of a folder's entry, without following the entry if it is a link."""
    folder, name = os.path.split(absolute_path(path))
    return os.path.join(os.path.realpath(folder), name) if name and dir_fd in (None, -1) else ""


def _is_folder(path: str) -> bool:
    return os.path.isdir(path) and not os.path.islink(path)


def _files_at(path: str) -> Iterator[str]:
    if not _is_folder(path):
        yield path
    else:
        for name in os.listdir(path):
            yield from _files_at(os.path.join(path, name))
