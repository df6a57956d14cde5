"""Finds the paths of workspaces in a job's files, and replaces them in text and checkpoints."""

from __future__ import annotations

import json
import os
import re
import shutil
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from pathlib import Path

from coterie.cluster.workspaces.compressed import CHUNK_BYTES, UNREADABLE, read_chunks, unpack
from coterie.cluster.workspaces.stored_pickles import read_pickle, rewrite_checkpoint
from coterie.cluster.workspaces.stored_records import StoredRecords
from coterie.machine.files.atomic_file import atomic_write

OVERLAP_BYTES = 1 << 13  # which is more than any path has
CONTROL_CHARACTER = re.compile(rb"[\x00-\x06\x0e-\x1a\x1c-\x1f]")
NAME_CHARACTER = rb"[\w.\x80-\xff-]"


def path_in(place: str, name: str) -> str:
    """Return the path of a name in a workspace, as the machine with that workspace writes it."""
    separator = "/" if place.startswith("/") else "\\"
    return separator.join([place, *name.split("/")])


class Relocation:
    """Replaces the beginnings of paths in checkpoints and in text, even if JSON escapes them."""

    def __init__(self, paths: Mapping[str, str]) -> None:
        # Between Windows and other systems, the rest of each path would have to change too.
        pairs = [(a, b) for a, b in paths.items() if a.startswith("/") == b.startswith("/")]
        escaped = [(json.dumps(old)[1:-1], json.dumps(new)[1:-1]) for old, new in pairs]
        self._paths = {os.fsencode(old): os.fsencode(new) for old, new in [*escaped, *pairs]}
        choices = (
            re.escape(old) + (b"" if old.endswith(b"/") else b"(?!%s)" % NAME_CHARACTER)
            for old in sorted(self._paths, key=len, reverse=True)
        )
        self._pattern = re.compile(b"(?<!%s)(?:%s)" % (NAME_CHARACTER, b"|".join(choices)))

    def apply(self, files: Collection[Path], records: StoredRecords) -> list[Path]:
        """Replace the old paths in these files, which keep their times and permissions.

        Returns:
            The files whose checksums or offsets might become wrong. If there are any, no file is
            rewritten.
        """
        due = [path for path in files if self._has_paths(path)]
        outdated: list[Path] = []
        for path in due:
            with suppress(PermissionError), atomic_write(path) as partial:
                if self._rewrite(path, partial):
                    outdated += records.of(path, rewritten=partial)
                partial.unlink()
        outdated += records.unchecked()
        for path in () if outdated else due:
            with suppress(PermissionError), atomic_write(path) as partial:
                if self._rewrite(path, partial):
                    shutil.copystat(path, partial)
                else:
                    partial.unlink()
        return outdated

    def _has_paths(self, path: Path) -> bool:
        with suppress(PermissionError):  # The job has locked this file or its folder.
            if self._paths and path.is_file() and not path.is_symlink():
                if is_binary(path):
                    return _has_any([read_pickle(path)], self._paths)
                with path.open("rb") as file:
                    return _has_any(read_chunks(file), self._paths)
        return False

    def _replace(self, text: bytes) -> bytes:
        return self._pattern.sub(lambda found: self._paths[found[0]], text)

    def _replace_in_string(self, text: bytes) -> bytes:
        """Leave binary data alone, which a pickle stores as a string too."""
        return self._replace(text) if _is_text(text) else text

    def _rewrite(self, source: Path, target: Path) -> bool:
        if is_binary(source):
            return rewrite_checkpoint(source, target, self._replace_in_string)
        with source.open("rb") as file, target.open("wb") as rewritten:
            while text := b"".join(file.readlines(CHUNK_BYTES)):
                if not _is_text(text):
                    return False
                rewritten.write(self._replace(text))
        return True


def is_binary(path: Path) -> bool:
    """Return whether a path leads to a file that does not begin as text does."""
    with suppress(OSError):
        if path.is_file():
            with path.open("rb") as file:
                return bool(CONTROL_CHARACTER.search(file.read(OVERLAP_BYTES)))
    return False


def _is_text(data: bytes) -> bool:
    with suppress(UnicodeDecodeError):
        data.decode()
        return not CONTROL_CHARACTER.search(data)
    return False


def mentions(path: Path, words: Collection[str]) -> bool:
    """Return whether a file, or one that is compressed in it, contains one of these words."""
    if not words or path.is_symlink() or not path.is_file():
        return False
    # NumPy stores text as UTF-32, and Windows programs as UTF-16.
    forms = [word.encode(code) for word in words for code in ("utf-8", "utf-16-le", "utf-32-le")]
    with path.open("rb") as file:
        if _has_any(read_chunks(file), forms):
            return True
    with suppress(*UNREADABLE):
        return _has_any(unpack(path), forms)
    return False


def _has_any(chunks: Iterable[bytes], words: Collection[bytes]) -> bool:
    data = b""
    for chunk in chunks:
        data = data[-OVERLAP_BYTES:] + chunk
        if any(word in data for word in words):
            return True
    return False
