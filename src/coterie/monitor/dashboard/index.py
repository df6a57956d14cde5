"""Reads an event log in pieces, and caches its digest next to it so that it is read only once.

An index that is missing, damaged, from another version or for another log is rebuilt. A read-only
folder gets no index.
"""

from __future__ import annotations

import hashlib
import re
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from typing import BinaryIO

import orjson
from pydantic import NonNegativeInt, TypeAdapter

from coterie import __version__
from coterie.machine.files.atomic_file import atomic_write
from coterie.migrations.events import migrate_events
from coterie.monitor.dashboard.digest import IGNORED_KINDS, Digest
from coterie.runs.folder.find_run import EVENTS_FILE

INDEX_FILE = "events.index"
VERSION = f"{__version__}/4"  # Increment this when the same events give a different digest.
PIECE_BYTES = 1 << 20  # Reading a piece blocks requests for some tens of milliseconds.
SAVE_AFTER_BYTES = 1 << 22  # Anything less is quick to read again.
FINGERPRINT_BYTES = 1024

_LINE_START = rb'{"seq": \d+, "time_s": [\d.]+, "kind": '
_IGNORED_LINE = re.compile(_LINE_START + b'"(?:%b)"' % "|".join(IGNORED_KINDS).encode())


@dataclass
class LogIndex:
    """The digest of the first `num_bytes` of a log."""

    version: str = VERSION
    num_bytes: NonNegativeInt = 0
    fingerprint: str = ""
    digest: Digest = field(default_factory=Digest)


class IndexedLog:
    """Follows the event log of a run folder."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.fraction_read = 0.0
        self._index = _load(folder / INDEX_FILE)
        self._saved_bytes = self._index.num_bytes

    @property
    def digest(self) -> Digest:
        """The digest of the events that have been read."""
        return self._index.digest

    @property
    def revision(self) -> str:
        """A string that changes whenever the digest changes."""
        return f"{self._index.num_bytes}/{self._index.fingerprint}"

    def read_piece(self) -> bool:
        """Read the next events, and return whether there are more. Raise OSError on failure."""
        with (self.folder / EVENTS_FILE).open("rb") as file:
            if _fingerprint(file, self._index.num_bytes) != self._index.fingerprint:
                self._index = LogIndex()
                self._saved_bytes = 0
            index = self._index
            file.seek(index.num_bytes)
            lines = file.readlines(PIECE_BYTES)
            if lines and not lines[-1].endswith(b"\n"):  # The line is still being written.
                lines.pop()
            num_bytes = sum(map(len, lines))
            fingerprint = _fingerprint(file, index.num_bytes + num_bytes)
            size_bytes = file.seek(0, 2)
        _add_lines(index.digest, lines)
        index.num_bytes = index.num_bytes + num_bytes
        index.fingerprint = fingerprint
        has_more = num_bytes >= PIECE_BYTES and index.num_bytes < size_bytes
        self.fraction_read = index.num_bytes / size_bytes if has_more else 1.0
        if not has_more and index.num_bytes - self._saved_bytes >= SAVE_AFTER_BYTES:
            self._saved_bytes = index.num_bytes
            _save(index, self.folder / INDEX_FILE)
        return has_more


def _add_lines(digest: Digest, lines: list[bytes]) -> None:
    for line in lines:
        if _IGNORED_LINE.match(line):
            continue
        try:
            [event] = migrate_events([orjson.loads(line)], digest.latest.get("run"))
            digest.add(event)
        except ValueError, TypeError, LookupError, AttributeError, ArithmeticError:
            digest.count("damaged_lines", bool(line.strip()))


def _fingerprint(file: BinaryIO, num_bytes: int) -> str:
    """Hash the bytes before an offset. Their timestamps make the hash unique to this log."""
    start = file.seek(max(0, num_bytes - FINGERPRINT_BYTES))
    return hashlib.sha256(file.read(num_bytes - start)).hexdigest()


@cache
def _adapter() -> TypeAdapter[LogIndex]:
    return TypeAdapter(LogIndex)


def _load(path: Path) -> LogIndex:
    try:
        data = path.read_bytes()
        index = _adapter().validate_json(data)
    except OSError, ValueError:
        return LogIndex()
    return index if index.version == VERSION else LogIndex()


def _save(index: LogIndex, path: Path) -> None:
    with suppress(OSError), atomic_write(path) as temporary:
        temporary.write_bytes(_adapter().dump_json(index))
