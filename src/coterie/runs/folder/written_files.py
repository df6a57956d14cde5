"""Records which files a run's script has written below one machine's project folder.

Each file has a small record of its own, so that processes need no lock and a long run does not
accumulate entries. A record vouches for a file only while its size and modification time match.
"""

from __future__ import annotations

import hashlib
import io
import itertools
import json
import os
import re
import secrets
import shutil
import time
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Literal

import psutil

from coterie.config.run_names import BASE_FILES_FOLDER
from coterie.machine.files.atomic_file import replace_file
from coterie.machine.files.own_status import own_lstat
from coterie.migrations.folders import FORMER_RECORD_FOLDERS
from coterie.runs.folder.find_run import DEFAULT_RUNS_FOLDER, OWN_FILES
from coterie.runs.folder.offered_files import Offered, OfferedFiles

RECORDS_FOLDER = "script-files"  # in the run folder
FIRST_STATE_FILE = "first-state.json"  # in it, for a restart without a checkpoint
INPUTS_FOLDER = "first-inputs"  # in it, with what the set-up has read and training has replaced
ROTATED_FOLDER = "rotated"  # in it, with deleted files that a restart may need
JOINED_FOLDER = ".coterie"  # in the project folder of a joined machine, with a subfolder per run
CHANGES_FILE = "changes"  # beside the records; it grows by a byte with each change of a rank
SAVING_FILE = "saving"  # beside the records; see `scripts/files/saving.py`
SET_ASIDE = "set-aside"
FILE_TIME_ERROR_NS = 20 * 10**6  # File times lag behind the clock.
PLACEHOLDER_NS = 400_000_002 * 10**9  # a time in 1982, which every file system can store
PLACEHOLDER_STAMP = f"0 {PLACEHOLDER_NS}"
NATIVE_READER = "/native"  # names the record of a script that may read any file unseen
WORKSPACE_VARIABLE = "COTERIE_VISIT"  # names the folder with the state of a queued job's workspace
NODE_COPY_VARIABLE = (
    "COTERIE_NODE_COPY"  # names the folder around a direct run's copy of the project
)
# A folder that is deleted with the job, for what a lent machine prepares from another user's data.
JOB_CACHE_VARIABLE = "COTERIE_JOB_CACHE"
REPORTING_FILE = "reporting"  # appears there once the writes of all programs are observed
WRITER_FILE = "writer"  # appears there once the files of that machine count as the job's
# While a restarted script catches up, these functions are replaced by ones that hide its changes.
_mkdir = os.mkdir
_replace = os.replace
_rmdir = os.rmdir
_unlink = os.unlink
UNWATCHED = re.compile(r"\.coterie.*|\.cache|\.git|__pycache__|(site|dist)-packages", re.IGNORECASE)
VIRTUAL_ENVIRONMENT_MARKS = ("pyvenv.cfg", "conda-meta")
CHANGED = "the script has changed a file that the run did not create"
RUN_MARKS = (".in-use", ".backup")
# A script's own output folder may happen to be the run folder, so only these entries are left out.
RUN_ENTRIES = re.compile(
    rf"\..*|checkpoints|{RECORDS_FOLDER}|earlier-files|backup-inputs|{BASE_FILES_FOLDER}", re.I
)

# A `withheld` file stays on its machine. A `moved` folder was renamed, or deleted without a target.
# A `folder` was created or used by a rank.
State = Literal["open", "finished", "unfinished", "link", "withheld", "moved", "folder"]


@dataclass(frozen=True)
class Record:
    """The last change that the run has made to a file."""

    name: str  # relative to the project folder; that of a folder ends with a slash
    state: State
    stamp: str = ""  # of the file; while it is open, from before the change
    version: str = ""  # is the same on all machines
    written_ns: int = 0  # by this machine's clock; 0 if another agent was the main process
    origin: str = ""  # the agent that has sent the file, or "" if it was written here
    target: str = ""  # of a link or a renamed folder; if withheld, a result at or in that path
    reason: str = ""  # why it is withheld, or how a folder was used
    pid: int = 0  # of the process that has it open
    was_finished: bool = False  # before it was opened
    is_outdated: bool = False  # A lost machine has a newer version.
    replaced: str = ""  # the stamp of the file that a rename is about to replace
    earlier_targets: Sequence[str] = field(default_factory=list)  # see `FolderUse.targets`
    overwritten: str = ""  # the stamp of a file from before the run, which this one has replaced
    is_appended: bool = False
    may_be_foreign: bool = False  # It is withheld, because someone else may have written it.
    is_native: bool = False  # Only a scan has found it, so its readers may be invisible too.
    is_state: bool = False  # It holds weights or the state of training, and no data.
    data_entry: str = ""  # of a saved dictionary or list, for which it may hold data
    # Only ranks that exchange files at barriers set the remaining fields.
    interval: str = ""  # names the time between two barriers, and is the same on all machines
    step: int = 0  # the number of optimizer steps in that interval
    is_continued: bool = False  # whether it was appended to a version from an earlier interval
    is_renamed: bool = False  # whether this machine has given another one's file its name
    is_flushed: bool = False  # It is open, and `stamp` and `version` describe it at a barrier.


