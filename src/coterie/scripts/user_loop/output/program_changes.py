"""Undoes what a returning script's child processes do to results while it repeats its work.

Coterie can keep Python's file functions from changing results, but not another program. It
therefore keeps the results before the program starts, and puts back those that it has changed.
"""

from __future__ import annotations

import os
import shutil
import uuid
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Any

from coterie.cluster.transport.fetch.files import extends
from coterie.cluster.transport.fetch.shared_folder import name_files
from coterie.errors import TrainingError
from coterie.machine.files.atomic_file import atomic_write
from coterie.runs.folder.written_files import WrittenFiles, folder_of, stamp_of
from coterie.scripts.files.file_layer import Calls, Handler, Policy, absolute_path, intercept
from coterie.scripts.files.write_watcher import is_unwatched, unwatched
from coterie.scripts.ranks.restore.quiet import is_called_by_script

MAX_FOLDER_ENTRIES = 1_000
MAX_COPIED_BYTES = 1 << 30  # of files without a record, which may be data
CHANGED_ERROR = (
    "{names} changed or disappeared after a returning script repeated a call of another program, "
    "and Coterie could not put back the newest version. Start such a program only from the main "
    "process, and not in the script's set-up."
)


def protect_from_programs(files: WrittenFiles, is_returning: Callable[[], bool]) -> ExitStack:
    """Put back the files that the programs of a returning script change.

    A program may continue in the background, so the files are compared again on closing.

    Raises:
        TrainingError: If a changed file cannot be put back.
    """
    kept = _KeptResults(files)
    is_waiting = False
    has_background = False

    def is_guarded() -> bool:
        return kept.pid == os.getpid() and not (is_unwatched() or is_waiting) and is_returning()

    def start_program(*_: object) -> None:
        nonlocal has_background
        if is_guarded() and is_called_by_script():
            has_background = True
            kept.keep(may_copy=True)

    def run_program(run: Callable[..., Any], /, *args: Any, **options: Any) -> Any:
        nonlocal is_waiting, has_background
        if not is_guarded():
            return run(*args, **options)
        # Libraries run programs such as `git` as they are imported, which is not worth any copies.
        is_own = is_called_by_script()
        has_background |= is_own  # A shell command may end with `&`.
        kept.keep(may_copy=is_own)
        is_waiting = True
        try:
            return run(*args, **options)
        finally:
            is_waiting = False
            try:
                kept.put_back()
            finally:
                kept.discard(keeps_own=has_background)

    def make_folder(make: Callable[..., Any], path: Any, *args: Any, **options: Any) -> None:
        # The script expects the folder that its program has deleted to be missing.
        folder = Path(absolute_path(path))
        if folder in kept.restored_folders and folder.is_dir() and not is_unwatched():
            kept.restored_folders.remove(folder)
        else:
            make(path, *args, **options)

    handlers: dict[Calls | str, Handler] = {
        Calls.RUN_PROGRAM: run_program,
        Calls.MAKE_FOLDER: make_folder,
        **dict.fromkeys(("subprocess.Popen", "os.posix_spawn"), start_program),
    }
    stack = ExitStack()
    stack.callback(kept.discard, keeps_own=False)
    stack.callback(kept.put_back)
    stack.enter_context(intercept(Policy.OBSERVE, handlers))
    return stack


@dataclass(frozen=True)
class _Version:
    stamp: str
    is_own: bool  # whether the run has recorded it
    link: Path  # follows a log that the main process has open
    copy: Path  # survives a change in place


