"""Finds the files that child processes and native code have changed, without an audit event.

A scan cannot see who has changed a file. It counts a change as the script's if it lies in an output
folder, which is a subfolder that the script has created or written to. Elsewhere, it counts only
new files from the time in which the script waited for a program, because the user works there too.
"""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path
from typing import Any, Literal, NamedTuple

import psutil

from coterie.runs.folder.find_run import EVENTS_FILE
from coterie.runs.folder.written_files import (
    FILE_TIME_ERROR_NS,
    RUN_MARKS,
    Record,
    WrittenFiles,
    folder_of,
    stamp_of,
    timestamp_ns,
)
from coterie.transport.fetch.shared_folder import CODE_NAME

MAX_OUTPUT_ENTRIES = 20_000  # in all output folders
MAX_OTHER_ENTRIES = 5_000  # in all other folders, which may hold a dataset
MAX_FOLDER_ENTRIES = 1_000  # in one of the other folders

SkipsOpen = Literal["all", "children", "none"]  # the processes whose open files are left for later


class Written(NamedTuple):
    """A file that the script's processes have written."""

    name: str
    stamp: str
    earlier: str  # the stamp of the file from before the run that it has replaced


@dataclass
class Found:
    """The result of a scan."""

    written: list[Written] = field(default_factory=list)
    deleted: list[str] = field(default_factory=list)
    deleted_folders: set[str] = field(default_factory=set)
    unexplained: list[str] = field(default_factory=list)  # The script may have written them.


class _File(NamedTuple):
    name: str
    stamp: str
    changed_ns: int
    is_output: bool


