"""Decides which of a script's files may leave a machine, and what becomes of those that arrive."""

from __future__ import annotations

import itertools
import os
import re
import shutil
from collections import defaultdict
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Literal

from pydantic import Field

from coterie.errors import format_size
from coterie.machine.files.atomic_file import atomic_write
from coterie.runs.folder.written_files import (
    SET_ASIDE,
    Record,
    WrittenFiles,
    stamp_of,
    timestamp_ns,
)
from coterie.transport.fetch.files import FileInfo, describe, extends
from coterie.transport.fetch.messages import Message

STATUS = "script status"
OFFERS = "script offers"
UPLOADS = "script uploads"
LISTING = "script listings"
BLOCKS = "script files"
MAX_FILE_BYTES = 100 * 10**9
MAX_NAMES = 8  # in one message for the user
NEW_FOLDER_NS = 3 * 10**9  # This machine's ranks may be about to create a folder themselves.
CLOCK_ERROR_NS = 250 * 10**6
CODE_NAME = re.compile(
    r"\.[^/]*|(.*/)?((gnu)?makefile|pyproject\.toml|setup\.cfg)|.*\.(py[cwdozix]?|ipynb|so(\.\d+)*"
    r"|dll|dylib|exe|com|bat|cmd|ps1|vbs|lnk|(ba|z|fi)?sh|command|desktop|egg|egg-link|whl|jar"
    r"|[cm]?js|pl|rb)[. ]*|.*\.(dist|egg)-info/.*",
    re.IGNORECASE | re.DOTALL,
)
PROGRAM_STARTS = (b"#!/", b"#! /", b"\x7fELF")
CHECKPOINT_STARTS = (b"PK\3\4", b"\x80")
REUSED_FOLDER_PROBLEM = (
    "Some saved folders may be incomplete, because they lack {}. The script writes each of them "
    "under one temporary name. Give each temporary folder its own name, without a leading dot."
)
EARLY_COPY_PROBLEM = (
    "The script copied or moved a folder's files before {} had arrived from another machine, so "
    "the result is incomplete. Rename the whole folder, or let each rank copy its own files."
)
UNKNOWN_ORDER_PROBLEM = (
    "The run keeps its earlier version of {}. Another machine wrote a new one at about the time "
    "when the folder was renamed, so that version stays under the folder's former name."
)

Verdict = Literal["done", "send", "later"]
Time = Annotated[int, Field(ge=0, lt=2**63)]


class Entry(Message, frozen=True):
    """A version of a file. A `missing` file was deleted by someone other than the script."""

    name: str
    state: Literal["finished", "unfinished", "link", "moved", "deleted", "missing"]
    version: str = ""
    base: str = ""  # the version that the sender had before
    origin: str = ""
    written_ns: Time = 0  # by the receiver's clock
    mtime_ns: Time = 0
    inode: int = 0  # shows that both machines use one network folder
    is_private: bool = False  # whether only its owner may read it
    info: FileInfo = FileInfo()
    target: str = ""
    earlier_targets: list[str] = Field(default_factory=list)


class Entries(Message, frozen=True):
    """Files that an agent offers, has uploaded, or lacks."""

    entries: list[Entry]
    is_last_chance: bool = False  # The sender cannot offer them again later.


class Verdicts(Message, frozen=True):
    """The response to an offer, in the order of its entries."""

    verdicts: list[Verdict]


class KnownVersions(Message, frozen=True):
    """Asks for the files that differ from these."""

    versions: dict[str, str]


