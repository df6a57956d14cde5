"""Records what a rank does with folders between two barriers.

Only a barrier makes files arrive. From these records, the run finds the folders that one machine
has renamed, copied or read while another one may still have had files for them.
"""

from __future__ import annotations

import os
from bisect import bisect_left
from collections import Counter, deque
from dataclasses import replace

from coterie.cluster.transport.fetch.shared_folder import CODE_NAME, is_hidden
from coterie.runs.folder.written_files import (
    FILE_TIME_ERROR_NS,
    Record,
    WrittenFiles,
    folder_of,
    is_within,
    new_record,
    stamp_of,
    timestamp_ns,
)

MAX_TARGETS = 100
MAX_STEP_TIMES = 10_000
MAX_LISTED = 1_000  # entries of the project folder
# Only the first files that a rank reads are followed, because a dataset may have millions.
MAX_FOLLOWED_IN_FOLDER = 20
MAX_FOLLOWED_OLD = 200  # of those that the run has not written
MAX_MISSED = 1_000  # paths that a rank has looked for in vain
MAX_UNFOLLOWED = 20  # folders, beyond which those at the top of the project stand for them
TOP = "."  # stands for the project folder


class FolderUses:
    """One rank's uses of folders, ordered by the barriers and optimizer steps of all ranks.

    Without an `attempt`, that order is unknown.
    """

    def __init__(self, files: WrittenFiles, attempt: str) -> None:
        self._files = files
        self._attempt = attempt
        self._num_barriers = 0
        self._step = 0  # since the last barrier
        self._step_times_ns = deque[int](maxlen=MAX_STEP_TIMES)
        self._began_ns = timestamp_ns()  # of this interval
        # Since the last step, the rank has looked for other ranks' files in the first of these
        # folders, and has read files from this interval in the second.
        self._searched: set[str] = set()
        self._reread: set[str] = set()
        self._top_entries: list[str] | None = None  # if it has listed the project folder
        self._opened: set[str] = set()  # since the last step
        self._followed: set[str] = set()
        self._num_followed = Counter[tuple[str, bool]]()  # by folder, and whether they are old
        self._num_followed_old = 0
        self._missed: set[str] = set()  # since the last step
        self._ever_missed: set[str] = set()
        self._seen: set[str] = set()  # since the last step
        self._unfollowed: set[str] = set()  # folders, since the last step
        self._ever_unfollowed: set[str] = set()

    @property
    def interval(self) -> str:
        """The name of the time since the last barrier."""
        return f"{self._attempt}/{self._num_barriers}" if self._attempt else ""

    def note_barrier(self) -> None:
        """Begin the next interval."""
        self._num_barriers += 1
        self._step = 0
        self._step_times_ns.clear()
        self._began_ns = timestamp_ns()
        self._forget_reads()

    def note_step(self) -> None:
        """Count an optimizer step. Steps order the ranks' actions, but transfer no files."""
        self._step += 1
        self._step_times_ns.append(timestamp_ns())
        self._forget_reads()

    def _forget_reads(self) -> None:
        self._searched, self._reread = set(), set()
        self._opened = set()
        self._missed = set()
        self._seen = set()
        self._unfollowed = set()
        self._top_entries = None

    def step_at(self, time_ns: int | None = None) -> int:
        """Return the number of steps in this interval up to a time, or so far."""
        if time_ns is None:
            return self._step
        times_ns = list(self._step_times_ns)
        num_earlier = bisect_left(times_ns, time_ns)
        return self._step - len(times_ns) + num_earlier if num_earlier else 0

    def note_written(self, name: str, changed_ns: int | None = None) -> None:
        """Note that a file is being written, or that a scan has found one from an earlier time."""
        step = self.step_at(changed_ns)
        self.note_present(name)
        folder = folder_of(name)
        for source in self._searched & self._reread:
            if not is_within(name, source):
                self._take(source, "read", folder)
        if not folder:
            return
        if (known := self._files.filled.get(folder)) and known.interval == self.interval:
            step = min(step, known.step)
        self._files.filled.put(self._record(folder, "filled", step))

    def note_listed(self, folder: str) -> None:
        """Note that the script lists a folder."""
        if folder:
            self._searched.add(folder)

    def note_checked(self, name: str) -> None:
        """Note that the script checks whether a file or folder exists."""
        has_room = name in self._ever_missed or len(self._ever_missed) < MAX_MISSED
        if not name:
            return
        if stamp_of(self._files.project / name):
            self.note_present(name)
            return
        if name in self._seen:  # The script has waited for its deletion.
            self._seen.discard(name)
            self._files.taken.put(self._record(f"{name}//seen", "found", self._step))
        if not has_room:
            self._note_unfollowed(name)
        elif self._files.is_watched(name):  # The time of the last check decides.
            self._missed.add(name)
            self._ever_missed.add(name)
            # The slash keeps this record from replacing that of a renamed folder.
            self._files.taken.put(self._record(f"{name}/", "missed", self._step))
            self.note_hidden(folder_of(name))

    def note_seen(self, name: str) -> None:
        """Note that a check has found a path, which another machine may have deleted by now."""
        self.note_present(name)
        is_due = name and name not in self._seen and self._is_exchanged(name)
        if is_due and self._follows(name, is_old=False):
            self._seen.add(name)
            self._put_path(name, "seen")

    def note_deleted(self, name: str, is_folder: bool) -> None:
        """Note that the script deletes or renames a path."""
        if is_folder or self._is_exchanged(name):
            self._put_path(name, "deleted")

    def _is_exchanged(self, name: str) -> bool:
        return bool(self._files.exchanged.get(name) or self._files.records.get(f"{name}/"))

    def _note_unfollowed(self, name: str) -> None:
        """Note a read beyond the limits, which then counts as a read of its whole folder."""
        folder = folder_of(name)
        if len(self._ever_unfollowed) > MAX_UNFOLLOWED:
            folder = folder.partition("/")[0]
        if folder not in self._unfollowed and not is_hidden(name) and self._files.is_watched(name):
            self._unfollowed.add(folder)
            self._ever_unfollowed.add(folder)
            self._put_path(folder, "unfollowed")

    def _put_path(self, name: str, action: str) -> None:
        # No path has two slashes, so this record replaces none of another action.
        record = self._record(f"{name}//{action}", action, self._step)
        self._files.taken.put(replace(record, earlier_targets=[name]))

    def note_present(self, name: str) -> None:
        """Withdraw this step's misses of a path that the script has waited for, or creates."""
        while name:
            if name in self._missed:
                self._missed.discard(name)
                self._files.taken.put(self._record(f"{name}/", "found", self._step))
            name = folder_of(name)

    def note_hidden(self, folder: str) -> None:
        """Note that the script searches a hidden folder, which never gets others' files."""
        if is_hidden(f"{folder}/") and self._files.is_watched(f"{folder}/x"):
            self._take(folder, "read", "")

    def note_top_listed(self) -> None:
        """Note that the script, or an import, lists the project folder."""
        self._top_entries = os.listdir(self._files.project)

    def note_opened(self, name: str) -> None:
        """Note the version of a file that the script reads, unless it is this machine's newest."""
        if not name or name in self._opened or CODE_NAME.fullmatch(name):
            return
        stamp = stamp_of(self._files.project / name)
        if not stamp or name in self._missed:
            self.note_checked(name)
        if not stamp:
            return
        record = self._files.own(name)
        if record:
            is_new = record.interval == self.interval
        else:
            is_new = int(stamp.split()[1]) > self._began_ns
        if is_new and self._top_entries is not None:  # An import reads no such file.
            if len(self._top_entries) > MAX_LISTED:
                self._put_path("", "unfollowed")
            else:
                listing = self._record(TOP, "listed", self._step)
                self._files.taken.put(replace(listing, earlier_targets=self._top_entries))
            self._top_entries = None
        is_own = is_new and not (record and record.origin)
        if not is_own and self._follows(name, is_old=record is None):
            self._opened.add(name)
            reading = self._record(name, "opened", self._step)
            read = [record.version if record else "", stamp]
            self._files.taken.put(replace(reading, earlier_targets=read))

    def _follows(self, name: str, is_old: bool) -> bool:
        if name in self._followed:
            return True
        key = folder_of(name), is_old
        is_full = is_old and self._num_followed_old >= MAX_FOLLOWED_OLD
        if is_full or self._num_followed[key] >= MAX_FOLLOWED_IN_FOLDER:
            self._note_unfollowed(name)
            return False
        if is_hidden(name) or not self._files.is_watched(name):
            return False
        self._followed.add(name)
        self._num_followed[key] += 1
        self._num_followed_old += is_old
        return True

    def note_read(self, name: str) -> None:
        """Note that the script reads or moves a file."""
        if not name or not (stamp := stamp_of(self._files.project / name)):
            return
        before = self._searched & self._reread
        folder = folder_of(name)
        if record := self._files.own(name):
            is_new = record.interval == self.interval
            if record.origin:
                self._searched.add(folder)
        else:  # No scan has found it yet.
            is_new = int(stamp.split()[1]) + FILE_TIME_ERROR_NS > self._began_ns
        while folder and (is_new or is_hidden(name)):  # No barrier completes a hidden folder.
            self._reread.add(folder)
            folder = folder_of(folder)
        for each in (self._searched & self._reread) - before:
            self._take(each, "read", "")

    def note_moved(self, folder: str, target: str) -> None:
        """Note that the script renames a folder, or deletes it if `target` is empty."""
        if folder:
            self._take(folder, "moved", target)

    def _take(self, folder: str, action: str, target: str) -> None:
        record = self._record(folder, action, self._step)
        targets = [target] if target else []
        if (known := self._files.taken.get(folder)) and known.interval == self.interval:
            targets = [*dict.fromkeys([*known.earlier_targets, *targets])][-MAX_TARGETS:]
            action = "moved" if "moved" in (action, known.reason) else "read"
            record = replace(record, reason=action, written_ns=known.written_ns)
        self._files.taken.put(replace(record, earlier_targets=targets))

    def _record(self, folder: str, action: str, step: int) -> Record:
        record = new_record(folder, "folder")
        return replace(record, reason=action, interval=self.interval, step=step)
