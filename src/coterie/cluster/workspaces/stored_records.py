"""Finds the checksums and byte offsets that a job has stored for one of its text files.

A checksum that Python can compute is found by its value, wherever it is. One of any other kind is
found in text by its form, if it stands with the name or the size of its file.
"""

from __future__ import annotations

import base64
import filecmp
import hashlib
import os
import re
import time
import zlib
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import cached_property
from itertools import accumulate, islice
from pathlib import Path

from coterie.cluster.workspaces.compressed import UNREADABLE, read_chunks, unpack

HASHES = sorted(each for each in hashlib.algorithms_guaranteed if not each.startswith("shake"))
MAX_CHECKED_FILES = 64
MAX_PREFIX_BYTES = 1 << 20  # of each file that may hold records
MAX_SEARCHED_BYTES = 8 << 20
NUM_OFFSETS = 8
MAX_COLUMNS = 8  # of numbers, in a table that has offsets
NUM_DIGEST_BYTES = 6  # Scripts often shorten a digest.
PROBED_BYTES = 4096  # which show whether a file lists checksums
MIN_LISTED_DIGESTS = 4
HEX_DIGEST = re.compile(rb"\b(?![0-9]+\b)[0-9a-fA-F]{32,128}\b")
CHECKSUM = re.compile(
    rb"""(?<![\w./\\+-])(?:  # It is not a part of a path or of a real number.
        (?:0x)?[0-9a-fA-F]{8,}(?![\w/\\-]|\.\w)
        | (?=[a-z0-9+/]*[A-Z])(?:[A-Za-z0-9+/]{6,}==|[A-Za-z0-9+/]{27,}=)(?![\w=])  # Base64
    )""",
    re.VERBOSE,
)
DATE = re.compile(rb"20[0-9]{2}[01][0-9][0-3][0-9]([0-9]{4}|[0-9]{6})?")
WORD = re.compile(rb"[\w.\x80-\xff-]+")
NEAR_BYTES = 200  # between a checksum and its file's name, as in a JSON object
RECENT_S = 30 * 86_400  # A number that is this close to the present time is a timestamp.


class StoredRecords:
    """Searches the beginnings of files for checksums and offsets. It reads each file once."""

    def __init__(self, paths: Iterable[Path]) -> None:
        self._paths = [*paths]
        self.checked: list[Path] = []  # the files whose records were searched for
        self._names: set[bytes] = set()  # of the files whose records are wrong
        self._sizes: set[bytes] = set()
        self._stems: set[Path] = set()  # after which a file with one checksum may be named
        self._found: set[Path] = set()

    @cached_property
    def _contents(self) -> dict[Path, bytes]:
        contents = {}
        num_bytes = 0
        for path in sorted(self._paths, key=_size_bytes):  # Checkpoints must not use up the limit.
            if num_bytes >= MAX_SEARCHED_BYTES:
                break
            with suppress(OSError):
                if path.is_file() and not path.is_symlink():
                    contents[path] = _beginning(path)
                    num_bytes += len(contents[path])
        return contents

    def of(self, path: Path, rewritten: Path | None = None) -> list[Path]:
        """Return the files whose records fit a file, but not the version that will replace it."""
        if rewritten and filecmp.cmp(path, rewritten, shallow=False):
            return []
        self.checked.append(path)
        self._names.add(os.fsencode(path.name))
        self._sizes.add(b"%d" % path.stat().st_size)
        self._stems.update([path, path.with_suffix("")])
        if len(self.checked) > MAX_CHECKED_FILES:
            return []
        others = {other: data for other, data in self._contents.items() if other != path}
        if not others:
            return []
        words, numbers = _checksums(path)
        has_moved_lines = not rewritten or rewritten.stat().st_size != path.stat().st_size
        runs = _offset_runs(path) if has_moved_lines else []
        words += [packed for run in runs for packed in _binary_forms(run)]
        found = [
            other
            for other, data in others.items()
            if any(word in data for word in words)
            or any(_has_number(data, number) for number in numbers)
            or any(_has_column(data, run) for run in runs)
        ]
        self._found.update(found)
        return found

    def unchecked(self) -> list[Path]:
        """Return the other files that seem to hold checksums of the checked ones."""
        found = []
        for path in self._paths if self.checked else ():
            data = self._contents.get(path)
            is_whole = data is not None and len(data) < MAX_PREFIX_BYTES
            is_searched = is_whole and len(self.checked) <= MAX_CHECKED_FILES
            start = _start_of(path)
            is_list = not is_searched and len(HEX_DIGEST.findall(start)) >= MIN_LISTED_DIGESTS
            if path not in self._found and (is_list or self._has_checksum(path, data or start)):
                found.append(path)
        return found

    def _has_checksum(self, path: Path, data: bytes) -> bool:
        """Check for a checksum of any kind that stands with the name or size of a checked file."""
        if b"\0" in data[:PROBED_BYTES]:
            return False
        is_companion = path.with_suffix("") in self._stems and path not in self._stems
        names = self._names - {os.fsencode(path.name)}
        for found in CHECKSUM.finditer(data):
            if _is_timestamp(found[0]):
                continue
            before = WORD.findall(data, max(0, found.start() - NEAR_BYTES), found.start())
            after = WORD.findall(data, found.end(), found.end() + NEAR_BYTES)
            is_alone = not (before or after)
            if is_companion and is_alone:
                return True
            if names.intersection(before + after) or self._sizes.intersection(after[:1]):
                return True
        return False


def _size_bytes(path: Path) -> int:
    with suppress(OSError):
        return path.lstat().st_size
    return 0


def _is_timestamp(word: bytes) -> bool:
    """Check for a date, or the present time in seconds or in milli-, micro- or nanoseconds."""
    if DATE.fullmatch(word):
        return True
    is_number = word.isdigit() and len(word) in (10, 13, 16, 19)
    return is_number and abs(int(word[:10]) - time.time()) < RECENT_S


def _start_of(path: Path) -> bytes:
    with suppress(*UNREADABLE):
        if path.is_file() and not path.is_symlink():
            with path.open("rb") as file:
                return next(unpack(path), b"")[:PROBED_BYTES] or file.read(PROBED_BYTES)
    return b""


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


def _checksums(path: Path) -> tuple[list[bytes], list[bytes]]:
    """Return the beginnings of a file's digests and its 32-bit checksums, in all usual forms."""
    hashes = [hashlib.new(name, usedforsecurity=False) for name in HASHES]
    crc = zlib.crc32(b"")
    adler = zlib.adler32(b"")
    with path.open("rb") as file:
        for chunk in read_chunks(file):
            crc = zlib.crc32(chunk, crc)
            adler = zlib.adler32(chunk, adler)
            for each in hashes:
                each.update(chunk)
    digests = []
    for each in hashes:
        start = each.digest()[:NUM_DIGEST_BYTES]
        text = start.hex().encode()
        digests += [start, text, text.upper(), base64.b64encode(start)]
    # In binary form, 32 bits would occur by chance.
    numbers = [form % each for each in (crc, adler) for form in (b"%d", b"%08x", b"%08X")]
    return digests, numbers


def _has_number(data: bytes, number: bytes) -> bool:
    return number in data and bool(re.search(rb"(?<![0-9a-fA-F.])%s(?![0-9])" % number, data))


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
