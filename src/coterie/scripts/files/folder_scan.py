"""Finds the files that child processes and native code have changed, without an audit event.

A scan cannot see who has changed a file, and the user and other jobs work in the project too. It
counts a new file as the script's if the script was waiting for a program, or if the file lies in an
output folder that holds nobody else's files. An output folder is a subfolder that the script has
created or written to.
"""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache, partial
from itertools import islice
from pathlib import Path
from typing import Any, Literal, NamedTuple

import psutil

from coterie.cluster.transport.fetch.shared_folder import CODE_NAME, is_hidden
from coterie.config.hidden_secrets import PRIVATE_FILE
from coterie.config.project_files import TOOL_FOLDERS
from coterie.machine.files.own_status import own_lstat
from coterie.runs.folder.find_run import EVENTS_FILE
from coterie.runs.folder.written_files import (
    FILE_TIME_ERROR_NS,
    PLACEHOLDER_STAMP,
    RUN_MARKS,
    Record,
    RecordStore,
    WrittenFiles,
    folder_of,
    names_below,
    stamp_of,
    timestamp_ns,
)

MAX_OUTPUT_ENTRIES = 20_000  # in all output folders
MAX_OTHER_ENTRIES = 5_000  # in all other folders, which may hold a dataset
MAX_FOLDER_ENTRIES = 1_000  # in one of the other folders
LINKS_WITHOUT_SUBFOLDERS = 2  # of a folder, on the file systems that count them

SkipsOpen = Literal["all", "children", "none"]  # the processes whose open files are left for later
_Entry = tuple[os.DirEntry[str], os.stat_result]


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
    private: list[str] = field(default_factory=list)  # They are named like secrets.
    unscanned: list[str] = field(default_factory=list)  # changed folders with too many entries


class _File(NamedTuple):
    name: str
    stamp: str
    changed_ns: int
    is_output: bool


