"""Brings other machines' files to a joined machine, but only those that its script reads.

Python announces a read, so most files wait for that. Native code and other programs do not. Unless
the seccomp filter holds their calls, a machine gets a file in advance if they may read it.
"""

from __future__ import annotations

import os
import shutil
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress

import psutil

from coterie.cluster.transport.fetch import shared_folder as shared
from coterie.cluster.transport.fetch.client import FetchClient
from coterie.cluster.transport.fetch.download import Download
from coterie.cluster.transport.fetch.endpoint import FetchError, ProviderUnavailable
from coterie.cluster.transport.fetch.files import FileInfo, describe
from coterie.cluster.transport.fetch.shared_folder import (
    Entries,
    Entry,
    KnownVersions,
    SharedFolder,
)
from coterie.errors import CoterieError
from coterie.runs.folder.offered_files import Offered
from coterie.runs.folder.written_files import (
    NATIVE_READER,
    folder_of,
    is_within,
    key_of,
    stamp_of,
    with_folders,
)

ABSENCE_S = 15.0  # of the run, after which a transfer is given up until the next try
MAX_QUIET_BYTES = 10**7  # Each barrier may bring a few lines of a log.
MAX_READS_IN_FOLDER = 100  # after which a script is taken to read all of it, as with a dataset
NUM_TRIES = 3  # The writer may replace a file during its download.
WITHHELD = (
    "It may hold data, so --no-share-data keeps it there. Let each machine write its own copy, or "
    "run without that option"
)
ENTRY_WITHHELD = (
    "Its entry {entry} may hold data, so --no-share-data keeps it there. Save that entry in "
    "another file, or run without that option"
)
NOT_PLACED = (
    "The joined machine has another file with that name, or it is code, which is never taken from "
    "other machines. Delete that file on the joined machine, or let each machine write its own copy"
)


