"""Logs which files and variables a Python process of a queued job uses.

Any interpreter that the job starts imports this file, so it needs only the standard library. A
record is a letter for its kind, a path or a name, and a null byte.
"""

from __future__ import annotations

import builtins
import contextvars
import functools
import io
import os
import stat
import sys
from importlib.machinery import PathFinder

TYPE_CHECKING = False  # Importing `typing` would slow down the start of each process.
if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from typing import Any

LOG_VARIABLE = "COTERIE_WATCH"  # the path of the log
READS_VARIABLE = "COTERIE_WATCH_READS"  # is set if this machine may lack a file
# If the system reports the calls of native code, this is the descriptor with which `lstat` is not.
FILTER_VARIABLE = "COTERIE_WATCH_FILTER"
NAMES_VARIABLE = "COTERIE_WATCH_VARIABLES"  # those that differ here, joined by equal signs
REQUIRED_VARIABLE = "COTERIE_REQUIRED_VARIABLES"  # A process that reads one of these ends.
# Libraries may have set these on the user's machine, so only the job's own code can miss one.
LATE_VARIABLE = "COTERIE_LATE_VARIABLES"
EXIT_CANNOT_RUN = 78  # of an agent whose machine cannot give the job what it needs
APPENDED = "a"
REPLACED = "r"
WRITTEN = "w"  # in any other way
CREATED_FOLDER = "d"
ABSENT = "m"
READ = "o"
LISTED = "l"
CONNECTED = "s"  # the path of a socket
VARIABLE = "v"
IGNORED = "i"  # The filter's report of this path is not about the job's native code.
STARTED = "p"  # the first word of another program's command line
EXECUTED = "e"  # a file of Python code
MISSING_MODULE = "n"
NATIVE_PACKAGE = "c"
REMOVED_LINK = "x"  # which stood for the first output folder of a resumed script
BEGUN = "b"  # Unlike the others, these two are logged for each write.
FINISHED = "f"  # a size, a modification time and a path
UNWATCHED_EVENT = "coterie.unwatched"  # says whether Coterie itself makes the next calls
TRIAL_EVENT = "coterie.trial"  # says whether the run would send the samples of a missing file
FREQUENT_EVENTS = {"builtins.id", "object.__getattr__", "sys._getframe"}
PACKAGE_FOLDER = __file__.rsplit(os.sep, 4)[0] + os.sep  # This file cannot import `coterie`.
SYSTEM_FOLDERS = ("/lib", "/usr/lib", "/System/", os.environ.get("SYSTEMROOT", "C:\\Windows"))
MAX_READS_IN_FOLDER = 100  # outside the workspace, where a dataset may have millions of files
# These functions raise no audit event. The file is their second argument.
NATIVE_WRITERS = {
    "torch": ("save", "ScriptModule.save"),
    "torch.export": ("save",),
    "safetensors.torch": ("serialize_file",),
    "safetensors.numpy": ("serialize_file",),
}
# A script that catches up gets other functions in their place.
_lstat, _open, _stat = os.lstat, os.open, os.stat


def kind_of_open(flags: int) -> str:
    """Return how opening a file with these flags changes it, or "" if it only reads."""
    if not flags & (os.O_WRONLY | os.O_RDWR | os.O_CREAT):
        return ""
    if flags & getattr(os, "O_DIRECTORY", 0):  # With `O_TMPFILE`, the file gets no name.
        return ""
    if flags & (os.O_TRUNC | os.O_EXCL):
        return REPLACED
    return APPENDED if flags & os.O_APPEND and not flags & os.O_RDWR else WRITTEN


class _Finder:
    def __init__(self, find: Callable[[str, Any], Any]) -> None:
        self._find = find

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> Any:
        return self._find(name, path)


class _Open:
    """Stands in for `open`, which is pickled by its name and does not bind as a method."""

    def __init__(self, original: Callable[..., Any], call: Callable[..., Any]) -> None:
        functools.update_wrapper(self, original)
        self.__module__ = "io"
        self._call = call

    def __call__(self, /, *args: Any, **options: Any) -> Any:
        return self._call(*args, **options)

    def __reduce__(self) -> str:
        return "open"