class FolderScan:
    """Compares a project folder with its state at the last scan."""

    def __init__(self, files: WrittenFiles) -> None:
        self._files = files
        self._outputs: dict[str, int] = {}  # with the time of their last use
        self._parents: set[str] = set()  # of the output folders
        self._began_ns = timestamp_ns() - FILE_TIME_ERROR_NS
        self._waits = deque[tuple[int, int]]()  # for programs, since the last scan
        self._num_waiting = 0
        self._has_free_child = False  # for which the script has not waited
        self._missing: set[str] = set()  # the run's files that were gone before the first wait
        self._folders: set[str] = set()  # all that the scans have entered
        self._crowded: set[str] = set()  # the folders that had more entries than a scan covers
        self._has_started_program = False
        self._stamps = {each.name: each.stamp for each in self._walk(True, [])}
        self._old = set(self._stamps)  # the files that are older than this scan, or are others'

    @property
    def has_run_program(self) -> bool:
        """Whether the script has waited for a program since the last scan."""
        return bool(self._waits)

    def add_output(self, folder: str) -> None:
        """Note a folder that the script creates or writes to."""
        if folder:
            self._outputs[folder] = timestamp_ns()
        while folder := folder_of(folder):
            self._parents.add(folder)

    def is_near_output(self, name: str) -> bool:
        """Return whether a path is an output folder, lies directly in one, or contains one."""
        return name in self._outputs or name in self._parents or folder_of(name) in self._outputs

    def is_unrecorded_output(self, name: str, stamp: str) -> bool:
        """Return whether a file in an output folder is new, and no scan has found it yet."""
        if not stamp or self._stamps.get(name) == stamp or name in self._old:
            return False
        if CODE_NAME.fullmatch(name) or PRIVATE_FILE.search(f"/{name}"):
            return False
        file = _File(name, stamp, int(stamp.split()[1]), is_output=True)
        is_output = any(each.as_posix() in self._outputs for each in Path(name).parents)
        return is_output and file.changed_ns >= self._began_ns and not self._is_known(file)

    def note_removed(self, name: str) -> None:
        """Note that the script deletes or renames a file, so that its successor is a new file."""
        self._old.discard(name)

    def note_child(self, *_: object) -> None:
        """Note that the script starts a child process."""
        if not self._num_waiting:
            self._has_free_child = True

    def run_program(self, run: Callable[..., Any], /, *args: Any, **options: Any) -> Any:
        """Call `run` and record its time span, in which new files count as the subprocess's."""
        if not (self._waits or self._num_waiting):
            self._missing = {each.name for each in self._missing_records()}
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
        # A barrier must stay cheap, so it searches only changed folders for a child's files.
        is_quick = skips_open == "children"
        is_everywhere = bool(waits) or (self._has_free_child and not is_quick)
        for file in self._walk(is_everywhere, found.unscanned):
            earlier = self._stamps.get(file.name)
            if earlier != file.stamp:
                is_moved = file.stamp in gone
                is_old = earlier is None and file.changed_ns < self._began_ns and not is_moved
                if is_old:
                    self._old.add(file.name)
                if is_old or self._is_known(file):
                    self._stamps[file.name] = file.stamp
                elif not min_age_s or waits or file.changed_ns < latest_ns:
                    changed.append(file._replace(is_output=file.is_output or is_moved))
        self._has_started_program |= bool(waits) or self._has_free_child
        if skips_open == "none" and self._has_started_program:
            found.unscanned += self._crowded_with_changes()
        if not changed:
            return found
        open_paths = _open_paths(skips_open)
        others = self._files.other_runs()
        is_foreign = cache(partial(self._has_foreign_file, sorted(self._old)))
        for file in changed:
            if self._files.project / file.name not in open_paths:
                is_alone = file.is_output and not is_foreign(self._output_of(file.name))
                self._classify(file, _is_during(file.changed_ns, waits), is_alone, others, found)
        return found

    def changed_hidden_folders(self) -> list[str]:
        """Return the hidden folders that have new content. Call this only after the last scan."""
        unentered = [name for each in self._folders for name in self._unentered_subfolders(each)]
        outermost = (name for name in (*self._folders, *unentered) if not is_hidden(name))
        return sorted(n for n in outermost if is_hidden(f"{n}/") and self._has_new_content(n))

    def _has_new_content(self, top: str) -> bool:
        folders = [top]
        while folders:
            folder = folders.pop()
            path = self._files.project / folder
            if TOOL_FOLDERS.fullmatch(path.name) or not self._files.is_watched(f"{folder}/x"):
                continue
            limit = MAX_OUTPUT_ENTRIES if self._is_changed(folder) else MAX_FOLDER_ENTRIES
            for entry, status in _list(path, limit):
                if entry.is_dir(follow_symlinks=False):
                    folders.append(f"{folder}/{entry.name}")
                elif status.st_size and _changed_ns(status) >= self._began_ns:  # A lock is empty.
                    return True
        return False

    def _output_of(self, name: str) -> str:
        """Return the innermost output folder that holds a file, or else the file's own folder."""
        parents = (each.as_posix() for each in Path(name).parents)
        return next(filter(self._outputs.__contains__, parents), folder_of(name))

    def _has_foreign_file(self, old: list[str], folder: str) -> bool:
        """Return whether a folder still holds an old file that this run has not written."""
        return any(
            stamp_of(self._files.project / name) and not _is_written(self._files.records.get(name))
            for name in names_below(folder, old)
            if "/." not in name  # such as `.gitkeep`
        )

    def _is_known(self, file: _File) -> bool:
        """Return whether audit events or another machine explain a file's present content."""
        files = self._files
        if file.stamp == PLACEHOLDER_STAMP or not files.is_watched(file.name):
            return True
        record = files.records.get(file.name)
        if record and (record.state == "open" or file.stamp in (record.stamp, record.replaced)):
            return True
        if record and record.state == "withheld" and record.stamp:  # The run did not create it.
            return True
        received = files.exchanged.get(file.name)
        return received is not None and received.stamp == file.stamp

    def _classify(
        self, file: _File, is_awaited: bool, is_alone: bool, others: list[RecordStore], found: Found
    ) -> None:
        """Add a change to `found`. `is_alone` says that only the run uses the file's folder."""
        earlier = self._stamps.get(file.name, "")
        self._stamps[file.name] = file.stamp
        if CODE_NAME.fullmatch(file.name):  # The user may be editing it, and it is never shared.
            return
        record = self._files.records.get(file.name)
        foreign = [each for store in others if (each := store.get(file.name))]
        if any(_is_open(each) or each.stamp == file.stamp for each in foreign):
            self._old.add(file.name)  # Another job writes to this folder.
            return
        is_result = _is_written(record) or any(
            _has_content(each) and each.stamp == earlier for each in foreign
        )
        if self._files.is_workspace:
            is_own = True
        elif is_result:
            is_own = is_awaited or file.is_output
        elif file.name in self._old:
            is_own = is_awaited and file.is_output
        else:
            is_own = is_awaited or is_alone
        if not is_own:
            self._old.add(file.name)
        may_be_result = not earlier and (self._files.is_joined or self._has_free_child)
        if not (is_own or is_awaited or file.is_output or may_be_result):
            return
        if PRIVATE_FILE.search(f"/{file.name}"):
            found.private.append(file.name)
        elif is_own:
            overwritten = record.overwritten if record else earlier
            found.written.append(Written(file.name, file.stamp, overwritten))
        else:
            found.unexplained.append(file.name)

    def _missing_records(self) -> list[Record]:
        records = filter(_has_content, self._files.records.all().values())
        return [each for each in records if not stamp_of(self._files.project / each.name)]

    def _deleted_during(self, waits: list[tuple[int, int]], found: Found) -> set[str]:
        """Find the run's files that programs have deleted or renamed, and return their stamps."""
        stamps = set()
        project = self._files.project
        for record in self._missing_records():
            if record.name in self._missing:  # The user has deleted it, perhaps to free space.
                continue
            top = record.name
            while folder_of(top) and not stamp_of(project / folder_of(top)):
                top = folder_of(top)
            if _changed_ns((project / folder_of(top)).stat()) >= waits[0][0]:
                found.deleted.append(record.name)
                found.deleted_folders |= {top} - {record.name}
                stamps.add(record.stamp)
        return stamps

    def _walk(self, is_everywhere: bool, unscanned: list[str]) -> Iterator[_File]:
        """Yield the files of the output folders and of the changed folders, or of all folders.

        `unscanned` receives the folders in which the limits may hide a result of the script.
        """
        outputs = self._outputs.copy()
        num_left = {True: MAX_OUTPUT_ENTRIES, False: MAX_OTHER_ENTRIES}
        seen = set()
        changed = sorted(filter(self._is_changed, self._folders)) if self._has_free_child else []
        changed = [*filter(self._may_enter, changed)]
        for start in ("", *sorted(outputs, key=outputs.__getitem__, reverse=True), *changed):
            folders = deque([(start, start in outputs)])
            while folders:
                folder, is_output = folders.popleft()
                if folder in seen:
                    continue
                seen.add(folder)
                self._folders.add(folder)
                limit = num_left[is_output]
                if folder:  # One large cache must not hide the other folders.
                    limit = min(limit, MAX_OUTPUT_ENTRIES // 2 if is_output else MAX_FOLDER_ENTRIES)
                entries = _list(self._files.project / folder, limit + 1)
                if len(entries) > limit:
                    entries.pop()
                    self._crowded.add(folder)
                    is_exposed = is_everywhere or self._has_free_child or self._files.is_joined
                    if self._is_changed(folder) and (
                        is_output or (is_exposed and not self._is_received(folder, entries))
                    ):
                        unscanned.append(f"{folder or '.'}/")
                num_left[is_output] -= len(entries)
                for entry, status in entries:
                    name = f"{folder}/{entry.name}".removeprefix("/")
                    changed_ns = _changed_ns(status)
                    if entry.is_file(follow_symlinks=False):
                        stamp = f"{status.st_size} {status.st_mtime_ns}"
                        yield _File(name, stamp, changed_ns, is_output)
                    elif entry.is_dir(follow_symlinks=False) and name not in outputs:
                        is_changed = changed_ns >= self._began_ns
                        if (is_changed or is_everywhere) and self._may_enter(name):
                            folders.append((name, is_output and is_changed))

    def _crowded_with_changes(self) -> list[str]:
        """Return the crowded folders below which a folder has changed that no scan has entered.

        This lists a whole dataset, so only the last scan calls it.
        """
        return [f"{each or '.'}/" for each in sorted(self._crowded) if self._hides_change(each)]

    def _hides_change(self, crowded: str) -> bool:
        folders = self._unentered_subfolders(crowded)
        while folders:
            folder = folders.pop()
            if self._may_enter(folder):
                if self._is_changed(folder):
                    return True
                folders += self._unentered_subfolders(folder)
        return False

    def _unentered_subfolders(self, folder: str) -> list[str]:
        path = self._files.project / folder
        with suppress(OSError), os.scandir(path) as entries:
            if path.stat().st_nlink == LINKS_WITHOUT_SUBFOLDERS:
                return []
            found = [each.name for each in entries if each.is_dir(follow_symlinks=False)]
            names = [f"{folder}/{name}".removeprefix("/") for name in found]
            return [name for name in names if name not in self._folders]
        return []

    def _is_changed(self, folder: str) -> bool:
        stamp = stamp_of(f"{self._files.project}/{folder}")
        return bool(stamp) and int(stamp.split()[1]) >= self._began_ns

    def _is_received(self, folder: str, entries: list[_Entry]) -> bool:
        """Return whether the listed part of a folder holds only files that were exchanged."""
        names = (f"{folder}/{entry.name}".removeprefix("/") for entry, _ in entries)
        return bool(entries) and all(map(self._files.exchanged.all().__contains__, names))

    def _may_enter(self, folder: str) -> bool:
        path = self._files.project / folder
        is_run = any(stamp_of(path / mark) for mark in (*RUN_MARKS, EVENTS_FILE))
        return not (path.name.startswith(".") or is_run) and self._files.is_watched(f"{folder}/x")


def _list(folder: Path, limit: int) -> list[_Entry]:
    found = []
    with suppress(OSError), os.scandir(folder) as entries:
        for entry in islice(entries, limit):
            with suppress(OSError):
                if os.name == "nt":  # There, the listing includes the status.
                    found.append((entry, entry.stat(follow_symlinks=False)))
                else:
                    found.append((entry, own_lstat(entry.path)))
    return found


def _is_written(record: Record | None) -> bool:
    return record is not None and record.state != "withheld"


def _is_open(record: Record) -> bool:
    return record.state == "open" and psutil.pid_exists(record.pid)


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
