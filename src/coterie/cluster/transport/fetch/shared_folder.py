"""Decides which of a script's files may leave a machine, and what becomes of those that arrive."""

from __future__ import annotations

import itertools
import os
import re
import shutil
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Literal

from pydantic import Field

from coterie.cluster.transport.fetch.files import BLOCK_BYTES, FileInfo, describe, extends
from coterie.cluster.transport.fetch.messages import Message
from coterie.errors import format_size
from coterie.machine.files.atomic_file import atomic_write
from coterie.machine.files.file_names import stays_in_folder
from coterie.runs.folder.written_files import (
    SET_ASIDE,
    Record,
    WrittenFiles,
    is_within,
    stamp_of,
    timestamp_ns,
)

STATUS = "script status"
OFFERS = "script offers"
UPLOADS = "script uploads"
LISTING = "script listings"
BLOCKS = "script files"
MAX_FILE_BYTES = 100 * 10**9
MAX_NAMES = 8  # in one message for the user
NEW_FOLDER_NS = 3 * 10**9  # This machine's ranks may be about to create a folder themselves.
CODE_NAME = re.compile(
    r"\.[^/]*|(.*/)?((gnu)?makefile|pyproject\.toml|setup\.cfg)|.*\.(py[cwdozix]?|ipynb|so(\.\d+)*"
    r"|dll|dylib|exe|com|bat|cmd|ps1|vbs|lnk|(ba|z|fi)?sh|command|desktop|egg|egg-link|whl|jar"
    r"|[cm]?js|pl|rb)[. ]*|.*\.(dist|egg)-info/.*",
    re.IGNORECASE | re.DOTALL,
)
PROGRAM_STARTS = (b"#!/", b"#! /", b"\x7fELF")
CHECKPOINT_STARTS = (b"PK\3\4", b"\x80")
STALE_LOG_PROBLEM = (
    "A rank has appended to {} after another machine had renamed or deleted it, so the file also "
    "holds the earlier content. Call `torch.distributed.barrier()` after that rename or deletion."
)

Verdict = Literal["done", "send", "later"]
Time = Annotated[int, Field(ge=0, lt=2**63)]


class Entry(Message, frozen=True):
    """A version of a file. A `missing` file was deleted by someone other than the script."""

    name: str
    state: Literal["finished", "unfinished", "link", "moved", "folder", "deleted", "missing"]
    version: str = ""
    base: str = ""  # the version that the sender had before
    origin: str = ""
    written_ns: Time = 0  # by the receiver's clock
    mtime_ns: Time = 0
    inode: int = 0  # shows that both machines use one network folder
    is_private: bool = False  # whether only its owner may read it
    info: FileInfo = FileInfo()
    has_content: bool = True  # or else it only names a file, whose size is `num_bytes`
    num_bytes: int = 0
    is_withheld: bool = False  # The receiver may not get its content.
    target: str = ""
    is_result: bool = False  # whether the training of a script with shared batches has created it
    # See `Record`.
    overwritten: str = ""
    interval: str = ""
    step: int = 0
    is_appended: bool = False
    is_continued: bool = False
    is_native: bool = False
    is_state: bool = False
    data_entry: str = ""


class Entries(Message, frozen=True):
    """Files that an agent offers, has uploaded, or lacks."""

    entries: list[Entry]
    is_last_chance: bool = False  # The sender cannot offer them again later.
    status_number: int = 0  # The entries are at least as new as the status with this number.
    is_at_barrier: bool = False


class Verdicts(Message, frozen=True):
    """The response to an offer, in the order of its entries."""

    verdicts: list[Verdict]


class KnownVersions(Message, frozen=True):
    """Asks for the names of the files that differ from these, or else for the `wanted` files.

    A wanted file may come with the content of a copy that the agent has.
    """

    versions: dict[str, str]
    wanted: dict[str, FileInfo | None] = Field(default_factory=dict)
    is_at_barrier: bool = False


