"""Finds the files from which a dataset reads its samples."""

from __future__ import annotations

import operator
import os
import sys
import sysconfig
import threading
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import cache
from glob import escape, glob
from itertools import takewhile
from pathlib import Path, PurePath
from typing import Any

import numpy as np

from coterie.machine.dependencies.user_modules import is_library_path
from coterie.tasks.datasets.contents.columns import Column
from coterie.tasks.datasets.contents.holdings import own_lookups

NUM_TRIED = 8  # values of a column that are looked up as files
MAX_PATH_CHARS = 1024
CODE_SUFFIXES = (".py", ".pyc", ".so", ".pyd", ".dll", ".dylib")
SYSTEM_FOLDERS = ("/proc/", "/sys/", "/dev/", "/etc/", "/usr/share/", "/usr/lib/")

_opened: dict[int, set[str]] = {}  # by the ID of each thread that records


class FileNames:
    """Recognises columns whose values are paths, or the names of files in a dataset's folders."""

    def __init__(self, folders: Sequence[str]) -> None:
        self._folders = folders
        self._suffixes: dict[str, dict[str, str]] = {}  # by folder, and by the rest of the name

    @own_lookups()
    def paths_in(self, column: Column) -> list[str]:
        """Return the path that each value of a column stands for, or [] for other columns."""
        is_ids = isinstance(column, np.ndarray) and column.dtype.kind in "iu" and self._folders
        if not (is_ids or isinstance(column, list)) or not len(column):
            return []
        tried = {str(column[(len(column) - 1) * at // (NUM_TRIED - 1)]) for at in range(NUM_TRIED)}
        if any(len(name) > MAX_PATH_CHARS for name in tried):
            return []
        if isinstance(column, list) and any(map(os.path.isfile, tried)):
            return column
        for folder in self._folders if len(tried) > 1 else ():
            prefix = os.path.join(folder, "")
            if all(os.path.isfile(prefix + name) for name in tried):
                return [f"{prefix}{name}" for name in column]
            if tried <= (suffixes := self._suffixes_in(folder)).keys():
                return [f"{prefix}{name}{suffixes.get(str(name), '')}" for name in column]
        return []

    def _suffixes_in(self, folder: str) -> dict[str, str]:
        if folder not in self._suffixes:
            names = next(os.walk(folder), ("", [], []))[2]
            self._suffixes[folder] = dict(map(os.path.splitext, sorted(names)))
        return self._suffixes[folder]


def opened_path(file: object, mode: object = None, flags: int = 0) -> str:
    """Return the data file that the audit event `open` reads, or "" for code and for writes."""
    if not isinstance(file, str | bytes | PurePath) or flags & (os.O_WRONLY | os.O_RDWR):
        return ""
    path = os.path.abspath(os.fsdecode(file))
    is_code = path.endswith(CODE_SUFFIXES) or is_library_path(path)
    return "" if is_code or path.startswith(_system_folders()) else path


@cache
def _system_folders() -> tuple[str, ...]:
    return (*SYSTEM_FOLDERS, os.path.join(sysconfig.get_path("stdlib"), ""))


@contextmanager
def recording_opened() -> Iterator[set[str]]:
    """Collect the data files that Python opens for reading in this thread."""
    _add_audit_hook()
    paths: set[str] = set()
    _opened[threading.get_ident()] = paths
    try:
        yield paths
    finally:
        del _opened[threading.get_ident()]


@cache  # An audit hook cannot be removed.
def _add_audit_hook() -> None:
    _system_folders()  # Its first call opens files.
    opened = _opened  # The hook still runs after the interpreter has cleared this module.

    def audit(event: str, args: tuple[Any, ...]) -> None:
        if opened and event in ("open", "sqlite3.connect") and threading.get_ident() in opened:
            opened[threading.get_ident()].add(opened_path(*args))

    sys.addaudithook(audit)


def files_like(
    by_sample: Sequence[Collection[str]], known: Collection[str]
) -> dict[str, list[str]]:
    """Return the files that all samples may open, by suffix, from those that some have opened.

    If samples open different files of one kind, the other files of that kind beside them count too.
    """
    kinds: dict[str, set[frozenset[str]]] = defaultdict(set)
    for opened in by_sample:
        paths = [path for path in opened if path not in known and os.path.isfile(path)]
        for suffix in {PurePath(path).suffix for path in paths}:
            kinds[suffix].add(frozenset(p for p in paths if PurePath(p).suffix == suffix))
    found = {}
    for suffix, groups in sorted(kinds.items()):
        common = frozenset.intersection(*groups)
        patterns = _patterns(frozenset.union(*groups) - common, suffix)
        matches = {path for pattern in patterns for path in glob(pattern)}
        found[suffix] = sorted(common | matches, key=lambda path: path.replace("\\", "/"))
    return found


def _patterns(paths: Iterable[str], suffix: str) -> set[str]:
    """Return patterns with a wildcard for each folder in which the paths differ.

    The folders of the project and those above it stay as they are, since they hold outputs too.
    """
    project = Path.cwd().parts
    groups = defaultdict(list)
    for path in paths:
        folders = PurePath(path).parts[:-1]
        num_fixed = 1 + sum(takewhile(bool, map(operator.eq, folders, project)))
        groups[folders[:num_fixed], len(folders)].append(folders)
    patterns = set()
    for rows in groups.values():
        parts = [escape(n[0]) if len(set(n)) == 1 else "*" for n in zip(*rows, strict=True)]
        patterns.add(os.path.join(*parts, f"*{escape(suffix)}"))
    return patterns