def stamp_of(path: str | Path) -> str:
    """Return a file's size and modification time, or "" if this machine lacks it."""
    stamp = _stamp_on_disk(path)
    return "" if stamp == PLACEHOLDER_STAMP else stamp


def is_placeholder(path: str | Path) -> bool:
    """Return whether a file only stands for one that another machine withholds."""
    return _stamp_on_disk(path) == PLACEHOLDER_STAMP


def _stamp_on_disk(path: str | Path) -> str:
    try:
        status = own_lstat(path)
    except OSError:
        return ""
    return f"{status.st_size} {status.st_mtime_ns}"


def timestamp_ns() -> int:
    """Return the time by which changes are ordered. It must outlast a reboot, as file times do."""
    return time.time_ns()


def new_record(name: str, state: State, stamp: str = "", target: str = "") -> Record:
    """Describe a change that takes place now."""
    return Record(name, state, stamp, secrets.token_hex(8), time.time_ns(), target=target)


def next_version(record: Record, state: State, stamp: str) -> Record:
    """Describe the content that a write has given a file, whose open record is `record`."""
    return replace(
        new_record(record.name, state, stamp),
        overwritten=record.overwritten,
        interval=record.interval,
        step=record.step,
        is_appended=record.is_appended,
        is_continued=record.is_continued,
        is_state=record.is_state,
        data_entry=record.data_entry,
    )


def folder_of(name: str) -> str:
    """Return the folder that holds a file, or "" for the project folder.

    >>> folder_of("out/step-1/shard"), folder_of("model.pt")
    ('out/step-1', '')
    """
    return name.rpartition("/")[0]


def with_folders(name: str) -> Iterator[str]:
    """Yield a name, and then those of the folders above it."""
    while name:
        yield name
        name = folder_of(name)


def is_within(name: str, folder: str) -> bool:
    """Return whether a name is that of a folder or of something below it."""
    return f"{name}/".startswith(f"{folder}/")


def names_below(folder: str, sorted_names: Sequence[str]) -> Sequence[str]:
    """Return the names below a folder, without going through the others.

    >>> names_below("out", ["out.txt", "out/a", "out/b/c", "out0"])
    ['out/a', 'out/b/c']
    """
    start = bisect_left(sorted_names, f"{folder}/")
    return sorted_names[start : bisect_left(sorted_names, f"{folder}0")]  # "0" follows "/".


def key_of(name: str) -> str:
    """Return a file name that stands for any path."""
    return hashlib.sha256(name.encode(errors="surrogatepass")).hexdigest()[:32]


def identity_of(project: Path, records: Path) -> str:
    """Return a text that differs for copies of these folders, or "" if one of them is missing."""
    try:
        folder = project.stat()
        mark = (records / "id").stat()
    except OSError, ValueError:
        return ""
    return key_of(f"{folder.st_dev} {folder.st_ino} {mark.st_dev} {mark.st_ino} {mark.st_ctime_ns}")


def remove_records(run_folder: Path) -> None:
    """Delete the records of a run. The files that were set aside stay."""
    if not (folder := run_folder / RECORDS_FOLDER).is_symlink():
        names = "written", "exchanged", "filled", "taken", "results", "incoming"
        for name in (*names, INPUTS_FOLDER, ROTATED_FOLDER, *FORMER_RECORD_FOLDERS):
            shutil.rmtree(folder / name, ignore_errors=True)
        with suppress(OSError):
            for name in ("id", CHANGES_FILE, SAVING_FILE, FIRST_STATE_FILE):
                (folder / name).unlink(missing_ok=True)
            folder.rmdir()


