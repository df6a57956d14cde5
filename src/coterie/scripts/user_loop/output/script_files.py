"""Guards the files that a script saves, since several agents may write the same file.

`torch.save` and safetensors' `save_file` write files whole. An agent that has missed steps does not
replace, extend or delete the results of an agent that trained them.
"""

from __future__ import annotations

import os
import shutil
import tempfile
import threading
import weakref
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from contextvars import ContextVar
from enum import Enum, auto
from functools import partial
from pathlib import Path
from typing import Any

import psutil

from coterie.machine.files.atomic_file import atomic_write
from coterie.runs.folder.written_files import UNWATCHED
from coterie.scripts.files.file_layer import Calls, Handler, Policy, absolute_path, intercept
from coterie.scripts.files.write_watcher import (
    CACHE_FOLDERS,
    current_watcher,
    is_unwatched,
    unwatched,
)


class ScriptStatus(Enum):
    """Describes whether a script's weights match the epoch that the script has reached."""

    CURRENT = auto()
    BEHIND = auto()  # it repeats epochs that others have trained, with later weights
    IDLE = auto()  # it has received the current weights without training them
    STOPPED = auto()  # its weights may be outdated


class ScriptFiles:
    """Writes the files of one script, as far as its status allows."""

    def __init__(self, get_status: Callable[[], ScriptStatus]) -> None:
        self._get_status = get_status
        self._started_at_s = psutil.Process().create_time()
        self._home = os.getpid(), threading.get_ident()
        self._own_times_ns: dict[Path, int] = {}
        self._created: set[str] = set()  # while the script was not current
        self._spared_folders: set[str] = set()  # which the script takes to be deleted
        self._silenced_logs = weakref.WeakKeyDictionary[Any, str]()

    def write(self, target: str | os.PathLike[str], save: Callable[[Path], object]) -> None:
        """Call `save` with a temporary path, then rename that file to the target."""
        path = Path(os.path.realpath(target))  # a link stays one
        if path.exists() and not path.is_file():
            save(path)
            return
        if not self._may_write(path):
            print(f"coterie: {target} was not written, since this agent missed some training.")
            return
        with _using(None), atomic_write(path) as partial:
            save(partial)
            if self._may_write(path):  # an agent that has trained may have saved meanwhile
                self._own_times_ns[path] = partial.stat().st_mtime_ns
            else:
                partial.unlink(missing_ok=True)

    def reconnect_logs(self) -> None:
        """Let a script that has caught up append to the logs that it has opened before that."""
        if not self._silenced_logs or self._get_status() is not ScriptStatus.CURRENT:
            return
        while self._silenced_logs:
            file, path = self._silenced_logs.popitem()
            with suppress(OSError, ValueError):  # It is closed.
                file.flush()
                with open(path, "ab") as real:
                    os.dup2(real.fileno(), file.fileno(), inheritable=False)

    def _may_write(self, path: Path) -> bool:
        status = self._get_status()
        if status is ScriptStatus.STOPPED:
            return False
        if status is ScriptStatus.CURRENT or not path.exists():
            return True
        found = path.stat()
        is_from_earlier_run = found.st_mtime < self._started_at_s
        is_own = found.st_mtime_ns == self._own_times_ns.get(path)
        return is_own or (status is ScriptStatus.IDLE and is_from_earlier_run)

    def _is_protected(self, file: object) -> bool:
        """Return whether a file is a result that this script must leave as it is."""
        if not (path := absolute_path(file)) or self._get_status() is ScriptStatus.CURRENT:
            return False
        path = os.path.realpath(path)
        if not os.path.isfile(path):
            if not os.path.lexists(path):
                self._created.add(path)
            return False
        with unwatched(), suppress(OSError):  # Another agent may delete it meanwhile.
            return self._is_result(path) and not self._may_write(Path(path))
        return False

    def _is_result(self, path: str) -> bool:
        """Return whether a file may be another agent's result. Cache files are not results."""
        is_new = any(str(each) in self._created for each in (path, *Path(path).parents))
        # Coterie's own threads write files too, but those have no records.
        may_be_unrecorded = not is_new and self._home == (os.getpid(), threading.get_ident())
        watcher = current_watcher()
        if watcher is None or not Path(path).is_relative_to(watcher.files.project):
            return may_be_unrecorded and not _is_scratch(path)
        if not (name := watcher.name_of(path)) or "/." in f"/{name}":
            return False
        if (record := watcher.files.own(name)) is None:
            return may_be_unrecorded and os.path.getsize(path) > 0
        may_be_own = is_new or self._get_status() is ScriptStatus.IDLE
        return not (may_be_own and watcher.has_written(record))

    def _holds_results(self, top: Any) -> bool:
        if not absolute_path(top) or self._get_status() is ScriptStatus.CURRENT:
            return False
        inner = (os.path.join(at, name) for at, _, names in os.walk(top) for name in names)
        return (
            any(map(self._is_protected, inner)) if os.path.isdir(top) else self._is_protected(top)
        )

    def open(self, original: Any, file: Any, mode: str = "r", *args: Any, **options: Any) -> Any:
        """Open a scratch file in place of a protected one."""
        may_change = bool({*mode} & {*"wa+"}) and not options.get("opener")
        # An agent that has caught up appends new lines, like the agents that have missed nothing.
        adds_lines = "a" in mode and self._get_status() is ScriptStatus.IDLE
        if adds_lines or not (may_change and self._is_protected(file)):
            return original(file, mode, *args, **options)
        with unwatched(), tempfile.TemporaryFile() as scratch:
            if "+" in mode and "w" not in mode:
                scratch.write(Path(os.fsdecode(file)).read_bytes())
                scratch.seek(0)
            options["opener"] = lambda *_: os.dup(scratch.fileno())
            opened = original(file, mode, *args, **options)
        if "+" not in mode and ("a" in mode or "b" not in mode):
            self._silenced_logs[opened] = absolute_path(file)
        return opened

    def save(self, save: Any, file: object) -> None:
        """Call a native writer, unless its file is protected."""
        if not self._is_protected(file):
            save(file)

    def delete(self, original: Any, path: Any, *args: Any, **options: Any) -> None:
        """Delete a file or a folder, unless it holds a protected file."""
        if options.get("dir_fd") is not None or not self._holds_results(path):
            original(path, *args, **options)
        elif os.path.isdir(path):
            self._spared_folders.add(absolute_path(path))

    def move(self, original: Any, src: Any, dst: Any, **options: Any) -> None:
        """Rename a file or a folder, but neither replace nor remove a protected file."""
        if any(each is not None for each in options.values()):  # It is relative to an open folder.
            original(src, dst, **options)
        elif self._holds_results(src):
            if os.path.isdir(src):
                self._spared_folders.add(absolute_path(src))
            elif not os.path.lexists(dst):
                shutil.copy(src, dst)
        elif self._holds_results(dst):
            (shutil.rmtree if os.path.isdir(src) else os.remove)(src)
        else:
            original(src, dst, **options)

    def link(self, original: Any, src: Any, dst: Any, *args: Any, **options: Any) -> None:
        """Create a link, unless its path holds a protected file that was not deleted."""
        if not (os.path.lexists(dst) and self._holds_results(dst)):
            original(src, dst, *args, **options)

    def make_folder(self, original: Any, path: Any, *args: Any, **options: Any) -> None:
        """Create a folder, unless it is still there because its deletion was left out."""
        folder = Path(absolute_path(path))
        is_spared = any(map(folder.is_relative_to, self._spared_folders)) and folder.is_dir()
        if self._get_status() is ScriptStatus.CURRENT:
            original(path, *args, **options)
        elif not is_spared:
            original(path, *args, **options)
            self._created.add(os.path.realpath(folder))


