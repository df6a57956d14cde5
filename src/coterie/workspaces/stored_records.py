"""Finds the checksums and byte offsets that a job has stored for one of its text files."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import cached_property
from itertools import accumulate, islice
from pathlib import Path

from coterie.workspaces.compressed import UNREADABLE, unpack

HASHES = ("md5", "sha1", "sha256", "sha512", "blake2b")
MAX_CHECKED_FILES = 64
MAX_PREFIX_BYTES = 1 << 20  # of each file that may hold records
MAX_SEARCHED_BYTES = 8 << 20
NUM_OFFSETS = 8
MAX_COLUMNS = 8  # of numbers, in a table that has offsets
NUM_DIGEST_BYTES = 6  # Scripts often shorten a digest.
PROBED_BYTES = 4096  # which show whether a file lists checksums
MIN_LISTED_DIGESTS = 4
HEX_DIGEST = re.compile(rb"\b(?![0-9]+\b)[0-9a-fA-F]{32,128}\b")


class StoredRecords:
    """Searches the beginnings of files for checksums and offsets. It reads each file once."""

    def __init__(self, paths: Iterable[Path]) -> None:
        self._paths = sorted(paths, key=lambda path: len(path.parts))
        self._num_checked = 0

    @cached_property
    def _contents(self) -> dict[Path, bytes]:
        contents = {}
        num_bytes = 0
        for path in self._paths:
            if num_bytes >= MAX_SEARCHED_BYTES:
                break
            with suppress(OSError):
                if path.is_file() and not path.is_symlink():
                    contents[path] = _beginning(path)
                    num_bytes += len(contents[path])
        return contents

    def outdated_by(self, path: Path, rewritten: Path) -> list[Path]:
        """Return the files whose records fit a file, but not the version that will replace it."""
        self._num_checked += 1
        if self._num_checked > MAX_CHECKED_FILES:
            return []
        others = {other: data for other, data in self._contents.items() if other != path}
        if not others:
            return []
        digests = [_digest(path, name) for name in HASHES]
        if digests[0] == _digest(rewritten, "md5"):
            return []
        words = [*digests, *(each.hex().encode() for each in digests)]
        words += [each.hex().upper().encode() for each in digests]
        runs = _offset_runs(path) if path.stat().st_size != rewritten.stat().st_size else []
        words += [packed for run in runs for packed in _binary_forms(run)]
        return [
            other
            for other, data in others.items()
            if any(word in data for word in words) or any(_has_column(data, run) for run in runs)
        ]

    def unchecked(self) -> list[Path]:
        """Return the lists of checksums that a limit has kept from being checked in full."""
        found = []
        for path in self._paths if self._num_checked else ():
            is_whole = path in self._contents and len(self._contents[path]) < MAX_PREFIX_BYTES
            if not (is_whole and self._num_checked <= MAX_CHECKED_FILES) and _lists_digests(path):
                found.append(path)
        return found


def _lists_digests(path: Path) -> bool:
    with suppress(*UNREADABLE):
        if path.is_file() and not path.is_symlink():
            with path.open("rb") as file:
                start = next(unpack(path), b"")[:PROBED_BYTES] or file.read(PROBED_BYTES)
            return len(HEX_DIGEST.findall(start)) >= MIN_LISTED_DIGESTS
    return False


def _beginning(path: Path) -> bytes:
    """Return the beginning of a file, followed by that of its compressed content."""
    unpacked = bytearray()
    with suppress(*UNREADABLE):
        for chunk in unpack(path):
            unpacked += chunk
            if len(unpacked) >= MAX_PREFIX_BYTES:
                break
    with path.open("rb") as file:
        return file.read(MAX_PREFIX_BYTES) + unpacked


def _digest(path: Path, name: str) -> bytes:
    with path.open("rb") as file:
        digest = hashlib.file_digest(file, lambda: hashlib.new(name, usedforsecurity=False))
    return digest.digest()[:NUM_DIGEST_BYTES]


def _offset_runs(path: Path) -> list[list[int]]:
    """Return where the first lines begin, and where they end."""
    with path.open("rb") as file:
        ends = [*accumulate(map(len, islice(file, NUM_OFFSETS)))]
    return [[0, *ends[:-1]], ends] if len(ends) > 1 and ends[-1] < 1 << 31 else []


def _binary_forms(offsets: Sequence[int]) -> list[bytes]:
    """Return offsets as arrays and pickled lists hold them. Two would also occur by chance."""
    if len(offsets) < 3:
        return []
    arrays = [b"".join(each.to_bytes(size, "little") for each in offsets) for size in (4, 8)]
    return [*arrays, b"".join(map(_pickled, offsets))]


def _pickled(number: int) -> bytes:
    code, size = (b"K", 1) if number < 1 << 8 else (b"M", 2) if number < 1 << 16 else (b"J", 4)
    return code + number.to_bytes(size, "little")


def _has_column(data: bytes, offsets: Sequence[int]) -> bool:
    """Return whether a text has these numbers in order, with equally many others between them.

    >>> _has_column(b"a 0 31, b 31 40, c 71 9", [0, 31, 71]), _has_column(b"71 0 31", [0, 31, 71])
    (True, False)
    """
    wanted = [b"%d" % each for each in offsets]
    if not all(each in data for each in wanted):
        return False
    numbers = re.findall(rb"\d+", data)
    if len(wanted) < NUM_OFFSETS and len(numbers) > MAX_COLUMNS * (len(wanted) + 1):
        return False  # Among many numbers, a few offsets would occur by chance.
    return any(
        numbers[start : start + stride * len(wanted) : stride] == wanted
        for start, number in enumerate(numbers)
        if number == wanted[0]
        for stride in range(1, MAX_COLUMNS + 1)
    )