class FolderStatus(Message, frozen=True):
    """What an agent regularly tells the run about its folder."""

    folder: str = ""
    unsent: dict[str, str] = Field(default_factory=dict)  # versions by name; "" for an open file
    notes: list[str] = Field(default_factory=list)
    done_order: str = ""
    may_write: bool = False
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
        self._problems = defaultdict[str, set[str]](set)
        self._reported = set[tuple[str, str]]()

    def report(self, name: str, problem: str) -> None:
        """Note a problem once. The names of the files replace `{}` in its description."""
        if (name, problem) not in self._reported:
            self._reported.add((name, problem))
            self._problems[problem].add(name.encode(errors="replace").decode())

    def take_notes(self) -> list[str]:
        """Return the problems that have been noted since the last call."""
        problems, self._problems = self._problems, defaultdict(set)
        return [text.replace("{}", name_files(names), 1) for text, names in problems.items()]

    # -- sending ----------------------------------------------------------------------------------

    def describe(self, record: Record, clock_offset_ns: int = 0) -> Entry | None:
        """Return the entry of a record, or None if the file may not be offered."""
        name = record.name
        path = self.files.project / record.name
        if record.state == "open" or is_hidden(name):
            return None
        if record.state == "withheld":
            if stamp_of(path) not in ("", record.stamp):
                self.keep(name, record.reason)
            return None
        entry = Entry(name="", state=record.state, version=record.version, origin=record.origin)
        written_ns = max(1, record.written_ns + clock_offset_ns)
        fields: dict[str, object] = {"name": name, "written_ns": written_ns}
        if name.encode(errors="replace").decode() != name:
            self.keep(name, "the name is not valid Unicode")
            return None
        if record.state != "moved" and self.files.own(name) != record:
            is_edited = stamp_of(path) not in ("", record.stamp, record.replaced)
            if is_edited and self.files.records.get(name) == record:
                self.keep(name, "the file has changed since the script wrote it")
            return None
        if record.state in ("link", "moved"):
            fields["earlier_targets"] = record.earlier_targets
            return entry.model_copy(update=fields | {"target": record.target})
        if (status := path.stat()).st_size > MAX_FILE_BYTES:
            self.keep(name, f"a shared file may have {format_size(MAX_FILE_BYTES, 'GB')} at most")
            return None
        fields |= {"mtime_ns": max(0, status.st_mtime_ns), "inode": status.st_ino}
        fields["is_private"] = not status.st_mode & 0o077
        entry = entry.model_copy(update=fields | {"info": describe(path)})
        return entry if stamp_of(path) == record.stamp and path.resolve() == path else None

    def keep(self, name: str, reason: str) -> None:
        """Note that a file is not sent."""
        place = f"in {self.files.project} on {self._machine}"
        if not self.files.is_workspace:  # A workspace sends such files itself.
            self.report(name, f"Other machines do not get {{}} {place}, because {reason}.")

    # -- receiving --------------------------------------------------------------------------------

    def receive(self, entry: Entry, content: Path | None, is_idle: bool, must_end: bool) -> Verdict:
        """Apply another machine's change, or say what is needed first.

        Args:
            entry: The change.
            content: The verified content, once it has been sent. The file is moved away.
            is_idle: Whether this machine's own files may be replaced or deleted now.
            must_end: Whether to set a file aside rather than wait until that is so.
        """
        try:
            if not all(map(self._is_valid, (entry.name.removesuffix("/"), entry.target or "x"))):
                raise OSError(0, "the run may not write to that path")
            if entry.state == "moved":
                return self._move_folder(entry, is_idle)
            if entry.state in ("deleted", "missing"):
                return self._delete(entry, is_idle)
            if (current := self._follow_moves(entry)) is None:
                return "done"
            return self._place(current, content, is_idle, must_end)
        except OSError as error:
            self.refuse(entry, error.strerror or str(error))
            return "later"

    def refuse(self, entry: Entry, reason: str) -> None:
        """Note that a file cannot be stored."""
        text = f"{{}} from {entry.origin} cannot be stored in {self.files.project} on "
        self.report(entry.name, f"{text}{self._machine}: {reason.rstrip('.')}.")

    def report_overwritten(self) -> None:
        """Warn about missing shards in checkpoints that were saved through the same folder name."""
        records = self.files.records.all()
        for move in (each for each in records.values() if each.earlier_targets):
            targets = {*move.earlier_targets, move.target}
            shards = defaultdict[str, set[str]](set)
            for own in (each for each in records.values() if each.state != "moved"):
                for target in targets.intersection(map(Path.as_posix, Path(own.name).parents)):
                    is_shard = own.origin != move.origin
                    shards[target].update([own.name.removeprefix(target)] if is_shard else [])
            fullest = max(shards.values(), key=len, default=set())
            for target in (each for each in shards if shards[each] < fullest):
                for name in (target + shard for shard in fullest):
                    if not stamp_of(self.files.project / name):
                        self.report(name, REUSED_FOLDER_PROBLEM)

    def _is_valid(self, name: str) -> bool:
        parts = name.split("/")
        is_odd = re.search(r"[\0\\]" if os.name != "nt" else r"[\0\\:]|[. ](/|$)|~\d", name)
        if is_odd or not {"", ".", ".."}.isdisjoint(parts) or is_hidden(name):
            return False
        return self.files.is_watched(name)

    def _follow_moves(self, entry: Entry) -> Entry | None:
        """Rename or drop a file whose folder the script has moved before the file arrived."""
        name = entry.name
        followed = set[str]()
        while self._is_hub and (move := self._later_move(name, entry.written_ns, followed)):
            self.files.exchanged.put(Record(name, "finished", version=entry.version))
            if not move.target:
                return None
            name = f"{move.target}/{name.removeprefix(move.name)}"
            written_ns = move.written_ns + 1
            entry = entry.model_copy(update={"name": name, "written_ns": written_ns})
            followed.add(move.name)
        return entry

    def _later_move(self, name: str, written_ns: int, followed: set[str]) -> Record | None:
        for folder in Path(name).parents[:-1]:
            move = self.files.records.get(f"{folder.as_posix()}/")
            # After the clock has jumped back, the order of changes is unknown.
            is_past = move and move.written_ns < timestamp_ns() + NEW_FOLDER_NS
            if move and is_past and move.state == "moved" and move.name not in followed:
                is_renamed = move.target and not (self.files.project / folder).exists()
                if written_ns < move.written_ns + CLOCK_ERROR_NS * bool(is_renamed):
                    moved = f"{move.target}/{name.removeprefix(move.name)}"
                    if written_ns >= move.written_ns and self.files.own(moved):
                        self.report(moved, UNKNOWN_ORDER_PROBLEM)
                        return None
                    return move if self._is_valid(move.target or "x") else None
        return None

    def _place(self, entry: Entry, content: Path | None, is_idle: bool, must_end: bool) -> Verdict:
        path = self.files.project / entry.name
        own = self.files.own(entry.name)
        is_busy = own is not None and own.state == "open"
        if own and own.version == entry.version:
            return "done"
        if not is_busy and self._has_same_content(entry, path):
            status = path.lstat()
            is_same_file = (status.st_ino, status.st_mtime_ns) == (entry.inode, entry.mtime_ns)
            is_successor = own and (not self._is_hub or own.origin == entry.origin)
            if is_same_file or is_successor or (self.files.is_workspace and not own):
                self._adopt(entry)
            return "done"
        is_next = own is not None and self._follows(entry, own)
        is_early = not path.parent.exists() and timestamp_ns() < entry.written_ns + NEW_FOLDER_NS
        is_in_use = is_busy or (own is not None and not is_next and not is_idle)
        if not must_end and (is_in_use or (is_early and not is_idle)):
            return "later"
        if content is None and entry.state != "link":
            return "send"
        if self.files.is_workspace and is_code(entry.name, content):
            return "done"
        if reason := self._objection(entry, content, own):
            is_replaceable = not own and entry.state == "finished"
            self._set_aside(entry.name, content, entry.origin, reason, is_replaceable)
        elif own and (is_in_use or (not is_next and entry.written_ns < own.written_ns)):
            self._set_aside(entry.name, content, entry.origin, "two machines have written it")
        else:
            if own and not is_next and own.state != "link":
                self._set_aside(entry.name, path, own.origin, "another machine has written it too")
            if not self._store(entry, content):
                return self.receive(entry, content, is_idle, must_end)
            self._report_early_copy(entry)
        return "done"

    def _report_early_copy(self, entry: Entry) -> None:
        written_ns = min(entry.written_ns, entry.mtime_ns)  # A rename does not change `mtime_ns`.
        copies = (self.files.copied.get(each.as_posix()) for each in Path(entry.name).parents)
        if entry.state != "link" and any(copy and written_ns < copy.written_ns for copy in copies):
            self.report(entry.name, EARLY_COPY_PROBLEM)

    def _follows(self, entry: Entry, own: Record) -> bool:
        """Return whether the entry's writer has known this machine's version."""
        if self._is_hub:
            is_spare = not own.written_ns  # Its writer was not the main process.
            return own.version == entry.base or own.origin == entry.origin or is_spare
        exchanged = self.files.exchanged.get(entry.name)
        return exchanged is not None and exchanged.version == own.version

    def _has_same_content(self, entry: Entry, path: Path) -> bool:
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
        if is_blocked or (own is None and os.path.lexists(path) and not self.files.is_workspace):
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

    def _store(self, entry: Entry, content: Path | None) -> bool:
        """Store a received file. Undo that and return False if the script has moved its folder."""
        path = self.files.project / entry.name
        new_folders = [each for each in path.parents if not each.exists()]
        path.parent.mkdir(parents=True, exist_ok=True)
        with atomic_write(path) as partial:
            if content is None:
                partial.symlink_to(os.path.relpath(self.files.project / entry.target, path.parent))
            else:
                if entry.is_private:
                    content.chmod(0o600)
                shutil.move(content, partial)
                os.utime(partial, ns=(entry.mtime_ns, entry.mtime_ns))
            stamp = stamp_of(partial)
        # The script takes no lock, so it may have renamed or deleted the folder meanwhile.
        current = self._follow_moves(entry)
        if (current and current.name == entry.name) or not os.path.lexists(path):
            has_moved = current and stamp_of(self.files.project / current.name) == stamp
            self._adopt(current if current and has_moved else entry)
            return True
        if content is None:
            path.unlink()
        else:
            shutil.move(path, content)
        with suppress(OSError):
            for folder in new_folders:
                folder.rmdir()
        return False

    def _adopt(self, entry: Entry) -> None:
        assert entry.state not in ("deleted", "missing")
        stamp = stamp_of(self.files.project / entry.name)
        record = Record(entry.name, entry.state, stamp, entry.version, entry.written_ns)  # type: ignore[arg-type]
        record = replace(record, origin=entry.origin, target=entry.target)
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

    def _move_folder(self, entry: Entry, is_idle: bool) -> Verdict:
        """Rename or delete the files that the folder would have held on a shared disk."""
        folder = self.files.project / entry.name
        prefix = f"{entry.name.removesuffix('/')}/"
        names = [name for name in self.files.records.all() if name.startswith(prefix)]
        inside = [*filter(None, map(self.files.own, names))] if self._is_hub else []
        if not is_idle and not all(each.origin for each in inside):
            return "later"
        until_ns = entry.written_ns
        for own in (each for each in inside if each.written_ns < until_ns and each.state != "open"):
            if entry.target and (moved := self.describe(own)):
                name = f"{entry.target}/{own.name.removeprefix(prefix)}"
                origin = own.origin or self._machine
                fields = {"name": name, "written_ns": until_ns, "origin": origin}
                content = None if own.state == "link" else self.files.project / own.name
                if self.receive(moved.model_copy(update=fields), content, True, True) != "done":
                    continue
            self._remove(own)
        last = self.files.records.get(prefix)
        if self._is_hub and not (last and until_ns < last.written_ns <= timestamp_ns()):
            move = Record(prefix, "moved", "", entry.version, until_ns, entry.origin, entry.target)
            self.files.records.put(replace(move, earlier_targets=entry.earlier_targets))
        if folder.resolve() == folder and (inside or is_idle or not self._is_hub):
            self.files.remove_empty_folders(entry.name)
        return "done"


def in_order(entries: Iterable[Entry]) -> Sequence[Entry]:
    """Sort entries so that new files arrive before links are made or old files are deleted."""
    order = {"link": 1, "deleted": 2, "missing": 2, "moved": 3}
    return sorted(entries, key=lambda entry: (order.get(entry.state, 0), entry.written_ns))