def _is_scratch(path: str) -> bool:
    """Return whether a file outside the project folder is temporary, cached or still empty."""
    parts = Path(path).parts
    is_cache = any(p[0] == "." or p in CACHE_FOLDERS or UNWATCHED.fullmatch(p) for p in parts)
    is_temporary = Path(path).is_relative_to(os.path.realpath(tempfile.gettempdir()))
    return is_cache or is_temporary or not os.path.getsize(path)


_files: ContextVar[ScriptFiles | None] = ContextVar("files")
_guarded: list[ScriptFiles] = []  # New threads do not inherit the context.
_policy = ExitStack()
_lock = threading.Lock()


@contextmanager
def _using(files: ScriptFiles | None) -> Iterator[None]:
    token = _files.set(files)
    try:
        yield
    finally:
        _files.reset(token)


@contextmanager
def guard_files(files: ScriptFiles) -> Iterator[None]:
    """Guard the files that this thread and its helpers save."""
    with _lock:  # Other threads may run scripts too.
        if not _guarded:
            _policy.enter_context(intercept(Policy.GUARD, _HANDLERS))
        _guarded.append(files)
    try:
        with _using(files):
            yield
    finally:
        with _lock:
            _guarded.remove(files)
            if not _guarded:
                _policy.close()


def _save_weights(save: Callable[[Any], object], file: object) -> None:
    if (files := _files.get(None)) and isinstance(file, str | os.PathLike):
        files.write(file, save)
    else:
        save(file)


def _guard(method: Handler, original: Handler, /, *args: Any, **options: Any) -> Any:
    files = _files.get(_guarded[0] if len(_guarded) == 1 else None)
    if files is None or is_unwatched():
        return original(*args, **options)
    return method(files, original, *args, **options)


_HANDLERS: dict[Calls | str, Handler] = {
    Calls.OPEN: partial(_guard, ScriptFiles.open),
    Calls.NATIVE_WRITE: partial(_guard, ScriptFiles.save),
    Calls.SAVE_WEIGHTS: _save_weights,
    Calls.DELETE: partial(_guard, ScriptFiles.delete),
    Calls.MOVE: partial(_guard, ScriptFiles.move),
    Calls.LINK: partial(_guard, ScriptFiles.link),
    Calls.MAKE_FOLDER: partial(_guard, ScriptFiles.make_folder),
}
