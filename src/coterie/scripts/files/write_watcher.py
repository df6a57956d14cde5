"""Observes which files a script's process writes, renames and deletes.

Audit events announce each change, but not its end. That is known from the `close` of a file object,
from the return of a native writer, or else from the process's list of open files. A `FolderScan`
finds the changes of child processes and of other native code.
"""

from __future__ import annotations

import atexit
import functools
import os
import re
import sys
import tempfile
import threading
import time
import weakref
from collections import Counter, deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import psutil

from coterie.errors import CoterieError
from coterie.machine.files.open_files import flush_open_files
from coterie.runs.folder.written_files import (
    CHANGED,
    FILE_TIME_ERROR_NS,
    NODE_COPY_VARIABLE,
    UNWATCHED,
    Record,
    State,
    WrittenFiles,
    folder_of,
    new_record,
    next_version,
    stamp_of,
    timestamp_ns,
)
from coterie.scripts.files.file_layer import Calls, Handler, Policy, absolute_path, intercept
from coterie.scripts.files.folder_scan import FolderScan, SkipsOpen
from coterie.scripts.files.saving import SavedPaths
from coterie.scripts.ranks.files.folder_uses import FolderUses

MAX_FILES = 10_000  # in one folder and its subfolders
MAX_LOGS = 100
POLL_S = 0.5
SCAN_S = 2.0
SCAN_SHARE = 0.02  # of one core, at most
CACHE_VARIABLE = re.compile(r"\w+_CACHE(_DIR|_HOME)?|(HF|TORCH|KERAS)_HOME")
CACHE_FOLDERS = ("AppData", "Caches")  # of Windows and macOS
HIDDEN_FOLDER = re.compile(r"([^/]+/)*?\.[^/]*(?=/)")
OUTSIDE = "a symbolic link leads out of the project folder"
ELSEWHERE = "the script has saved it outside the project folder"
HIDDEN = "it is a hidden folder. If it holds results, give it a name without a leading dot"
UNKNOWN_WRITER = (
    "Coterie cannot tell whether the script has written it. If it is a result, save it in a new "
    "subfolder that the script creates"
)
UNSCANNED = (
    "Coterie cannot scan so many entries. This concerns only what child processes and native code "
    "have written there, so let them save in a smaller folder"
)
PRIVATE = "it is named like a secret, and Coterie has not seen the script write it"
CROWDED = f"the script has written more than {MAX_FILES:,} files, and only the first are shared"


class _ThreadState(threading.local):
    is_ignored = False
    opened: list[_Write] | None = None  # by the current call of `open`
    has_opener = False
    saves_state = False
    data_entry = ""


_thread = _ThreadState()
_watchers: list[WriteWatcher] = []


@contextmanager
def unwatched(is_ignored: bool = True) -> Iterator[None]:
    """Ignore this thread's file accesses within the block, or count them again with `False`."""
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


@contextmanager
def saving_checkpoint() -> Iterator[None]:
    """Keep other agents from reading or receiving what this process writes within the block."""
    with _watchers[-1].saving() if _watchers else nullcontext():
        yield


@dataclass(eq=False)
class _Write:
    record: Record
    is_new: bool  # whether the file was truncated
    error: BaseException | None  # which was being handled when the write began
    began_s: float
    pid: int
    thread: int = field(default_factory=threading.get_ident)
    is_followed: bool = False  # whether its end will be reported