class RecordStore:
    """A folder with one record for each name."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._cache: dict[tuple[str, int, int], Record | None] = {}

    def get(self, name: str) -> Record | None:
        """Return the record of a name, if it has one."""
        return _read(self._folder / key_of(name))

    def put(self, record: Record) -> None:
        """Add or replace a record."""
        for folder in (
            () if stamp_of(self._folder) else (*self._folder.parents[2::-1], self._folder)
        ):
            with suppress(OSError):
                _mkdir(folder)
        partial = self._folder / f".{secrets.token_hex(8)}"
        with io.FileIO(partial, "x") as file:
            file.write(json.dumps(vars(record)).encode())
        replace_file(partial, self._folder / key_of(record.name), _replace)

    def drop(self, name: str) -> None:
        """Remove the record of a name, if it has one."""
        with suppress(FileNotFoundError):
            _unlink(self._folder / key_of(name))

    def all(self) -> dict[str, Record]:
        """Return all records by name. Only those that have changed are read again."""
        earlier = self._cache
        found = {}
        began_ns = time.time_ns()
        with suppress(FileNotFoundError, NotADirectoryError), os.scandir(self._folder) as entries:
            for entry in (each for each in entries if not each.name.startswith(".")):
                with suppress(OSError):
                    key = entry.name, entry.inode(), entry.stat(follow_symlinks=False).st_mtime_ns
                    found[key] = earlier.get(key) or _read(Path(entry.path))
        # File times are coarse, so a recent record may change without getting a new one.
        self._cache = {key: each for key, each in found.items() if key[2] < began_ns - 2e9}
        return {record.name: record for record in found.values() if record}


def _read(path: Path) -> Record | None:
    try:
        with io.FileIO(path) as file:
            return Record(**json.loads(file.readall()))
    except OSError, ValueError, TypeError:  # A power failure may leave an empty record.
        return None


class WrittenFiles:
    """The files that one run has written below a project folder."""

    def __init__(self, project: Path, folder: Path) -> None:
        self.project = project.resolve()
        self.folder = folder.resolve()
        self.is_workspace = WORKSPACE_VARIABLE in os.environ  # All its files are the job's own.
        self.is_joined = self.folder.parent.name == JOINED_FOLDER  # or else the user's own folder
        self.is_replaceable = False  # whether other machines may replace files from before the run
        self.has_filter = False  # whether native code waits for its files, as Python does
        self.records = RecordStore(self.folder / "written")
        # A name that is here without a record is that of a deleted file.
        self.exchanged = RecordStore(self.folder / "exchanged")
        # These are the folders in which ranks have written, and those whose files they have
        # renamed, deleted, copied or read. See `scripts/ranks/files/folder_uses.py`.
        self.filled = RecordStore(self.folder / "filled")
        self.taken = RecordStore(self.folder / "taken")
        # Training has created these files and folders. A name outside the project is absolute.
        self.results = RecordStore(self.folder / "results")
        self.offered = OfferedFiles(self.folder)
        # These are the processes that have started a program, and the endings of the files that
        # native code reads. See `scripts/files/folder_fetch.py`.
        self.readers = RecordStore(self.folder / "readers")
        self._remembered: list[Record] = []

    def mark_as_writer(self) -> None:
        """Tell a workspace to send home everything that is written in it."""
        if folder := os.environ.get(WORKSPACE_VARIABLE):
            with suppress(OSError):
                _mkdir(Path(folder, WRITER_FILE))

    def count_change(self) -> None:
        """Tell the run's other processes on this machine that a file or a record has changed."""
        with io.FileIO(self.folder / CHANGES_FILE, "a") as file:
            file.write(b".")

    def num_changes(self) -> int:
        """Return the number of file changes that the run's processes have counted here."""
        return int(stamp_of(self.folder / CHANGES_FILE).partition(" ")[0] or 0)

    def is_watched(self, name: str) -> bool:
        """Return whether a file is outside of caches, virtual environments and a run's files."""
        folder = self.project
        parts = name.split("/")
        for part, child in itertools.pairwise(parts):
            folder /= part
            is_own = OWN_FILES.fullmatch(child) or RUN_ENTRIES.fullmatch(child)
            marks = (*VIRTUAL_ENVIRONMENT_MARKS, *(RUN_MARKS if is_own else ()))
            if UNWATCHED.fullmatch(part) or any(os.path.lexists(folder / each) for each in marks):
                return False
        return True

    def own(self, name: str) -> Record | None:
        """Return a file's record if the run has written its present content."""
        record = self.records.get(name)
        path = self.project / name
        if record is None or record.state in ("withheld", "moved", "folder"):
            return None
        if record.state == "link":
            is_same = os.path.realpath(path) == os.path.realpath(self.project / record.target)
            return record if os.path.islink(path) and is_same else None
        return record if record.state == "open" or record.stamp == stamp_of(path) else None

    def due_offer(self, name: str) -> Offered | None:
        """Return the offer of a file if another machine has a newer version than this one."""
        offer = self.offered.all().get(name)
        is_due = (
            offer and not offer.is_needless and offer.own_stamp == stamp_of(self.project / name)
        )
        return offer if is_due else None

    def offered_times_s(self) -> dict[str, float]:
        """Return the Unix times of the files that wait on the run's machine, by absolute path."""
        offers = self.offered.all().items()
        return {
            str(self.project / name): each.mtime_s for name, each in offers if not each.own_stamp
        }

    def is_result(self, name: str) -> bool:
        """Return whether training has created a file, or a folder above it."""
        return any(map(self.results.get, with_folders(name)))

    def receive_result(self, name: str, is_result: bool) -> None:
        """Note whether training has created a file that Coterie is about to put in its place."""
        for each in with_folders(name):
            if not is_result:
                self.results.drop(each)
            elif each == name or not stamp_of(self.project / each):
                self.results.put(Record(each, "finished"))
                self.count_change()

    def other_runs(self) -> list[RecordStore]:
        """Return the records that other runs keep beside this one's, or as a joined machine."""
        runs = self.project / DEFAULT_RUNS_FOLDER if self.is_joined else self.folder.parent.parent
        folders = [*self.project.glob(f"{JOINED_FOLDER}/*")]
        if not self.is_workspace:  # It would take this listing for a need of the job.
            folders += runs.glob(f"*/{RECORDS_FOLDER}")
        return [RecordStore(each / "written") for each in folders if each != self.folder]

    def is_from_earlier_run(self, name: str) -> bool:
        """Return whether a file on a joined machine is an unchanged result of another run."""
        stamp = stamp_of(self.project / name)
        records = (each.get(name) for each in self.other_runs()) if self.is_joined and stamp else ()
        return any(each and (each.state, each.stamp) == ("finished", stamp) for each in records)

    def close(self, record: Record, is_finished: bool, is_new: bool = False) -> Record | None:
        """Record that an open file is no longer being written, and return its new record."""
        path = self.project / record.name
        for _ in range(3):  # Another rank may be writing the same file.
            stamp = stamp_of(path)
            if stamp and (is_new or stamp != record.stamp):
                closed = next_version(record, "finished" if is_finished else "unfinished", stamp)
            elif stamp and record.version:
                state: State = "finished" if record.was_finished else "unfinished"
                closed = replace(record, state=state, is_flushed=False)
            else:
                self.records.drop(record.name)
                return None
            self.records.put(closed)
            if stamp_of(path) == stamp:
                break
        return closed

    def remove_empty_folders(self, name: str) -> None:
        """Remove a folder and its subfolders, except those that hold files."""
        for path, _, _ in os.walk(self.project / name, topdown=False):
            with suppress(OSError):
                _rmdir(path)

    def close_abandoned(self, is_idle: bool) -> None:
        """Close the records of killed processes. `is_idle` says that no script is running."""
        for record in self.records.all().values():
            is_over = record.state == "open" and (is_idle or not psutil.pid_exists(record.pid))
            if is_over and self.records.get(record.name) == record:
                closed = self.close(record, is_finished=False)
                if closed and closed.version != record.version:
                    written_ns = record.written_ns and max(1, int(closed.stamp.split()[1]))
                    self.records.put(replace(closed, written_ns=written_ns))

    def remember(self) -> None:
        """Note the present files, before an attempt that may delete them."""
        self._remembered = [each for each in self.records.all().values() if each.version]

    def reclaim(self) -> None:
        """Record the remembered files that Coterie has put back after the script's set-up."""
        for record in self._remembered:
            is_back = record.state != "open" and record.stamp == stamp_of(
                self.project / record.name
            )
            if is_back and record.stamp and self.own(record.name) is None:
                again = new_record(record.name, record.state, record.stamp)
                self.records.put(replace(again, is_state=record.is_state))

    def paths(self) -> tuple[str, ...]:
        """Return the absolute paths of the existing files that the run has changed."""
        return tuple(
            str(path)
            for name, record in sorted(self.records.all().items())
            if record.state not in ("moved", "folder") and not record.may_be_foreign
            if (stamp := stamp_of(path := self.project / name))
            if record.state != "withheld" or (stamp != record.stamp and not path.is_dir())
        )
