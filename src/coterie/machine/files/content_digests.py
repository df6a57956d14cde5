"""Digests the content of many files, and remembers the digests in the user's cache.

A digest is reused while the file has the same inode, size and times. Restoring a modification time
does not hide a change, except on Windows, because the system also records when that was done.
"""

from __future__ import annotations

import hashlib
import json
import os
import sqlite3
import stat
import time
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from itertools import chain
from pathlib import Path

from coterie.machine.files.records import records_folder

DATABASE = "file-digests.sqlite"
DIGEST_CHARS = 32
BLOCK_BYTES = 1 << 20
FILES_PER_CALL = 256
NUM_THREADS = 4
SETTLED_S = 2.0  # A newer file could change again within one tick of the file system's clock.
MAX_AGE_S = 90 * 24 * 3600
LOCK_TIMEOUT_S = 5.0

Entries = dict[str, str]  # the digest and then the stamp of each file in a folder, by name


def content_digests(paths: Iterable[str]) -> dict[str, str]:
    """Return the digest of each path that is a readable file."""
    spellings: dict[str, dict[str, str]] = defaultdict(dict)
    for path in paths:
        cut = max(path.rfind("/"), path.rfind(os.sep)) + 1
        spellings[path[:cut]][path[cut:]] = path
    folders = {spelling: os.path.abspath(spelling) for spelling in spellings}
    known = _read_cache({*folders.values()})
    digests = {}
    unknown = []
    for spelling, names in spellings.items():
        entries = known.setdefault(folders[spelling], {})
        for name, path in names.items():
            stamp = _stamp(path)
            entry = entries.get(name, "")
            if stamp and entry[DIGEST_CHARS:] == stamp:
                digests[path] = entry[:DIGEST_CHARS]
            elif stamp:
                unknown.append((path, folders[spelling], name))
    changed = {}
    fresh = _read_entries([path for path, _, _ in unknown])
    for (path, folder, name), entry in zip(unknown, fresh, strict=True):
        if entry:
            digests[path] = entry[:DIGEST_CHARS]
        if len(entry) > DIGEST_CHARS:
            known[folder][name] = entry
            changed[folder] = known[folder]
    if changed:
        _write_cache(changed)
    return digests


def was_changed_since(path: str, start_s: float) -> bool:
    """Return whether a file was written after a Unix time. A date in the future says nothing."""
    with suppress(OSError):
        return start_s <= os.path.getmtime(path) <= time.time() + SETTLED_S
    return True


def _stamp(path: str) -> str:
    try:
        status = os.stat(path)
    except OSError, ValueError:
        return ""
    if not stat.S_ISREG(status.st_mode):  # Reading a pipe would take its content.
        return ""
    return f" {status.st_ino} {status.st_size} {status.st_mtime_ns} {status.st_ctime_ns}"


def _read_entries(paths: list[str]) -> list[str]:
    if len(paths) <= FILES_PER_CALL:
        return [*map(_read_entry, paths)]
    calls = [paths[at : at + FILES_PER_CALL] for at in range(0, len(paths), FILES_PER_CALL)]
    with ThreadPoolExecutor(NUM_THREADS, "digests") as threads:
        return [*chain.from_iterable(threads.map(lambda part: [*map(_read_entry, part)], calls))]


def _read_entry(path: str) -> str:
    """Return a file's digest, followed by its stamp if the digest may be reused."""
    try:
        stamp = _stamp(path)
        is_settled = abs(time.time() - os.path.getmtime(path)) >= SETTLED_S
        return _digest(path) + stamp * is_settled
    except OSError:
        return ""


def _digest(path: str) -> str:
    """Hash a file. Git changes the line endings of text on Windows, so those do not count."""
    digest = hashlib.sha256()
    with open(path, "rb") as file:
        block = file.read(BLOCK_BYTES)
        is_text = b"\0" not in block
        while block:
            if is_text and block.endswith(b"\r"):
                block += file.read(1)
            digest.update(block.replace(b"\r\n", b"\n") if is_text else block)
            block = file.read(BLOCK_BYTES)
    return digest.hexdigest()[:DIGEST_CHARS]


def _connect(folder: Path) -> sqlite3.Connection:
    folder.mkdir(parents=True, exist_ok=True)
    path = folder / DATABASE
    if not path.exists():  # It names the user's files.
        path.touch(0o600)
    database = sqlite3.connect(path, timeout=LOCK_TIMEOUT_S)
    try:
        database.execute("CREATE TABLE IF NOT EXISTS folders (path PRIMARY KEY, time_s, entries)")
    except sqlite3.Error as error:
        database.close()
        if not isinstance(error, sqlite3.OperationalError):  # It is damaged, and not just locked.
            path.unlink()
        raise
    return database


def _read_cache(folders: Collection[str]) -> dict[str, Entries]:
    known = {}
    if folders and (cache := records_folder()):
        query = "SELECT entries FROM folders WHERE path = ?"
        with suppress(OSError, ValueError, sqlite3.Error), closing(_connect(cache)) as database:
            for folder in folders:
                for (entries,) in database.execute(query, [os.fsencode(folder)]):
                    known[folder] = json.loads(entries)
    return known


def _write_cache(folders: Mapping[str, Entries]) -> None:
    if cache := records_folder():
        now_s = time.time()
        rows = [(os.fsencode(path), now_s, json.dumps(each)) for path, each in folders.items()]
        with suppress(OSError, sqlite3.Error), closing(_connect(cache)) as database, database:
            database.executemany("INSERT OR REPLACE INTO folders VALUES (?, ?, ?)", rows)
            database.execute("DELETE FROM folders WHERE time_s < ?", [now_s - MAX_AGE_S])