class FolderUse(Message, frozen=True):
    """What a machine's ranks have done with a folder between two barriers.

    They have `filled` it from `step` on, or have `moved` or `read` its files up to `step`. For
    `opened`, `folder` is a file, and `targets` has the version and the stamp that they have read.
    For `listed`, it is the project folder, and `targets` has the entries that they have seen.
    For `missed`, it is a path that did not exist, followed by a slash. `found` withdraws that.
    For the other actions, the path is in `targets`. They have `seen` that it exists, which `found`
    also withdraws, have `deleted` it, or have made `unfollowed` reads in it.
    """

    action: Literal[
        "filled",
        "moved",
        "read",
        "opened",
        "listed",
        "missed",
        "found",
        "seen",
        "deleted",
        "unfollowed",
    ]
    folder: str
    version: str  # of its record, which agents in one folder share
    interval: str
    step: int
    time_ns: Time = 0  # by the run's clock
    targets: list[str] = Field(default_factory=list)  # where its files have gone
    is_sent: bool = False  # whether the run has all files with which it was filled

    @classmethod
    def of(cls, record: Record, is_sent: bool = False) -> FolderUse:
        """Describe a record of `WrittenFiles.filled` or `WrittenFiles.taken`."""
        return cls.model_validate(
            {
                "action": record.reason,
                "folder": as_unicode(record.name),
                "version": record.version,
                "interval": record.interval,
                "step": record.step,
                "time_ns": record.written_ns,
                "targets": [*map(as_unicode, record.earlier_targets)],
                "is_sent": is_sent,
            }
        )


class FolderStatus(Message, frozen=True):
    """What an agent regularly tells the run about its folder."""

    number: int = 0
    folder: str = ""
    unsent: dict[str, str] = Field(default_factory=dict)  # versions by name; "" for an open file
    notes: list[str] = Field(default_factory=list)
    stranded: list[str] = Field(default_factory=list)  # results that cannot be sent
    # The files that native code may have read, each with the reason why it is outdated there.
    stale_reads: dict[str, str] = Field(default_factory=dict)
    uses: list[FolderUse] = Field(default_factory=list)  # that are new since the last status
    done_order: str = ""
    may_write: bool = False
    has_ranks: bool = False  # whether the run has real ranks
    is_sending: bool = False
    is_leaving: bool = False


class FolderOrder(Message, frozen=True):
    """The response to a `FolderStatus`."""

    run_id: Annotated[str, Field(pattern=r"^[0-9a-f]{12}$")]
    now_ns: Time
    order: str = ""  # `send` or `fetch`, and a word that tells it apart from earlier orders
    records: str = ""  # the run's folder of records
    identity: str = ""  # by which an agent recognises that it works in the run's own folder


def name_files(names: Iterable[str]) -> str:
    """List some files for the user.

    >>> name_files(["b.pt", "a.pt"])
    'a.pt, b.pt'
    """
    names = sorted(set(names))
    rest = f" and {len(names) - MAX_NAMES:,} more" * (len(names) > MAX_NAMES)
    return ", ".join(names[:MAX_NAMES]) + rest


def as_unicode(text: str) -> str:
    """Replace the bytes of a file's name that are not valid Unicode."""
    return text.encode(errors="replace").decode()


def is_hidden(name: str) -> bool:
    """Return whether a file lies in a hidden folder, which tools keep for themselves."""
    return any(part.startswith(".") for part in name.split("/")[:-1])


def is_code(name: str, content: Path | None) -> bool:
    """Return whether a file could be imported or run. Hidden files at the top configure tools."""
    start = b""
    if content is not None:
        with content.open("rb") as file:
            start = file.read(4)
    is_path_file = name.lower().endswith(".pth") and not start.startswith(CHECKPOINT_STARTS)
    is_program = start.startswith(PROGRAM_STARTS) or (is_path_file and content is not None)
    return is_program or bool(CODE_NAME.fullmatch(name))