class _Watcher:
    def __init__(self) -> None:
        self._log = os.environ[LOG_VARIABLE]
        self._has_reads = READS_VARIABLE in os.environ
        self._names = {*filter(None, os.environ.get(NAMES_VARIABLE, "").split("="))}
        self._required = os.environ.get(REQUIRED_VARIABLE, "").split("=")
        self._late_names = {*filter(None, os.environ.get(LATE_VARIABLE, "").split("="))}
        self._has_filter = FILTER_VARIABLE in os.environ
        self._own_descriptor = int(os.environ.get(FILTER_VARIABLE, 0))
        self._store = os.path.join(os.path.dirname(os.path.dirname(self._log)), "")
        self._standard = (os.path.dirname(os.__file__), os.path.join(sys.base_prefix, "DLLs"))
        self._first_import_path = {*sys.path}
        self._num_reads: dict[str, int] = {}  # by folder
        self._logged: set[tuple[str, str]] = set()
        self._is_quiet = contextvars.ContextVar("is_quiet", default=False)
        self._is_own = contextvars.ContextVar("is_own", default=False)
        self._is_trial = False
        self._open = self._opening(io.open)

    def install(self) -> None:
        sys.addaudithook(self._audit)
        if self._has_reads:
            os.makedirs = self._quietly(os.makedirs)
            os.path.realpath = self._resolving(os.path.realpath)
            os.lstat = _in_place_of(os.lstat, self._look_at_link)
            for name in ("stat", "readlink"):
                setattr(os, name, self._looking(getattr(os, name), is_listing=False))
            for name in ("listdir", "scandir"):
                setattr(os, name, self._looking(getattr(os, name), is_listing=True))
            if os.name == "nt":  # These do not call `stat` there.
                for name in ("exists", "isfile", "isdir", "islink", "lexists"):
                    setattr(os.path, name, self._looking(getattr(os.path, name), False))
            for folder in sys.path:  # The interpreter has listed them while it started.
                self._see(IGNORED, folder)
            sys.meta_path.append(_Finder(self._see_missing_module))
        for module in (builtins, io):
            vars(module)["open"] = self._open
        sys.meta_path.insert(sys.meta_path.index(PathFinder), _Finder(self._find_writers))
        for name in NATIVE_WRITERS.keys() & sys.modules.keys():
            self._watch_writers(sys.modules[name])
        if self._names or self._late_names:
            self._watch_variables()

    def _record(self, kind: str, text: str) -> None:
        if (kind, text) in self._logged:
            return
        if kind not in (BEGUN, FINISHED):
            self._logged.add((kind, text))
        try:
            descriptor = _open(self._log, os.O_WRONLY | os.O_APPEND | getattr(os, "O_BINARY", 0))
            try:
                os.write(descriptor, os.fsencode(f"{kind}{text}\0"))
            finally:
                os.close(descriptor)
        except (OSError, ValueError):  # The job has ended, or the path is invalid anyway.
            return

    def _see(self, kind: str, file: object) -> None:
        is_read = kind in (READ, LISTED, ABSENT)
        if (is_read and not self._has_reads) or (kind == IGNORED and not self._has_filter):
            return
        is_ignored = self._is_quiet.get() or (is_read and (self._is_own.get() or self._is_trial))
        if not isinstance(file, (str, bytes, os.PathLike)):
            return
        try:
            path = os.path.abspath(os.fsdecode(file))
        except (OSError, ValueError):
            return
        if path == self._log or "__pycache__" in path:
            return
        if is_read:
            if not self._exists(path):
                kind = ABSENT
            elif kind == ABSENT or (kind == READ and not self._counts_read(path)):
                return
        if not is_ignored:
            self._record(kind, path)
        elif is_read and self._has_filter:
            self._record(IGNORED, path)

    def _counts_read(self, path: str) -> bool:
        """Return whether a file is among the first that are read in a folder of this machine."""
        if path.startswith((self._store, "/proc/")) or (READ, path) in self._logged:
            return False
        folder = os.path.dirname(path)
        self._num_reads[folder] = self._num_reads.get(folder, 0) + 1
        return self._num_reads[folder] <= MAX_READS_IN_FOLDER + 1  # One more shows the excess.

    def _audit(self, event: str, args: tuple[Any, ...]) -> None:
        if event in FREQUENT_EVENTS:
            return
        if event == "open":
            kind = kind_of_open(args[2])
            if kind and self._is_folder(args[0]):  # `tempfile` opens files by their folder's name.
                return
            # Without a mode, the event is from `os.open`, whose path may be relative to any folder.
            if kind or args[1]:
                self._see(kind or READ, args[0])
        elif event in ("os.rename", "os.link", "os.symlink"):
            self._see(ABSENT, args[0] if event == "os.rename" else None)
            self._see(REPLACED, args[1])
        elif event == "_winapi.CopyFile2":  # as in `shutil.copy2` and `Path.copy`
            self._see(READ, args[0])
            self._see(REPLACED, args[1])
        elif event == "os.remove" and args[1] == -1:
            self._see(ABSENT, args[0])
        elif event == "os.mkdir":
            self._see(CREATED_FOLDER, args[0])
        elif event == UNWATCHED_EVENT:
            self._is_own.set(args[0])
        elif event == TRIAL_EVENT:
            self._is_trial = args[0]
        elif event == "coterie.remove_link":
            self._see(REMOVED_LINK, args[0])
        elif event == "socket.connect" and isinstance(args[1], str) and "\0" not in args[1]:
            self._see(CONNECTED, args[1])
        elif event == "sqlite3.connect":
            self._see(WRITTEN, args[0])
        elif event in ("subprocess.Popen", "os.exec", "os.posix_spawn", "os.system"):
            self._see_command(args[0] if event == "os.system" else args[1])
        elif event in ("os.listdir", "os.scandir"):  # `_looking` logs the job's own listings.
            self._see(IGNORED, args[0] or ".")
        elif event == "exec":
            file = getattr(args[0], "co_filename", "")
            if file.endswith(".py") and not ("-packages" in file or self._is_standard(file)):
                self._see(EXECUTED, file)
        elif event == "import" and args[1] and not self._is_standard(args[1]):
            # Only the event of a native module has a file.
            self._record(NATIVE_PACKAGE, args[0].partition(".")[0].lstrip("_"))
        elif event == "ctypes.dlopen" and isinstance(args[0], str):
            self._see_library(args[0])

    def _see_library(self, path: str) -> None:
        """Record that `ctypes` has loaded a native library, unless the system provides it."""
        if "-packages" in path:
            folder = path.rpartition("-packages")[2][1:].split(os.sep)[0]
            self._record(NATIVE_PACKAGE, folder.removesuffix(".libs"))
        elif os.path.dirname(path) and not path.startswith(SYSTEM_FOLDERS):
            self._record(NATIVE_PACKAGE, os.path.basename(path))

    def _is_standard(self, file: str) -> bool:
        return file.startswith(self._standard) and "-packages" not in file

    def _see_missing_module(self, name: str, folders: Any) -> None:
        if folders is None:
            self._record(MISSING_MODULE, name)
            for folder in {*map(str, sys.path)} - self._first_import_path:
                self._see(ABSENT, os.path.join(folder, f"{name}.py"))
                self._see(ABSENT, os.path.join(folder, name, "__init__.py"))

    def _find_writers(self, name: str, folders: Any) -> Any:
        """Find a module with native writers, and have them watched once it is imported."""
        if name not in NATIVE_WRITERS:
            return None
        spec: Any = PathFinder.find_spec(name, folders)
        if spec is None or spec.loader is None:
            return None
        execute = spec.loader.exec_module

        def execute_and_watch(module: Any) -> None:
            execute(module)
            self._watch_writers(module)

        spec.loader.exec_module = execute_and_watch
        return spec

    def _watch_writers(self, module: Any) -> None:
        for name in NATIVE_WRITERS[module.__name__]:
            parent, _, attribute = name.rpartition(".")
            owner = getattr(module, parent, None) if parent else module
            if hasattr(owner, attribute):
                write = self._writing(getattr(owner, attribute))
                write.__module__ = module.__name__  # A pickle looks it up there.
                setattr(owner, attribute, write)

    def _writing(self, original: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(original)
        def write(*args: Any, **options: Any) -> Any:
            self._see(REPLACED, file := args[1] if len(args) > 1 else options.get("f"))
            path = self._begin(file)
            result = original(*args, **options)
            self._finish(path)
            return result

        return write

    def _opening(self, original: Callable[..., Any]) -> Any:
        def open_file(file: Any, mode: str = "r", *args: Any, **options: Any) -> Any:
            opened = original(file, mode, *args, **options)
            if ("w" in mode or "x" in mode) and (path := self._begin(file)):
                buffer = getattr(opened, "buffer", opened)
                self._finish_on_close(getattr(buffer, "raw", buffer), path)
            return opened

        return _Open(original, open_file)

    def _finish_on_close(self, raw: Any, path: str) -> None:
        handled = id(sys.exc_info()[1])  # A program may save while it handles an exception.
        exc_info, is_finalizing = sys.exc_info, sys.is_finalizing

        def close() -> None:
            vars(raw).pop("close", None)
            error = exc_info()[1]
            if not is_finalizing() and (error is None or id(error) == handled):
                self._finish(path, raw)
            raw.close()

        raw.close = close

    def _begin(self, file: object) -> str:
        if self._is_own.get() or not isinstance(file, (str, bytes, os.PathLike)):
            return ""
        self._record(BEGUN, path := os.path.abspath(os.fsdecode(file)))
        return path

    def _finish(self, path: str, raw: Any = None) -> None:
        try:  # An opener, as that of `tempfile`, may have chosen another path.
            status = self._own_lstat(path) if raw is None else os.fstat(raw.fileno())
        except (OSError, ValueError):
            return
        self._record(FINISHED, f"{status.st_size} {status.st_mtime_ns} {path}")

    def _see_command(self, command: Any) -> None:
        arguments = [command] if isinstance(command, (str, bytes, os.PathLike)) else command
        text = " ".join(map(os.fsdecode, arguments))
        # PyTorch's CUDA build looks for a library with `ldconfig` while it is imported.
        is_helper = " -m coterie." in text or PACKAGE_FOLDER in text or text == "/sbin/ldconfig -p"
        if not is_helper:  # Coterie's processes are observed too, or use none of the job's files.
            self._record(STARTED, text.partition(" ")[0])
        for name in self._names:
            if any(form.format(name) in text for form in ("${}", "${{{}", "%{}%")):
                self._see_variable(name)

    def _see_variable(self, name: str) -> None:
        self._record(VARIABLE, name)
        if name in self._required or name in self._late_names:
            text = f"It reads {name}. To send variables, name them with --env or --secret."
            os.write(2, f"coterie: {text}\n".encode(errors="replace"))
            os._exit(EXIT_CANNOT_RUN)

    def _looking(self, original: Callable[..., Any], is_listing: bool) -> Any:
        def look(*args: Any, **options: Any) -> Any:
            file = args[0] if args else options.get("path", ".")
            is_on_import_path = isinstance(file, str) and file in sys.path
            if options.get("dir_fd") is None and not is_on_import_path:
                self._see(LISTED if is_listing else ABSENT, file)
            while True:
                try:
                    return original(*args, **options)
                except InterruptedError as error:  # A signal has ended the wait for the filter.
                    if error.errno is None:  # The job's own handler has raised it.
                        raise

        return _in_place_of(original, look)

    def _look_at_link(self, path: Any, *, dir_fd: int | None = None) -> os.stat_result:
        if dir_fd is not None:
            return _lstat(path, dir_fd=dir_fd)
        try:
            return self._own_lstat(path)
        except FileNotFoundError:
            if not (self._is_quiet.get() or self._is_own.get()):
                self._see(ABSENT, path)
            raise

    def _own_lstat(self, path: Any) -> os.stat_result:
        """Call `lstat` without the filter, which would take that for a read of native code."""
        if not (self._has_filter and path):
            return _lstat(path)
        text = os.fsdecode(path)
        try:
            whole = text if text.startswith("/") else f"{os.getcwd()}/{text}"
            return _lstat(whole, dir_fd=self._own_descriptor)
        except OSError as error:
            error.filename = os.fspath(path)
            raise

    def _exists(self, path: str) -> bool:
        try:
            self._own_lstat(path)
        except (OSError, ValueError):
            return False
        return True

    def _is_folder(self, file: Any) -> bool:
        try:
            # The filter would take a failed `stat` for a read of the job.
            return self._exists(file) and stat.S_ISDIR(_stat(file).st_mode)
        except (OSError, TypeError, ValueError):
            return False

    def _resolving(self, realpath: Callable[..., Any]) -> Any:
        @functools.wraps(realpath)
        def resolve(*args: Any, **options: Any) -> Any:
            # Unless it is strict, it needs none of the folders that it looks for.
            token = self._is_quiet.set(self._is_quiet.get() or not options.get("strict"))
            try:
                return realpath(*args, **options)
            finally:
                self._is_quiet.reset(token)

        return resolve

    def _quietly(self, makedirs: Callable[..., None]) -> Callable[..., None]:
        @functools.wraps(makedirs)
        def make(name: Any, *args: Any, **options: Any) -> None:
            self._see(CREATED_FOLDER, name)
            token = self._is_quiet.set(True)  # It looks for each parent, but needs none.
            try:
                makedirs(name, *args, **options)
            finally:
                self._is_quiet.reset(token)

        return make

    def _is_read_by_job(self, frame: Any) -> bool:
        """Return whether the job's own code reads a variable, other than to give it a default."""
        while frame and frame.f_globals.get("__name__") in ("os", "collections.abc"):
            if frame.f_code.co_name == "setdefault":
                return False
            frame = frame.f_back
        file = frame.f_code.co_filename if frame else "<"
        return not ("-packages" in file or file.startswith(("<", PACKAGE_FOLDER, *self._standard)))

    def _watch_variables(self) -> None:
        kind: Any = type(os.environ)
        get, iterate = kind.__getitem__, kind.__iter__

        copied: list[Any] = []  # A copy of all variables reads them in this order, from the end.

        def read(variables: Any, key: Any) -> Any:
            if copied[-1:] == [key]:
                del copied[-1:]
                return get(variables, key)
            copied.clear()
            name = key.upper() if os.name == "nt" else key
            if name in self._names:
                self._see_variable(name)
            try:
                return get(variables, key)
            except KeyError:
                if name in self._late_names and self._is_read_by_job(sys._getframe(1)):
                    self._see_variable(name)
                raise

        def read_all(variables: Any) -> Iterator[Any]:
            keys = [*iterate(variables)]
            copied[:] = reversed(keys)
            return iter(keys)

        kind.__getitem__ = read
        kind.__iter__ = read_all


class _Unbound(functools.partial):  # type: ignore[type-arg]
    """Stands in for a built-in function, which does not become a method if a class stores it."""

    def __get__(self, instance: object, owner: object = None) -> _Unbound:
        return self


def _in_place_of(original: Callable[..., Any], function: Callable[..., Any]) -> Any:
    wrapper = functools.update_wrapper(_Unbound(function), original)
    for known in (os.supports_fd, os.supports_dir_fd, os.supports_follow_symlinks):
        if original in known:
            known.add(wrapper)
    return wrapper


def watch() -> None:
    """Begin to log, if this process belongs to a queued job."""
    if LOG_VARIABLE in os.environ and not hasattr(sys, "coterie_watcher"):
        vars(sys)["coterie_watcher"] = watcher = _Watcher()
        watcher.install()


def _import_hidden_module() -> None:
    """Import the `sitecustomize` of the user or the system, which this one hides."""
    folder = os.path.dirname(__file__)
    sys.path[:] = [each for each in sys.path if each != folder]
    this = sys.modules.pop(__name__)
    try:
        __import__(__name__)
    except ImportError as error:
        if error.name != __name__:
            raise
    finally:
        sys.modules.setdefault(__name__, this)


if __name__ == "sitecustomize":
    try:
        _import_hidden_module()
    finally:
        watch()