class FolderScan:
    """Compares a project folder with its state at the last scan."""

    def __init__(self, files: WrittenFiles) -> None:
        self._files = files
        self._outputs: set[str] = set()
        self._parents: set[str] = set()  # of the output folders
        self._began_ns = timestamp_ns() - FILE_TIME_ERROR_NS
        self._waits = deque[tuple[int, int]]()  # for programs, since the last scan
        self._num_waiting = 0
        self._has_free_child = False  # for which the script has not waited
        self._stamps = {each.name: each.stamp for each in self._walk(is_everywhere=True)}

    @property
    def has_run_program(self) -> bool:
        """Whether the script has waited for a program since the last scan."""
        return bool(self._waits)

    def add_output(self, folder: str) -> None:
        """Note a folder that the script creates or writes to."""
        if folder:
            self._outputs.add(folder)
        while folder := folder_of(folder):
            self._parents.add(folder)

    def is_near_output(self, name: str) -> bool:
        """Return whether a path is an output folder, lies directly in one, or contains one."""
        return name in self._outputs or name in self._parents or folder_of(name) in self._outputs

    def is_unrecorded_output(self, name: str, stamp: str) -> bool:
        """Return whether the next scan would count a file in an output folder as the script's."""
        if not stamp or self._stamps.get(name) == stamp or CODE_NAME.fullmatch(name):
            return False
        file = _File(name, stamp, int(stamp.split()[1]), is_output=True)
        is_output = any(each.as_posix() in self._outputs for each in Path(name).parents)
        return is_output and file.changed_ns >= self._began_ns and not self._is_known(file)

    def note_child(self, *_: object) -> None:
        """Note that the script starts a child process."""
        if not self._num_waiting:
            self._has_free_child = True

    def run_program(self, run: Callable[..., Any], /, *args: Any, **options: Any) -> Any:
        """Note for how long a call waits for a program."""
        began_ns = timestamp_ns() - FILE_TIME_ERROR_NS
        self._num_waiting += 1
        try:
            return run(*args, **options)
        finally:
            self._waits.append((began_ns, timestamp_ns()))
            self._num_waiting -= 1

    def find(self, skips_open: SkipsOpen, min_age_s: float) -> Found:
        """Return the changes since the last scan. Younger files are left for the next one."""
        found = Found()
        if min_age_s and self._num_waiting:  # It is not known yet what that program writes.
            return found
        waits = [self._waits.popleft() for _ in range(len(self._waits))]
        latest_ns = timestamp_ns() - int(1e9 * min_age_s)
        gone = self._deleted_during(waits, found) if waits else set()
        changed = []
        for file in self._walk(is_everywhere=bool(waits) or self._has_free_child):
            earlier = self._stamps.get(file.name)
            if earlier != file.stamp:
                is_moved = file.stamp in gone
                is_old = earlier is None and file.changed_ns < self._began_ns and not is_moved
                if is_old or self._is_known(file):
                    self._stamps[file.name] = file.stamp
                elif not min_age_s or waits or file.changed_ns < latest_ns:
                    changed.append(file._replace(is_output=file.is_output or is_moved))
        open_paths = _open_paths(skips_open) if changed else set()
        for file in changed:
            if self._files.project / file.name not in open_paths:
                self._classify(file, _is_during(file.changed_ns, waits), found)
        return found

    def _is_known(self, file: _File) -> bool:
        """Return whether audit events or another machine explain a file's present content."""
        files = self._files
        if not files.is_watched(file.name):
            return True
        record = files.records.get(file.name)
        if record and (record.state == "open" or file.stamp in (record.stamp, record.replaced)):
            return True
        if record and record.state == "withheld" and record.stamp:  # The run did not create it.
            return True
        received = files.exchanged.get(file.name)
        return received is not None and received.stamp == file.stamp

    def _classify(self, file: _File, is_awaited: bool, found: Found) -> None:
        earlier = self._stamps.get(file.name, "")
        self._stamps[file.name] = file.stamp
        if CODE_NAME.fullmatch(file.name):  # The user may be editing it, and it is never shared.
            return
        record = self._files.records.get(file.name)
        is_new = not earlier or (record is not None and record.state != "withheld")
        if file.is_output or self._files.is_workspace or (is_awaited and is_new):
            overwritten = record.overwritten if record else earlier
            found.written.append(Written(file.name, file.stamp, overwritten))
        elif is_awaited or (not earlier and (self._files.is_joined or self._has_free_child)):
            found.unexplained.append(file.name)

    def _deleted_during(self, waits: list[tuple[int, int]], found: Found) -> set[str]:
        """Find the run's files that programs have deleted or renamed, and return their stamps."""
        stamps = set()
        project = self._files.project
        for record in filter(_has_content, self._files.records.all().values()):
            if stamp_of(project / record.name):
                continue
            top = record.name
            while folder_of(top) and not stamp_of(project / folder_of(top)):
                top = folder_of(top)
            if _changed_ns((project / folder_of(top)).stat()) >= waits[0][0]:
                found.deleted.append(record.name)
                found.deleted_folders |= {top} - {record.name}
                stamps.add(record.stamp)
        return stamps

    def _walk(self, is_everywhere: bool) -> Iterator[_File]:
        """Yield the files of the output folders and of the changed folders, or of all folders."""
        num_left = {True: MAX_OUTPUT_ENTRIES, False: MAX_OTHER_ENTRIES}
        seen = set()
        for start in ("", *sorted(self._outputs.copy())):
            folders = deque([(start, bool(start))])
            while folders:
                folder, is_output = folders.popleft()
                if folder in seen:
                    continue
                seen.add(folder)
                limit = num_left[True] if is_output else min(num_left[False], MAX_FOLDER_ENTRIES)
                entries = _list(self._files.project / folder, limit)
                num_left[is_output] -= len(entries)
                for entry, status in entries:
                    name = f"{folder}/{entry.name}".removeprefix("/")
                    changed_ns = _changed_ns(status)
                    if entry.is_file(follow_symlinks=False):
                        stamp = f"{status.st_size} {status.st_mtime_ns}"
                        yield _File(name, stamp, changed_ns, is_output)
                    elif entry.is_dir(follow_symlinks=False) and name not in self._outputs:
                        is_changed = changed_ns >= self._began_ns
                        if (is_changed or is_everywhere) and self._may_enter(name):
                            folders.append((name, is_output and is_changed))

    def _may_enter(self, folder: str) -> bool:
        path = self._files.project / folder
        is_run = any(stamp_of(path / mark) for mark in (*RUN_MARKS, EVENTS_FILE))
        return not (path.name.startswith(".") or is_run) and self._files.is_watched(f"{folder}/x")


def _list(folder: Path, limit: int) -> list[tuple[os.DirEntry[str], os.stat_result]]:
    found = []
    with suppress(OSError), os.scandir(folder) as entries:
        for entry in islice(entries, limit):
            with suppress(OSError):
                found.append((entry, entry.stat(follow_symlinks=False)))
    return found


def _has_content(record: Record) -> bool:
    return record.state in ("finished", "unfinished")


def _changed_ns(status: os.stat_result) -> int:
    """Return when a file last changed. A copy or a rename may keep its modification time."""
    return max(status.st_mtime_ns, status.st_ctime_ns)


def _is_during(time_ns: int, waits: list[tuple[int, int]]) -> bool:
    return any(began_ns <= time_ns <= ended_ns for began_ns, ended_ns in waits)


def _open_paths(skips_open: SkipsOpen) -> set[Path]:
    processes = [] if skips_open == "none" else psutil.Process().children(recursive=True)
    if skips_open == "all":
        processes.append(psutil.Process())
    paths = set[Path]()
    for process in processes:
        with suppress(psutil.Error):
            paths.update(Path(each.path) for each in process.open_files())
    return paths
