"""Holds a rank's system call until the files that it concerns have arrived from other machines.

The seccomp filter shows the paths of native code and of other programs, so no file has to be sent
in advance for them. Its listener runs in the agent, or in the lender of a pool's machine, because
Linux allows a process only one.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

from pydantic import BaseModel

from coterie.cluster.transport.fetch.file_requests import fetch_files
from coterie.machine.files.withdrawn_calls import process_of
from coterie.machine.files.written_paths import Use
from coterie.runs.folder.written_files import (
    NATIVE_READER,
    Record,
    WrittenFiles,
    folder_of,
    is_within,
    stamp_of,
    with_folders,
)

# A lender that holds calls creates this file beside the workspace. The agent then fills it.
SUPPLIER_FILE = "supplier.json"
LISTING_MARK = "/proc/coterie-listing"


class Supplier(BaseModel, frozen=True):
    """The agent that fetches the files of a project folder."""

    project: str
    records: str
    address: str  # of its `FileRequestServer`
    pid: int


def announce_listing(folder: str) -> None:
    """Tell the listener that Python is about to list a folder, and has fetched what it needs.

    Otherwise, each import and each scan for new files would fetch whole folders.
    """
    os.access(LISTING_MARK + folder, os.F_OK)


class HeldReads:
    """Decides which calls wait for one agent."""

    def __init__(self, supplier: Supplier) -> None:
        self._supplier = supplier
        self._files = WrittenFiles(Path(supplier.project), Path(supplier.records))
        self._prefix = os.path.join(self._files.project, "")
        self._announced: dict[int, str] = {}  # the next folder that Python lists, by thread
        self._own_listings: set[tuple[int, str | None]] = set()  # by thread and folder

    def hold(self, path: str, use: Use, thread: int) -> Callable[[], None] | None:
        """Return a function that fetches the files of a call, or None if it lacks none."""
        if path.startswith(LISTING_MARK):
            self._announced[thread] = path.removeprefix(LISTING_MARK) or "/"
            return None
        if use == "enter" and self._announced.pop(thread, None) == path:
            self._own_listings.add((thread, self._name(path)))
            return None
        if not path:  # This program hides its paths, so it may read any file from now on.
            if self._files.readers.get(NATIVE_READER) is None:
                self._files.readers.put(Record(NATIVE_READER, "finished"))
            path, use = self._prefix, "move"
        due = [name for name in self._concerned(path, use, thread) if self._can_fetch(name)]
        if due and process_of(thread) != self._supplier.pid:
            return partial(fetch_files, self._supplier.address, due)
        return None

    def _concerned(self, path: str, use: Use, thread: int) -> list[str]:
        offers = self._files.offered.all()
        if not offers or (name := self._name(path)) is None:
            return []
        if use in ("enter", "open"):
            self._own_listings.discard((thread, name))
        if use == "list" and (thread, name) not in self._own_listings:
            return [each for each in offers if folder_of(each) == name]
        if use == "move":
            return [each for each in offers if not name or is_within(each, name)]
        return [each for each in with_folders(name) if each in offers]  # A folder may be a link.

    def _can_fetch(self, name: str) -> bool:
        offer = self._files.due_offer(name)
        return offer is not None and not offer.problem

    def _name(self, path: str) -> str | None:
        """Return a path's name in the project folder, or None if it lies outside."""
        real = os.path.join(os.path.realpath(path), "")
        return real[len(self._prefix) : -1] if real.startswith(self._prefix) else None


class LentReads:
    """Holds the calls of a queued job once its agent has filled the supplier's file."""

    def __init__(self, folder: Path) -> None:
        self._path = folder / SUPPLIER_FILE
        self._path.touch(0o600)
        self._stamp = stamp_of(self._path)
        self._reads: HeldReads | None = None

    def hold(self, path: str, use: Use, thread: int) -> Callable[[], None] | None:
        """Return a function that fetches the files of a call, or None if it lacks none."""
        if (stamp := stamp_of(self._path)) != self._stamp:
            with suppress(OSError, ValueError):  # The agent has not finished writing it.
                self._reads = HeldReads(Supplier.model_validate_json(self._path.read_bytes()))
                self._stamp = stamp
        return self._reads.hold(path, use, thread) if self._reads else None