class WriteWatcher:
    """Keeps the records of the files that this process and its forks write.

    Args:
        files: The records.
        is_main: Returns whether other machines should get what is written now.
        before_access: Is called with the absolute path of whatever the script opens or lists.
        uses: The uses of folders, if this process is a rank that exchanges files at barriers.
        scan: Finds the changes that raise no audit event, if other machines need them.
    """

    def __init__(
        self,
        files: WrittenFiles,
        is_main: Callable[[], bool] = lambda: True,
        before_access: Callable[[str], None] | None = None,
        uses: FolderUses | None = None,
        scan: FolderScan | None = None,
    ) -> None:
        self.files = files
        self.uses = uses
        self._scan = scan
        self._scanning = threading.RLock()
        self._pid = os.getpid()
        self._saved: SavedPaths | None = None
        self._is_main = is_main
        self.before_access = before_access
        self._prefix = os.path.join(files.project, "")
        self._writes: list[_Write] = []
        self._created: dict[str, None] = {}  # the newest absolute paths, also outside the project
        # The first files and folders that were written, and whether each replaced a foreign file.
        self.touched: dict[str, bool] = {}
        self.exchange: Callable[[bool], object] = lambda fetches: None  # sends or fetches files now
        self.report: Callable[[], None] = lambda: None  # tells the run which files it lacks
        self._has_unreported = False
        self._own_stamps = deque[str](maxlen=MAX_FILES)  # of the files that it has finished
        self._counts = Counter[Path]()
        self._crowded = set[Path]()
        self._logs: dict[str, None] = {}  # the names of the newest files that were appended to
        self.tables: set[str] = set()  # the names of logs that are rewritten when they gain columns
        self._open_logs = weakref.WeakKeyDictionary[Any, str]()
        self._poller: threading.Thread | None = None
        self._first_step_ns: int | None = None  # of a rank

    def install(self) -> ExitStack:
        """Watch this process's writes, also in its exit handlers, unless the result is closed."""
        events: dict[str, Callable[..., object]] = {
            "open": self._on_open,
            "os.mkdir": self._on_mkdir,
            "os.rename": self._on_rename,
            "os.link": functools.partial(self._on_rename, keeps_source=True),
            "os.symlink": self._on_symlink,
            **dict.fromkeys(("os.remove", "shutil.rmtree"), self._on_remove),
            "os.rmdir": self._on_rmdir,
            **dict.fromkeys(("os.utime", "os.truncate"), self._on_touch),
            **dict.fromkeys(("os.listdir", "os.scandir"), self._on_listing),
        }
        stack = intercept(
            Policy.RECORD,
            {
                Calls.OPEN: self._open,
                Calls.NATIVE_WRITE: self._save,
                Calls.NATIVE_READ: self._load,
                **{name: functools.partial(_on_event, each) for name, each in events.items()},
            },
        )
        if (scan := self._scan) is not None:
            handlers: dict[Calls | str, Handler] = {
                Calls.RUN_PROGRAM: scan.run_program,
                **dict.fromkeys(("subprocess.Popen", "os.posix_spawn"), scan.note_child),
            }
            stack.enter_context(intercept(Policy.RECORD, handlers))
        if self.uses:
            stack.enter_context(intercept(Policy.RECORD, {Calls.CHECK: self._check}))
        atexit.register(self.finish)
        _watchers.append(self)
        stack.callback(_watchers.remove, self)
        return stack

    def note_step(self) -> None:
        """Count a rank's optimizer step. What it saves from now on is a result of training."""
        self._first_step_ns = self._first_step_ns or timestamp_ns() - FILE_TIME_ERROR_NS
        if self.uses:
            self.uses.note_step()

    def report_saves(self) -> None:
        """Tell the run about newly saved files, before it counts the work that follows them.

        The run would otherwise neither repeat a save nor miss its file if this machine were lost.
        """
        if self._has_unreported and self._pid == os.getpid():
            self._has_unreported = False
            with unwatched(), suppress(CoterieError, OSError):  # The agent reports again soon.
                self.report()

    def finish(self) -> None:
        """Count the files that are still open as finished, because the script has ended."""
        if writes := [each for each in self._writes if each.pid == os.getpid()]:
            flush_open_files()
        with unwatched(), suppress(OSError):
            for write in writes:
                self._record_end(write, is_finished=True)
            self.scan(skips_open="none")
            if self._scan and self.files.is_joined and not self.files.is_workspace:
                self._withhold_outside()
                self._withhold_hidden(self._scan)
        self.report_saves()

    def _withhold_outside(self) -> None:
        """Have the run name the results that stay on this machine, outside the project folder."""
        caches = [value for name, value in os.environ.items() if CACHE_VARIABLE.fullmatch(name)]
        folders = [tempfile.gettempdir(), "/dev", sys.prefix, *caches]
        expected = [self.files.project, *(Path(each).resolve() for each in folders if each)]
        node_copy = os.environ.get(NODE_COPY_VARIABLE)  # It lies in the temporary folder.
        # Without a step, nothing separates the files of a rank's set-up from its results.
        only_infers = self.uses is not None and self._first_step_ns is None
        for path in map(Path, list(self._created) if self._is_main() else ()):
            is_elsewhere = not any(map(path.is_relative_to, expected))
            if node_copy and path.is_relative_to(node_copy):
                is_elsewhere = not path.is_relative_to(self.files.project)
            is_cache = any(UNWATCHED.fullmatch(p) or p in CACHE_FOLDERS for p in path.parts)
            if is_elsewhere and not is_cache and path.is_file():
                is_setting = any(part.startswith(".") for part in path.parts)  # of some tool
                name = path.as_posix()
                result = name if only_infers else self._as_result(name, stamp_of(path))
                self._withhold(name, ELSEWHERE, result="" if is_setting else result)

    def _withhold_hidden(self, scan: FolderScan) -> None:
        """Have the run name the hidden folders in which the script has left files here."""
        for path in reversed([*self._created]) if self._is_main() else ():
            found = HIDDEN_FOLDER.match(self.name_of(path))
            if found and os.path.isfile(path) and os.path.getsize(path):  # A lock is empty.
                result = self._as_result(self.name_of(path), stamp_of(path))
                self._withhold(found[0], HIDDEN, result=result)
        for name in scan.changed_hidden_folders() if self._is_main() else ():
            self._withhold(name, HIDDEN, may_be_foreign=True)

    @contextmanager
    def saving(self) -> Iterator[None]:
        """Keep other agents from reading or receiving what is written within the block."""
        if self._saved is not None:
            yield
            return
        with unwatched():
            self._on_access(self.files.project)  # A new main process first fetches the files.
            self._saved = SavedPaths(self.files)
        try:
            yield
            self.scan(skips_open="all")
        finally:
            self._saved.close()
            self._saved = None

    @contextmanager
    def saving_state(self, file: object = None) -> Iterator[None]:
        """Mark what this thread writes within the block, and an open `file`, as free of data."""
        is_outermost = file is None and not _thread.saves_state
        if is_outermost:  # What native code has written so far is something else.
            self.scan(skips_open="all")
        for write in self._new_writes_to(file):
            write.record = replace(write.record, is_state=True)
        before, _thread.saves_state = _thread.saves_state, True
        try:
            yield
            if is_outermost:
                self.scan(skips_open="all")
        finally:
            _thread.saves_state = before

    @contextmanager
    def saving_data(self, file: object, entry: str) -> Iterator[None]:
        """Note the entry for which an open `file`, or a file of the block, may hold data."""
        for write in self._new_writes_to(file):
            write.record = replace(write.record, data_entry=entry)
        before, _thread.data_entry = _thread.data_entry, entry
        try:
            yield
        finally:
            _thread.data_entry = before

    def _new_writes_to(self, file: object) -> list[_Write]:
        name = self._name_inside(getattr(file, "name", None)) if hasattr(file, "write") else ""
        return [each for each in self._writes if each.record.name == name and each.is_new]

    def prepare_barrier(self, is_thorough: bool) -> None:
        """Record all that has been written so far, before the ranks exchange their files.

        A thorough call also scans the folders, and includes the files that this thread has open.
        """
        self.end_closed(float("inf"))
        if is_thorough or (self._scan and self._scan.has_run_program):
            self.scan(skips_open="children")
        for write in list(self._writes) if is_thorough else ():
            if (write.pid, write.thread) == (os.getpid(), threading.get_ident()):
                with unwatched(), suppress(OSError):
                    self._record_flushed(write)

    def _record_flushed(self, write: _Write) -> None:
        stamp = stamp_of(self.files.project / write.record.name)
        if stamp not in ("", write.record.stamp) and not stamp.startswith("0 "):
            record = next_version(replace(write.record, is_appended=True), "open", stamp)
            write.record = replace(record, pid=write.pid, was_finished=True, is_flushed=True)
            write.is_new = False
            self._put(write.record)

    # -- changes that raise no audit event --------------------------------------------------------

    def start_scanning(self) -> None:
        """Scan in the background, so that a killed process has sent the files of its children."""

        def repeat() -> None:
            while True:
                began_s = time.thread_time()
                self.scan(skips_open="all", min_age_s=POLL_S)
                time.sleep(max(SCAN_S, (time.thread_time() - began_s) / SCAN_SHARE))

        threading.Thread(target=repeat, name="script scans", daemon=True).start()

    def scan(
        self, skips_open: SkipsOpen, min_age_s: float = 0.0, state: State = "finished"
    ) -> None:
        """Record what child processes and native code have changed since the last scan."""
        if self._scan is None or self._pid != os.getpid():
            return
        with self._scanning, unwatched(), suppress(OSError):
            found = self._scan.find(skips_open, min_age_s)
            for each in found.written:
                if self._has_room(each.name):
                    record = new_record(each.name, state, each.stamp)
                    record = replace(record, written_ns=self._now_ns(), overwritten=each.earlier)
                    record = replace(record, is_native=True, is_state=_thread.saves_state)
                    self._put(record, changed_ns := int(each.stamp.split()[1]))
                    self._note_filled(each.name, changed_ns)
            for name in found.deleted:
                self._forget(self._prefix + name.replace("/", os.sep), "")
            for name in found.deleted_folders:
                self._record_move(name, "")
            for reason, names in (
                (UNKNOWN_WRITER, found.unexplained),
                (PRIVATE, found.private),
                (UNSCANNED, found.unscanned),
            ):
                for name in names if self._is_main() else ():
                    self._withhold(name, reason, may_be_foreign=True)

    def claim_files(self) -> None:
        """Count this process as the main one, also for the files that it has already written."""
        self._is_main = lambda: True
        with unwatched(), suppress(OSError):
            self.files.mark_as_writer()
            for record in self.files.records.all().values():
                if record.version and not record.written_ns:
                    self.files.records.put(replace(record, written_ns=timestamp_ns()))

    def has_written(self, record: Record) -> bool:
        """Return whether this process has given a file its recorded content."""
        if record.state == "open":
            return record.pid == os.getpid()
        return record.stamp in self._own_stamps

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

    def seek_log_ends(self) -> None:
        """Let the open logs continue at their ends, after they have been truncated."""
        for file in list(self._open_logs):
            with suppress(OSError, ValueError):  # It is closed.
                file.seek(0, os.SEEK_END)

    @contextmanager
    def writing(self, path: object) -> Iterator[None]:
        """Follow native code that writes a whole file within the block."""
        write = None
        if not _thread.is_ignored:
            with unwatched(), suppress(OSError, ValueError):
                self._on_access(path)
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

    def _load(self, load: Any, file: object) -> Any:
        _on_event(self._on_open, file, None, os.O_RDONLY)
        return load(file)

    def _check(self, original: Any, /, *args: Any, **options: Any) -> Any:
        result = original(*args, **options)
        if args and self.uses:
            _on_event(self._on_seen if result else self._on_check, args[0])
        return result

    def _on_seen(self, path: object) -> None:
        if self.uses and self._pid == os.getpid():
            self.uses.note_seen(self._name_inside(path))

    def _on_check(self, path: object) -> None:
        if self.uses and self._pid == os.getpid():
            self.uses.note_checked(self._name_inside(path))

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
        close_raw = raw.close  # A queued job follows this call too.

        def close() -> None:
            vars(raw).pop("close", None)
            try:
                close_raw()
            finally:
                with suppress(Exception):  # The interpreter may be shutting down.
                    error = sys.exception()
                    for write in writes:
                        is_raised = error not in (None, write.error)
                        self._end(write, is_raised and not isinstance(error, SystemExit))

        raw.close = close

    def _on_open(self, path: object, mode: str | None, flags: int) -> None:
        self._on_access(path)
        if self.uses and not flags & (os.O_WRONLY | os.O_TRUNC):
            self.uses.note_read(self._name_of_output(path))
            if self._pid == os.getpid():  # A loader's worker reads only samples.
                self.uses.note_opened(self._name_inside(path))
        # An opener may choose another path and other flags, and raises an event of its own.
        if not flags & (os.O_WRONLY | os.O_RDWR) or (mode and _thread.has_opener):
            return
        if flags & os.O_EXCL and os.path.lexists(absolute_path(path)):
            return
        if write := self._begin(path, bool(flags & os.O_TRUNC), bool(flags & os.O_APPEND)):
            if _thread.opened is None:
                self._start_polling()
            else:
                write.is_followed = True
                _thread.opened.append(write)

    def _on_mkdir(self, path: object, mode: int, dir_fd: int) -> None:
        self._note_touched(folder := os.path.realpath(absolute_path(path)))
        if dir_fd != -1 or not (name := self.name_of(os.path.join(folder, "x")).removesuffix("x")):
            return
        if self._scan:
            self._scan.add_output(name.removesuffix("/"))
        if self.uses:
            self.uses.note_present(name.removesuffix("/"))
        if self.uses and (not os.path.lexists(folder) or _is_folder(folder)):
            # Another machine may have renamed a folder that still exists here.
            known = self.files.records.get(name)
            record = replace(new_record(name, "folder"), interval=self.uses.interval)
            if not os.path.lexists(folder):
                if self._has_room(name):
                    self._put(record)
            elif not (known and (known.state, known.interval) == ("folder", record.interval)):
                self.files.records.put(record)

    def _on_touch(self, path: object, *_: object) -> None:
        record = self.files.own(self.name_of(os.path.realpath(absolute_path(path))))
        if record and record.state != "open" and self._begin(path, truncates=False):
            self._start_polling()

    def _on_listing(self, path: object) -> None:
        self._on_access(path)
        if self.uses:
            self._on_check(path)
            self.uses.note_hidden(self._name_inside(path))
            self.uses.note_listed(self._name_of_output(path))
            if absolute_path("." if path is None else path) == str(self.files.project):
                self.uses.note_top_listed()

    def _on_access(self, path: object) -> None:
        if self.before_access and self._saved is None and (absolute := absolute_path(path)):
            self.before_access(absolute)

    def _begin(self, file: object, truncates: bool, appends: bool = False) -> _Write | None:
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
                self._withhold(name, OUTSIDE, stamp, result=self._as_result(name))
            return None
        if not is_own:
            self._withhold(name, CHANGED, stamp, result=name if self._is_main() else "")
            return None
        if not self._has_room(name):
            return None
        record = replace(own or Record(name, "open", stamp), written_ns=self._now_ns())
        was_finished = record.state == "finished" or (
            record.state == "open" and record.was_finished
        )
        record = replace(record, state="open", pid=os.getpid(), was_finished=was_finished)
        record = replace(record, is_flushed=False, is_appended=appends)
        is_state = _thread.saves_state or (record.is_state and not (truncates or appends))
        record = replace(record, is_state=is_state, data_entry=_thread.data_entry, is_renamed=False)
        if own is None:
            record = replace(record, overwritten=stamp)
        if self.uses:
            interval = self.uses.interval
            is_earlier = own is not None and (own.is_continued or own.interval != interval)
            record = replace(record, interval=interval, is_continued=appends and is_earlier)
            record = replace(record, step=self.uses.step_at())
        self.files.records.put(record)
        self._note_filled(name)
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
        if closed:
            self._own_stamps.append(closed.stamp)
            self._has_unreported |= not closed.is_appended and self._is_main()
        if closed and closed.version != write.record.version and not self._is_main():
            self.files.records.put(replace(closed, written_ns=0))
        if self.uses:
            self.files.count_change()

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
        if self._scan and self._scan.has_run_program and self.name_of(source):
            self.scan(skips_open="children")
        if self.uses and _is_folder(source):
            self.uses.note_moved(self.name_of(source), self.name_of(target))
        elif self.uses:
            self.uses.note_read(self._name_of_output(source))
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
        is_output = old_name and self._scan and self._scan.is_unrecorded_output(old_name, stamp)
        if record is None and (source in self._created or is_output):
            record = new_record(name, "finished", stamp)
            record = replace(record, is_native=bool(is_output), is_state=_thread.saves_state)
            record = replace(record, data_entry=_thread.data_entry)
        if record is not None:
            self._note_touched(target, os.path.lexists(target) and not self.files.own(name))
            self._note_created(target)
        else:
            self._created.pop(target, None)
        if name and record and self._has_room(name):
            moved = new_record(name, record.state, record.stamp, record.target)
            moved = replace(moved, written_ns=self._now_ns(), origin=record.origin, pid=record.pid)
            moved = replace(moved, is_native=record.is_native, is_state=record.is_state)
            moved = replace(moved, is_renamed=bool(record.origin), data_entry=record.data_entry)
            earlier = self.files.own(name)
            overwritten = earlier.overwritten if earlier else stamp_of(target)
            self._put(replace(moved, replaced=stamp_of(target), overwritten=overwritten))
            self._note_filled(name)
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
            self._put(new_record(name, "link", target=target))

    def _on_remove(self, path: object, dir_fd: int | None = None) -> None:
        if entry := _entry(path, dir_fd):
            self._on_access(entry)
            if self.uses and _is_folder(entry):
                self.uses.note_moved(self.name_of(entry), "")
            self._forget(entry, "")

    def _on_rmdir(self, path: object, dir_fd: int | None = None) -> None:
        if self.uses and _is_folder(entry := _entry(path, dir_fd)) and not os.listdir(entry):
            self._forget(entry, "")

    def _forget(self, path: str, target: str | None) -> None:
        """Drop the records at a path, which is renamed to `target`, or deleted if that is empty."""
        if self.uses and (name := self.name_of(path)):
            self.uses.note_deleted(name, _is_folder(path))
        for each in _files_at(path):
            self._created.pop(each, None)
            if name := self.name_of(each):
                self.files.records.drop(name)
                if self._scan:
                    self._scan.note_removed(name)
                if not self._is_main():  # Other machines keep their copy.
                    self.files.exchanged.drop(name)
                self._counts.subtract(Path(name).parents)
        name = self.name_of(path)
        if name and _is_folder(path) and target is not None:
            self._record_move(name, target)
        elif name and self.uses:
            self.files.count_change()

    def _record_move(self, folder: str, target: str) -> None:
        if self._is_main():
            self._put(new_record(f"{folder}/", "moved", target=target))

    def _put(self, record: Record, changed_ns: int | None = None) -> None:
        """Record a change that the next barrier must pass on."""
        self._has_unreported |= self._is_main()
        if self.uses is None:
            self.files.records.put(record)
        else:
            step = self.uses.step_at(changed_ns)
            self.files.records.put(replace(record, interval=self.uses.interval, step=step))
            self.files.count_change()

    def _note_filled(self, name: str, changed_ns: int | None = None) -> None:
        if self._scan:
            self._scan.add_output(folder_of(name))
        if self.uses:
            self.uses.note_written(name, changed_ns)

    # -- which files count ------------------------------------------------------------------------

    def name_of(self, path: str) -> str:
        """Return the name of a path in the project folder, or "" if it is not watched."""
        name = path[len(self._prefix) :].replace(os.sep, "/")
        return name if path.startswith(self._prefix) and self.files.is_watched(name) else ""

    def _name_of_output(self, path: object) -> str:
        """Return the name of a path at, in or above an output folder, or else ""."""
        name = self._name_inside(path)
        return name if name and self._scan and self._scan.is_near_output(name) else ""

    def _name_inside(self, path: object) -> str:
        """Return the name of a path in the project folder, without accessing the disk."""
        absolute = absolute_path(path)
        name = absolute[len(self._prefix) :].replace(os.sep, "/")
        return name if absolute.startswith(self._prefix) else ""

    def _now_ns(self) -> int:
        return timestamp_ns() if self._is_main() else 0

    def _note_touched(self, path: str, is_replaced: bool = False) -> None:
        if self._saved is not None and path not in self._saved.paths:
            self._saved.add(path)
        if len(self.touched) < MAX_FILES:
            self.touched.setdefault(path, is_replaced)

    def _note_created(self, path: str) -> None:
        self._created[path] = None
        if len(self._created) > MAX_FILES:
            with suppress(RuntimeError, KeyError):  # Another thread has changed the dict.
                del self._created[next(iter(self._created))]

    def _as_result(self, name: str, stamp: str = "") -> str:
        """Return the name if training has written a file with this stamp, or writes it now."""
        changed_ns = int(stamp.split()[1]) if stamp else timestamp_ns()
        is_trained = self._first_step_ns is not None and changed_ns >= self._first_step_ns
        return name if is_trained or (self._is_main() and self.files.is_result(name)) else ""

    def _withhold(
        self,
        name: str,
        reason: str,
        stamp: str = "",
        may_be_foreign: bool = False,
        result: str = "",
    ) -> None:
        if (record := self.files.records.get(name)) is None or record.state != "withheld":
            record = Record(name, "withheld", stamp, reason=reason, target=result)
            self._put(replace(record, may_be_foreign=may_be_foreign))
        elif result and not record.target:  # as after this process has become the main one
            self._put(replace(record, target=result))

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
            crowded = f"{folder.as_posix()}/"
            self._withhold(crowded, CROWDED, result=self._as_result(name) and crowded)
        return not full


def record_after_kill(files: WrittenFiles, scan: FolderScan) -> None:
    """Record what the children of killed ranks have written since the ranks' last scans."""
    for name, record in files.records.all().items():
        if record.state in ("folder", "open", "finished", "unfinished") and not record.origin:
            scan.add_output(folder_of(name))
    watcher = WriteWatcher(files, uses=FolderUses(files, attempt=""), scan=scan)
    watcher.scan(skips_open="none", state="unfinished")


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