class FolderFetch:
    """Applies the run's listings to one folder. The caller keeps other agents out meanwhile."""

    def __init__(self, client: FetchClient, folder: SharedFolder) -> None:
        self._client = client
        self._folder = folder
        self._files = folder.files
        self._num_reads = Counter[str]()  # by folder, since the last listing
        self.clock_offset_ns = 0

    def list_changes(self, is_at_barrier: bool) -> list[Entry]:
        """Ask the run what differs from this folder."""
        files = self._files
        versions = {
            name: record.version
            for name, record in files.records.all().items()
            if shared.as_unicode(name) == name
            if files.own(name) or (record.state == "folder" and (files.project / name).is_dir())
        }
        versions = dict.fromkeys(files.offered.all(), "") | versions
        return self._request(KnownVersions(versions=versions, is_at_barrier=is_at_barrier))

    def apply(self, changes: Sequence[Entry]) -> None:
        """Note the new offers, fetch those that cannot wait, and apply the other changes."""
        files = self._files
        listed = [e for e in changes if not e.has_content and self._folder.is_valid(e.name)]
        earlier = files.offered.all()
        offers = {each.name: self._offer_of(each, earlier.get(each.name)) for each in listed}
        self._num_reads.clear()
        for entry in listed:  # This has to precede the creation of their folders.
            if not stamp_of(files.project / entry.name):
                files.receive_result(entry.name, entry.is_result)
        files.offered.replace(offers)
        wanted = self._wanted_in_advance(
            [each for each in listed if offers[each.name] is not earlier.get(each.name)]
        )
        self._fetch(wanted | self._wanted_by_programs(), [e for e in changes if e.has_content])
        for name in {*map(folder_of, files.offered.all())} - {""}:
            if (folder := files.project / name).resolve() == folder:
                with suppress(FileExistsError, NotADirectoryError):  # A file is in the way.
                    folder.mkdir(parents=True, exist_ok=True)

    def read(self, names: Collection[str]) -> set[str]:
        """Fetch files for the script, and return those that another machine is still writing."""
        due = {name for name in names if self._files.due_offer(name)}
        folders = {each for name in due for each in with_folders(folder_of(name))}
        self._num_reads.update(folders)
        for folder in (each for each in folders if self._num_reads[each] >= MAX_READS_IN_FOLDER):
            due |= {name for name in self._fetchable() if is_within(name, folder)}
        for _ in range(NUM_TRIES):
            if not (due := self._fetch(dict.fromkeys(due), ())):
                return {name for name in names if self._is_fetchable(name)}
        raise FetchError(
            f"Cannot store {shared.name_files(due)} in {self._files.project}. Make that folder "
            "writable, or free some space."
        )

    def _request(self, known: KnownVersions) -> list[Entry]:
        response = self._client.request(shared.LISTING, known.encode(), ABSENCE_S).result()
        return [
            each.model_copy(update={"written_ns": max(1, each.written_ns - self.clock_offset_ns)})
            for each in shared.in_order(Entries.decode(response).entries)
        ]

    # -- which files are wanted -------------------------------------------------------------------

    def _offer_of(self, entry: Entry, earlier: Offered | None) -> Offered:
        stamp = stamp_of(self._files.project / entry.name)
        is_same = earlier and (earlier.version, earlier.own_stamp) == (entry.version, stamp)
        if earlier and is_same and (earlier.problem or earlier.is_needless):
            return earlier
        offer = Offered(entry.version, entry.num_bytes, entry.mtime_ns, stamp, entry.target)
        if not entry.is_withheld:
            return offer
        own = self._files.own(entry.name)
        # If two machines write a file between the same barriers, a rank may find either version.
        is_rival = own and not own.origin and own.interval == entry.interval != ""
        return offer._replace(problem=_why_withheld(entry), is_needless=bool(is_rival))

    def _wanted_in_advance(self, listed: Sequence[Entry]) -> dict[str, FileInfo | None]:
        """Choose the files that this machine has in some version, and those for native code."""
        files = self._files
        by_stamp = {each.stamp: each.name for each in files.records.all().values() if each.stamp}
        suffixes = tuple(name for name, each in files.readers.all().items() if not each.pid)
        wanted: dict[str, FileInfo | None] = {}
        for entry in listed:
            renamed = by_stamp.get(f"{entry.num_bytes} {entry.mtime_ns}")
            name = entry.name if stamp_of(files.project / entry.name) else renamed
            if not entry.is_withheld:
                is_for_native_code = entry.is_native or entry.name.endswith(suffixes)
                if name or (is_for_native_code and not files.has_filter):
                    wanted[entry.name] = None
            elif name and stamp_of(files.project / name).startswith(f"{entry.num_bytes} "):
                wanted[entry.name] = describe(files.project / name)
        return wanted

    def _wanted_by_programs(self) -> dict[str, FileInfo | None]:
        readers = self._files.readers.all()
        pids = [each.pid for each in readers.values() if each.pid]
        may_read_all = NATIVE_READER in readers or any(map(_runs_program, pids))
        return dict.fromkeys(self._fetchable()) if may_read_all else {}

    def _fetchable(self) -> set[str]:
        return {*filter(self._is_fetchable, self._files.offered.all())}

    def _is_fetchable(self, name: str) -> bool:
        offer = self._files.due_offer(name)
        return offer is not None and not offer.problem

    # -- receiving --------------------------------------------------------------------------------

    def _fetch(self, wanted: Mapping[str, FileInfo | None], changes: Sequence[Entry]) -> set[str]:
        """Fetch files and apply other changes. Return the files that could not be stored."""
        files = self._files
        offers = dict(files.offered.all())
        for target in {offers[name].target for name in wanted if name in offers} - {""}:
            below = (name for name in self._fetchable() if is_within(name, target))
            wanted = {**dict.fromkeys(below), **wanted}
        served = self._request(KnownVersions(versions={}, wanted={**wanted})) if wanted else []
        failed = self._receive(shared.in_order([*(e for e in served if e.has_content), *changes]))
        for name in wanted.keys() - {each.name for each in served}:  # It has been deleted.
            offers.pop(name, None)
        for entry in (each for each in served if each.name in offers):
            offer = offers[entry.name]
            if entry.name in failed:
                own = files.own(entry.name)
                # A log to which ranks on several machines append stays apart until they end.
                if own and (own.state == "open" or own.is_appended or entry.is_appended):
                    offers[entry.name] = offer._replace(is_needless=True)
                    failed.remove(entry.name)
            elif entry.is_withheld:
                offers[entry.name] = offer._replace(problem=_why_withheld(entry))
            elif entry.has_content and files.own(entry.name):
                del offers[entry.name]
            elif entry.has_content:
                is_equal = self._folder.has_same_content(entry)
                offers[entry.name] = offer._replace(problem=NOT_PLACED, is_needless=is_equal)
        files.offered.replace(offers)
        return failed

    def _receive(self, entries: Sequence[Entry]) -> set[str]:
        """Apply entries, and return the names of the files that could not be stored."""
        folder = self._folder
        folder.begin_receiving()
        files = [each for each in entries if each.state in ("finished", "unfinished")]
        verdicts = {each.name: folder.receive(each, None, True, False) for each in files}
        wanted = [each for each in files if verdicts[each.name] == "send"]
        download = Download(
            lambda block: self._client.request(shared.BLOCKS, block, ABSENCE_S),
            *(folder.incoming, "the script's files", "Free some space."),
            shows_progress=sum(each.info.num_bytes for each in wanted) > MAX_QUIET_BYTES,
        )
        problem = ""
        try:
            if wanted:
                download.run({key_of(each.name): each.info for each in wanted})
        except ProviderUnavailable:
            raise
        except CoterieError as error:
            problem = str(error)
        for entry in wanted:
            content = folder.incoming / key_of(entry.name)
            if not problem or (content.is_file() and describe(content) == entry.info):
                os.utime(content, ns=(entry.mtime_ns, entry.mtime_ns))
                verdicts[entry.name] = folder.receive(entry, content, True, False)
            else:
                folder.refuse(entry, problem)
        for entry in () if problem else entries[len(files) :]:
            folder.receive(entry, None, True, False)
        shutil.rmtree(folder.incoming, ignore_errors=True)
        failed = {name for name, verdict in verdicts.items() if verdict != "done"}
        return failed | {each.name for each in entries[len(files) :] if problem}


def _why_withheld(entry: Entry) -> str:
    return ENTRY_WITHHELD.format(entry=entry.data_entry) if entry.data_entry else WITHHELD


def _runs_program(pid: int) -> bool:
    """Return whether a process has a child that is not a fork of it."""
    with suppress(psutil.Error):
        command = (process := psutil.Process(pid)).cmdline()
        for child in process.children():
            with suppress(psutil.Error):  # It has just ended.
                if child.cmdline() not in (command, []):
                    return True
    return False
