"""Notices when native code on a joined machine reads a file whose newest version cannot get there.

Python refuses such a read. Native code would find an earlier version, or nothing. A missing file
therefore gets an empty placeholder while the run lasts, so that the system shows its readers too.
"""

from __future__ import annotations

import os
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from coterie.machine.files.read_watch import ReadWatch
from coterie.runs.folder.written_files import (
    NATIVE_READER,
    PLACEHOLDER_NS,
    WrittenFiles,
    is_placeholder,
)


class OutdatedFiles:
    """Watches one folder for one agent. The caller keeps other agents out meanwhile."""

    def __init__(self, files: WrittenFiles) -> None:
        self._files = files
        self._watch = ReadWatch()
        self._versions: dict[str, str] = {}  # of the offers, by the names of the watched files
        self._read: set[str] = set()
        self.problems: dict[str, str] = {}  # why each file that has been read is outdated

    def has_reads(self) -> bool:
        """Return whether `check` has anything to judge. Other agents need not be kept out."""
        self._read |= self._watch.take_reads()
        return bool(self._read)

    def check(self) -> None:
        """Note the reads so far. An agent itself reads a file only to compare a newer offer."""
        self.has_reads()
        while self._read:
            name = Path(self._read.pop()).relative_to(self._files.project).as_posix()
            offer = self._files.offered.all().get(name)
            if offer and offer.version == self._versions.get(name):
                self.problems = self.problems | {name: offer.problem}

    def update(self) -> None:
        """Watch for reads of each file whose newest version cannot be sent to this machine."""
        self.check()
        files = self._files
        has_reader = files.readers.get(NATIVE_READER) is not None
        versions = {}
        for name, offer in files.offered.all().items():
            if not (offer.problem and files.due_offer(name)):
                continue
            path = files.project / name
            # A workspace would send a placeholder home.
            if not offer.own_stamp and (has_reader or files.has_filter) and not files.is_workspace:
                _create_placeholder(path)
            if self._watch.add(str(path)):
                versions[name] = offer.version
            elif offer.own_stamp and has_reader:
                self.problems = self.problems | {name: offer.problem}
            elif is_placeholder(path):
                path.unlink()
        self._versions = versions

    def remove_placeholders(self, staying: Collection[str] = ()) -> None:
        """Delete the empty placeholders, except for those named in `staying`."""
        for name, offer in self._files.offered.all().items():
            path = self._files.project / name
            if offer.problem and name not in staying and is_placeholder(path):
                path.unlink(missing_ok=True)

    def close(self) -> None:
        """Note the last reads, and leave the folder without placeholders."""
        self.check()
        self._watch.close()
        self.remove_placeholders()


def _create_placeholder(path: Path) -> None:
    if path.parent.resolve() == path.parent:
        with suppress(OSError):  # It exists.
            path.touch(0o600, exist_ok=False)
            os.utime(path, ns=(PLACEHOLDER_NS, PLACEHOLDER_NS))