class SharedFolder:
    """One machine's copy of the folder that the script takes to be shared."""

    def __init__(self, files: WrittenFiles, machine: str, is_hub: bool) -> None:
        self.files = files
        self._machine = machine
        self._is_hub = is_hub
        self.incoming = files.folder / "incoming"
        self.stranded: set[str] = set()  # the results that stay on this machine
        self._problems = defaultdict[str, set[str]](set)
        self._reported = set[tuple[str, str]]()
        self._names_by_stamp: dict[str, str] | None = None

    def report(self, name: str, problem: str) -> None:
        """Note a problem once. The names of the files replace `{}` in its description."""
        if (name, problem) not in self._reported:
            self._reported.add((name, problem))
            self._problems[problem].add(as_unicode(name))

    def take_notes(self) -> list[str]:
        """Return the problems that have been noted since the last call."""
        problems, self._problems = self._problems, defaultdict(set)
        return [text.replace("{}", name_files(names), 1) for text, names in problems.items()]

    # -- sending ----------------------------------------------------------------------------------

    def describe(
        self, record: Record, clock_offset_ns: int = 0, has_content: bool = True
    ) -> Entry | None:
        """Return the entry of a record, or None if the file may not be offered."""
        name = record.name
        path = self.files.project / record.name
        is_flushed = record.is_flushed and stamp_of(path) == record.stamp
        has_version = is_flushed or (record.was_finished and not has_content)
        if (record.state == "open" and not has_version) or is_hidden(name):
            return None
        if record.state == "folder" and not path.is_dir():
            return None
        if record.state == "withheld":
            if stamp_of(path) not in ("", record.stamp):
                self.keep(name, record.reason, result=record.target)
            return None
        entry = Entry(
            name="",
            state="finished" if record.state == "open" else record.state,
            version=record.version,
            origin=record.origin,
            overwritten=record.overwritten,
            interval=record.interval,
            step=record.step,
            is_appended=record.is_appended,
            is_continued=record.is_continued,
            is_result=self.files.is_result(name),
            is_native=record.is_native,
            is_state=record.is_state,
            data_entry=record.data_entry,
            has_content=has_content,
        )
        written_ns = max(1, record.written_ns + clock_offset_ns)
        fields: dict[str, object] = {"name": name, "written_ns": written_ns}
        if as_unicode(name) != name:
            self.keep(name, "the name is not valid Unicode")
            return None
        if record.state not in ("moved", "folder") and self.files.own(name) != record:
            is_edited = stamp_of(path) not in ("", record.stamp, record.replaced)
            if is_edited and self.files.records.get(name) == record:
                self.keep(name, "the file has changed since the script wrote it")
            return None
        if record.state in ("link", "moved", "folder"):
            return entry.model_copy(update=fields | {"target": record.target})
        if (status := path.stat()).st_size > MAX_FILE_BYTES:
            limit = format_size(MAX_FILE_BYTES, "GB")
            self.keep(name, f"a shared file may have {limit} at most", result=name)
            return None
        fields |= {"mtime_ns": max(0, status.st_mtime_ns), "inode": status.st_ino}
        fields["is_private"] = not status.st_mode & 0o077
        if not has_content:
            return entry.model_copy(update=fields | {"num_bytes": status.st_size})
        entry = entry.model_copy(update=fields | {"info": describe(path)})
        return entry if stamp_of(path) == record.stamp and path.resolve() == path else None

    def keep(self, name: str, reason: str, result: str = "") -> None:
        """Note that a path is not sent. `result` is a file at or in it that training has saved."""
        place = f"in {self.files.project} on {self._machine}"
        if not self.files.is_workspace:  # A workspace sends such files itself.
            self.report(name, f"Other machines do not get {{}} {place}, because {reason}.")
            self.stranded = self.stranded | ({as_unicode(result)} - {""})

    # -- receiving --------------------------------------------------------------------------------

    def begin_receiving(self) -> None:
        """Prepare for the entries of one message."""
        self._names_by_stamp = None

    def receive(self, entry: Entry, content: Path | None, is_idle: bool, must_end: bool) -> Verdict:
        """Apply another machine's change, or say what is needed first.

        Args:
            entry: The change.
            content: The verified content, once it has been sent. The file is moved away.
            is_idle: Whether this machine's own files may be replaced or deleted now.
            must_end: Whether to set a file aside rather than wait until that is so.
        """
        try:
            if not all(map(self.is_valid, (entry.name.removesuffix("/"), entry.target or "x"))):
                raise OSError(0, "the run may not write to that path")
            if entry.state == "folder":
                return self._make_folder(entry, is_idle)
            if entry.state == "moved":
                return self._remove_folder(entry, is_idle)
            if entry.state in ("deleted", "missing"):
                return self._delete(entry, is_idle)
            return self._place(entry, content, is_idle, must_end)
        except OSError as error:
            self.refuse(entry, error.strerror or str(error))
            return "later"

    def refuse(self, entry: Entry, reason: str) -> None:
        """Note that a file cannot be stored."""
        text = f"{{}} from {entry.origin} cannot be stored in {self.files.project} on "
        self.report(entry.name, f"{text}{self._machine}: {reason.rstrip('.')}.")

    def is_valid(self, name: str) -> bool:
        """Return whether another machine may write to a path."""
        if not stays_in_folder(name) or "\\" in name or is_hidden(name):
            return False
        if os.name == "nt" and re.search(r"~\d", name):  # It may be another file's short name.
            return False
        return self.files.is_watched(name)

    def _place(self, entry: Entry, content: Path | None, is_idle: bool, must_end: bool) -> Verdict:
        path = self.files.project / entry.name
        own = self.files.own(entry.name)
        is_busy = own is not None and own.state == "open"
        if own and own.version == entry.version:
            return "done"
        if not is_busy and self.has_same_content(entry):
            status = path.lstat()
            is_same_file = (status.st_ino, status.st_mtime_ns) == (entry.inode, entry.mtime_ns)
            is_successor = own and (not self._is_hub or own.origin == entry.origin)
            if is_same_file or is_successor or (self.files.is_workspace and not own):
                self._adopt(entry)
            return "done"
        is_next = own is not None and self._follows(entry, own)
        is_early = not path.parent.exists() and timestamp_ns() < entry.written_ns + NEW_FOLDER_NS
        # The ranks may repeat a conflict at each barrier. Only the newest loser is kept then,
        # and a log to which they all append stays apart until they have ended.
        is_repeated = bool(entry.interval) and not must_end
        is_log = is_repeated and (entry.is_appended or (own is not None and own.is_appended))
        is_in_use = is_busy or (own is not None and not is_next and (is_log or not is_idle))
        if not must_end and (is_in_use or (is_early and not is_idle)):
            return "later"
        if content is None and entry.state != "link" and not (content := self._copy_here(entry)):
            return "send"
        if self.files.is_workspace and is_code(entry.name, content):
            return "done"
        if not own and self._is_stale_copy(entry, content):
            self._set_aside(entry.name, path, "an earlier run", "this run has written it too", True)
        if reason := self._objection(entry, content, own):
            is_replaceable = not own and entry.state == "finished"
            self._set_aside(entry.name, content, entry.origin, reason, is_replaceable)
        elif own and (is_in_use or (not is_next and entry.written_ns < own.written_ns)):
            reason = "two machines have written it"
            self._set_aside(entry.name, content, entry.origin, reason, is_repeated)
        else:
            if own and not is_next and own.state != "link":
                reason = "another machine has written it too"
                self._set_aside(entry.name, path, own.origin, reason, is_repeated)
            if entry.is_continued and entry.base and not own:
                self.report(entry.name, STALE_LOG_PROBLEM)
            self._store(entry, content)
        return "done"

    def _is_stale_copy(self, entry: Entry, content: Path | None) -> bool:
        """Return whether a rank here would read an earlier run's file in place of this one."""
        path = self.files.project / entry.name
        if entry.state != "finished" or entry.overwritten == stamp_of(path):
            return False
        if self.files.is_replaceable and not self.files.is_workspace:
            is_stale = path.is_file() and path.resolve() == path and not entry.is_appended
        else:
            is_stale = bool(entry.interval) and self.files.is_from_earlier_run(entry.name)
        return is_stale and not is_code(entry.name, content)

    def _copy_here(self, entry: Entry) -> Path | None:
        """Copy the content of a large file that this machine has under its name before a rename."""
        if entry.info.num_bytes < BLOCK_BYTES:
            return None
        stamp = f"{entry.info.num_bytes} {entry.mtime_ns}"
        if self._names_by_stamp is None:
            records = self.files.records.all().values()
            self._names_by_stamp = {each.stamp: each.name for each in records}
        name = self._names_by_stamp.get(stamp)
        if name is None or stamp_of(self.files.project / name) != stamp:
            return None
        self.incoming.mkdir(parents=True, exist_ok=True)
        (copy := self.incoming / "renamed").unlink(missing_ok=True)
        shutil.copy2(self.files.project / name, copy)
        return copy if describe(copy) == entry.info else None

    def _follows(self, entry: Entry, own: Record) -> bool:
        """Return whether the entry's writer has known this machine's version."""
        if self._is_hub:
            is_spare = not own.written_ns  # Its writer was not the main process.
            return own.version == entry.base or own.origin == entry.origin or is_spare
        exchanged = self.files.exchanged.get(entry.name)
        return exchanged is not None and exchanged.version == own.version

    def has_same_content(self, entry: Entry) -> bool:
        """Return whether this machine's file equals the entry's."""
        path = self.files.project / entry.name
        if entry.state == "link":
            return path.is_symlink() and path.resolve() == self.files.project / entry.target
        is_alike = path.is_file() and path.stat().st_size == entry.info.num_bytes
        return is_alike and describe(path) == entry.info

    def _objection(self, entry: Entry, content: Path | None, own: Record | None) -> str:
        path = self.files.project / entry.name
        if is_code(entry.name, content):
            return "code from other machines is never put where it could run"
        if path.parent.resolve() != path.parent:
            return "its folder is a symbolic link"
        is_blocked = any(each.is_file() for each in path.parents)
        is_foreign = own is None and os.path.lexists(path) and not self.files.is_workspace
        # The script has overwritten its machine's copy of this very file, from an earlier run.
        is_overwritten = entry.state == "finished" and entry.overwritten == stamp_of(path)
        if is_blocked or (is_foreign and not is_overwritten):
            return "a file that the run did not write has that name"
        if entry.state == "link" and not self._is_written(entry.target):
            return "it is a link to a file that the run did not write"
        is_good = own is not None and own.state == "finished"
        if entry.state == "unfinished" and is_good and content and not extends(content, path):
            return "the script was interrupted while it wrote the file"
        return ""

    def _is_written(self, name: str) -> bool:
        """Return whether the run has written a file, or everything in a folder."""
        path = self.files.project / name
        paths = [each for each in path.rglob("*") if not each.is_dir()] if path.is_dir() else [path]
        names = (each.relative_to(self.files.project).as_posix() for each in paths)
        return bool(paths) and path.resolve() == path and all(map(self.files.own, names))

    def _store(self, entry: Entry, content: Path | None) -> None:
        path = self.files.project / entry.name
        self.files.receive_result(entry.name, entry.is_result)
        path.parent.mkdir(parents=True, exist_ok=True)
        with atomic_write(path) as partial:
            if content is None:
                partial.symlink_to(os.path.relpath(self.files.project / entry.target, path.parent))
            else:
                if entry.is_private:
                    content.chmod(0o600)
                shutil.move(content, partial)
                os.utime(partial, ns=(entry.mtime_ns, entry.mtime_ns))
            # A scan for the writes of children must not take this file for one of them.
            self.files.exchanged.put(record := _record_of(entry, stamp_of(partial)))
        self.files.records.put(record)

    def _adopt(self, entry: Entry) -> None:
        if entry.is_result:
            self.files.receive_result(entry.name, is_result=True)
        record = _record_of(entry, stamp_of(self.files.project / entry.name))
        self.files.records.put(record)
        self.files.exchanged.put(record)

    def _set_aside(
        self, name: str, content: Path | None, origin: str, why: str, is_replaceable: bool = False
    ) -> None:
        """Move a version out of the way. A replaceable one gives way to its own successor."""
        origin = origin or self._machine
        if content is None:
            self.report(name, f"The link {{}} from {origin} is not created, because {why}.")
            return
        folder = self.files.folder / SET_ASIDE / re.sub(r"[^\w-]", "-", origin)
        numbered = (folder / f"{name}.{number}" for number in itertools.count(2))
        paths = itertools.chain([folder / name], numbered)
        path = next(each for each in paths if is_replaceable or not os.path.lexists(each))
        path.parent.mkdir(parents=True, exist_ok=True)
        shutil.move(content, path)
        text = f"The version of {{}} from {origin} is set aside in {folder} on {self._machine}"
        self.report(name, f"{text}, because {why}.")

    def _delete(self, entry: Entry, is_idle: bool) -> Verdict:
        own = self.files.own(entry.name)
        path = self.files.project / entry.name
        if own and own.state != "open" and self._follows(entry, own):
            if not (is_idle or own.origin):
                return "later"  # This machine's ranks may be about to delete it themselves.
            if entry.state == "missing" and own.state != "link":
                self._set_aside(entry.name, path, own.origin, "the run's machine no longer has it")
            self._remove(own)
        return "done"

    def _remove(self, record: Record) -> None:
        (self.files.project / record.name).unlink(missing_ok=True)
        self.files.records.drop(record.name)
        if not self._is_hub:
            self.files.exchanged.drop(record.name)

    def _make_folder(self, entry: Entry, is_idle: bool) -> Verdict:
        folder = self.files.project / entry.name
        if not (is_idle or folder.is_dir()):
            return "later"  # This machine's ranks may be about to create it themselves.
        if folder.resolve() == folder:
            folder.mkdir(parents=True, exist_ok=True)
        self._adopt(entry)
        return "done"

    def _remove_folder(self, entry: Entry, is_idle: bool) -> Verdict:
        """Remove a renamed or deleted folder once it is empty. Its files have their own entries."""
        if not is_idle:
            return "later"  # This machine's ranks may be about to use it.
        folder = self.files.project / entry.name
        created_again = [
            name
            for name, record in self.files.records.all().items()
            if record.state == "folder" and record.interval == entry.interval
            if record.origin != entry.origin and is_within(name, entry.name.removesuffix("/"))
            if (self.files.project / name).is_dir()
        ]
        if folder.resolve() == folder:
            self.files.remove_empty_folders(entry.name)
        for name in created_again:
            (self.files.project / name).mkdir(parents=True, exist_ok=True)
        if entry.name not in created_again:
            self._adopt(entry)
        return "done"


def _record_of(entry: Entry, stamp: str) -> Record:
    assert entry.state != "deleted"
    assert entry.state != "missing"
    record = Record(entry.name, entry.state, stamp, entry.version, entry.written_ns, entry.origin)
    return replace(
        record,
        target=entry.target,
        overwritten=entry.overwritten,
        interval=entry.interval,
        step=entry.step,
        is_appended=entry.is_appended,
        is_native=entry.is_native,
        is_state=entry.is_state,
        data_entry=entry.data_entry,
    )


def in_order(entries: Iterable[Entry]) -> Sequence[Entry]:
    """Sort entries so that new files arrive before links are made or old files are deleted."""
    order = {"link": 1, "deleted": 2, "missing": 2, "moved": 3, "folder": 4}
    return sorted(entries, key=lambda entry: (order.get(entry.state, 0), entry.written_ns))
