"""Hides the output of a script that passes over finished epochs, and protects its files.

Files that exist are neither changed nor deleted. New files are real, because the script or a
compiler may read them again.
"""

from __future__ import annotations

import contextlib
import io
import os
import shutil
import sys
import tempfile
import weakref
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

from coterie.scripts.files.file_layer import Calls, Policy, absolute_path, intercept
from coterie.scripts.files.write_watcher import is_unwatched
from coterie.scripts.user_loop.state.script_variables import is_own_frame

_PASSED_ON_BY = ("coterie", "subprocess")
_remove = os.remove


class QuietScript:
    """Watches a script's files from its first line, and silences it from `begin` to `close`.

    Only the paths for which `may_protect` returns True are protected.
    """

    def __init__(self, may_protect: Callable[[str], bool] = lambda path: True) -> None:
        self._pid = os.getpid()
        self._may_protect = may_protect
        self._is_quiet = self._is_skipping = False
        self._files = weakref.WeakKeyDictionary[Any, str]()  # are open for writing
        self._silenced: list[tuple[weakref.ref[Any], int]] = []  # with a copy of the descriptor
        self._created: dict[str, bool] = {}  # whether each is a result rather than a cache
        self._overwritten: dict[str, float] = {}  # in the set-up, with the time of the last change
        self._stack = intercept(
            Policy.PROTECT,
            {
                Calls.OPEN: self._open,
                Calls.NATIVE_WRITE: self._save,
                Calls.DELETE: self._delete,
                Calls.MOVE: self._move,
                Calls.LINK: self._link,
                Calls.MAKE_FOLDER: self._make_folder,
            },
        )

    def flush(self) -> None:
        """Write what the script's open files have buffered."""
        for file in list(self._files):
            _flush(file)

    def begin(
        self, trained_since_s: float, is_skipping: bool, restored: Iterable[Path] = ()
    ) -> None:
        """Silence the script. Its new files are kept only if it repeats every step."""
        for path, changed_s in self._overwritten.items():
            if changed_s < trained_since_s:  # It holds no result of training.
                self._created[path] = False
        for each in (part for path in restored for part in (path, *path.parents)):
            self._created.pop(str(each), None)
        if is_skipping:
            self._created.clear()
        for file, path in list(self._files.items()):
            if not file.closed and self._is_protected(path):
                self._silence(file)
        self._flush_output()
        for descriptor in (1, 2):
            self._silence(self._stack.enter_context(io.FileIO(descriptor, "w", closefd=False)))
        self._is_quiet = True
        self._is_skipping = is_skipping

    def protect_files(self) -> None:
        """Protect the script's files from now on, but leave its output alone."""
        self._is_quiet = True

    def end_skipping(self) -> None:
        """Delete the results that the script has written while it had the wrong weights."""
        for path, is_result in self._created.items() if self._is_skipping else ():
            if is_result and not any(p == path and not f.closed for f, p in self._files.items()):
                with contextlib.suppress(OSError):  # Folders stay, for the epochs to come.
                    _remove(path)
        self._is_skipping = False

    def close(self) -> None:
        """Let the script print and write again."""
        self.end_skipping()
        self._flush_output()
        self._is_quiet = False
        for reference, real in self._silenced:
            if (file := reference()) is not None and not file.closed:
                _flush(file)
                os.dup2(real, file.fileno(), inheritable=file.fileno() <= 2)
                with contextlib.suppress(OSError):
                    file.seek(0, os.SEEK_END)
            os.close(real)
        self._silenced.clear()
        self._stack.close()

    def _flush_output(self) -> None:
        for stream in (sys.stdout, sys.stderr, sys.__stdout__, sys.__stderr__):
            _flush(stream)

    def _silence(self, file: Any) -> None:
        for entry in list(self._silenced):
            if getattr(entry[0](), "closed", True):
                self._silenced.remove(entry)
                os.close(entry[1])
        self._silenced.append((weakref.ref(file), os.dup(file.fileno())))
        with tempfile.TemporaryFile() as sink:  # Unlike the null device, it supports `fsync`.
            os.dup2(sink.fileno(), file.fileno(), inheritable=file.fileno() <= 2)

    def _path(self, file: Any) -> str:
        """Return the absolute path, or "" for a descriptor, a loader's worker and Coterie."""
        return absolute_path(file) if os.getpid() == self._pid and not is_unwatched() else ""

    def _is_protected(self, path: str) -> bool:
        is_new = any(str(each) in self._created for each in (path, *Path(path).parents))
        return os.path.lexists(path) and not is_new and self._may_protect(path)

    def _may_write(self, path: str, truncates: bool, is_result: bool = False) -> bool:
        if path and not os.path.lexists(path):
            is_visible = Path(path).is_relative_to(Path.cwd()) and f"{os.sep}." not in path
            self._created[path] = is_result or is_visible
        if not self._is_protected(path) or not os.path.isfile(path):
            return True
        if truncates and not self._is_quiet:
            self._overwritten.setdefault(path, os.path.getmtime(path))
        return not self._is_quiet

    def _open(self, original: Any, file: Any, mode: str = "r", *args: Any, **options: Any) -> Any:
        if "r" in mode or options.get("opener") or not (path := self._path(file)):
            return original(file, mode, *args, **options)
        if self._may_write(path, "w" in mode, is_called_by_script()):
            opened = original(file, mode, *args, **options)
            if os.path.isfile(path):
                self._files[opened] = path
        else:
            opened = original(file, mode, *args, **{**options, "opener": _open_unchanged})
            self._silence(opened)
        return opened

    def _save(self, save: Any, file: object) -> None:
        if self._may_write(self._path(file), truncates=True, is_result=True):
            save(file)

    def _delete(self, original: Any, path: Any, *args: Any, **options: Any) -> None:
        if not self._is_quiet or options.get("dir_fd") is not None:
            original(path, *args, **options)
        elif not self._is_protected(self._path(path)):
            with contextlib.suppress(FileNotFoundError):
                original(path, *args, **options)

    def _move(self, original: Any, src: Any, dst: Any, **options: Any) -> None:
        source = self._path(src)
        target = self._path(dst)
        if self._is_quiet and self._is_protected(target):
            (shutil.rmtree if os.path.isdir(src) else os.remove)(src)
            return
        self._may_write(target, truncates=True, is_result=self._created.get(source, False))
        if not (self._is_quiet and self._is_protected(source)):
            original(src, dst, **options)
        elif os.path.isfile(src):
            shutil.copy(src, dst)

    def _link(self, original: Any, src: Any, dst: Any, *args: Any, **options: Any) -> None:
        if not (self._is_quiet and self._is_protected(self._path(dst))):
            self._may_write(self._path(dst), truncates=False)
            original(src, dst, *args, **options)

    def _make_folder(self, original: Any, path: Any, *args: Any, **options: Any) -> None:
        if not (self._is_quiet and self._is_protected(self._path(path))):
            self._may_write(self._path(path), truncates=False)
            original(path, *args, **options)


def is_called_by_script() -> bool:
    """Return whether the user's code makes the call that is being handled, and not a library."""
    frame = sys._getframe()
    while frame.f_back and str(frame.f_globals.get("__name__")).partition(".")[0] in _PASSED_ON_BY:
        frame = frame.f_back
    return is_own_frame(frame)


def _open_unchanged(path: str, flags: int) -> int:
    return os.open(path, flags & ~(os.O_TRUNC | os.O_EXCL))


def _flush(file: Any) -> None:
    with contextlib.suppress(OSError, ValueError, AttributeError):
        file.flush()