class _KeptResults:
    """The files in the run's output folders, as they were before a subprocess started."""

    def __init__(self, files: WrittenFiles) -> None:
        self.pid = os.getpid()
        self.restored_folders: set[Path] = set()
        self._files = files
        self._folder = files.folder / f".programs-{uuid.uuid4().hex[:8]}"
        self._versions: dict[str, _Version] = {}

    def keep(self, may_copy: bool) -> None:
        """Keep the present versions. The older ones of many large neighbours are only linked."""
        self.put_back()  # A program in the background may have changed some.
        with unwatched():
            found = _stamps(self._files)
            other_bytes = 0
            for name, (stamp, is_own) in sorted(found.items(), key=lambda e: -_time_ns(e[1][0])):
                other_bytes += 0 if is_own else int(stamp.split()[0])
                known = self._versions.get(name)
                if known is None or known.stamp != stamp:
                    self._drop(name)
                    link, copy = (self._folder / uuid.uuid4().hex for _ in range(2))
                    known = self._versions[name] = _Version(stamp, is_own, link, copy)
                    with suppress(OSError):  # This file system may have no links.
                        self._folder.mkdir(parents=True, exist_ok=True)
                        os.link(self._files.project / name, link)
                if (
                    may_copy
                    and (is_own or other_bytes <= MAX_COPIED_BYTES)
                    and not known.copy.exists()
                ):
                    with suppress(OSError):
                        shutil.copy2(self._files.project / name, known.copy)

    def put_back(self) -> None:
        """Put back the changed files, or raise TrainingError if their newest version is gone."""
        if self.pid != os.getpid():
            return
        with unwatched():
            changed = [n for n, each in self._versions.items() if self._is_changed(n, each)]
            lost = [name for name in changed if not self._put_back(name, self._versions[name])]
            for name in lost:
                self._drop(name)
        if lost:
            raise TrainingError(CHANGED_ERROR.format(names=name_files(lost)))

    def discard(self, keeps_own: bool) -> None:
        """Drop the kept versions. The user may edit other files than the run's at any time."""
        if self.pid != os.getpid():
            return
        with unwatched():
            for name, version in list(self._versions.items()):
                if not (keeps_own and version.is_own):
                    self._drop(name)
            with suppress(OSError):
                self._folder.rmdir()

    def _drop(self, name: str) -> None:
        if (version := self._versions.pop(name, None)) is not None:
            version.link.unlink(missing_ok=True)
            version.copy.unlink(missing_ok=True)

    def _is_changed(self, name: str, version: _Version) -> bool:
        """Return whether a file has changed in a way that the main process does not explain."""
        files = self._files
        stamp = stamp_of(files.project / name)
        if stamp == version.stamp or (stamp and files.own(name)):
            return False
        if version.is_own:  # The main process drops the record of a file that it deletes.
            return files.records.get(name) is not None
        if not stamp:
            return True
        # A file that only grows may be the log of a terminal.
        if version.copy.exists():
            return not extends(files.project / name, version.copy)
        return int(stamp.split()[0]) <= int(version.stamp.split()[0])

    def _put_back(self, name: str, version: _Version) -> bool:
        path = self._files.project / name
        record = self._files.records.get(name) if version.is_own else None
        is_open = record is not None and record.state == "open"
        wanted = record.stamp if record and not is_open else version.stamp
        with suppress(OSError):
            self.restored_folders.update(each for each in path.parents if not each.exists())
            path.parent.mkdir(parents=True, exist_ok=True)
            if stamp_of(version.link) == wanted or (is_open and version.link.exists()):
                path.unlink(missing_ok=True)
                os.link(version.link, path)
                return True
            if stamp_of(version.copy) == wanted:
                with atomic_write(path) as partial:
                    shutil.copy2(version.copy, partial)
                return True
        return False


def _stamps(files: WrittenFiles) -> dict[str, tuple[str, bool]]:
    """Return the stamps of the run's files and their neighbours, and whether each is the run's."""
    records = files.records.all()
    own = {name for name, each in records.items() if each.state != "link" and files.own(name)}
    names = set(own)
    for folder in {*map(folder_of, own)}:  # The results of programs may have no record.
        with suppress(OSError), os.scandir(files.project / folder) as entries:
            some = islice(entries, MAX_FOLDER_ENTRIES)
            found = (each for each in some if each.is_file(follow_symlinks=False))
            visible = (each.name for each in found if not each.name.startswith("."))
            names.update(f"{folder}/{name}".removeprefix("/") for name in visible)
    stamps = {name: stamp_of(files.project / name) for name in names}
    return {name: (stamp, name in own) for name, stamp in stamps.items() if stamp}


def _time_ns(stamp: str) -> int:
    return int(stamp.split()[1])
