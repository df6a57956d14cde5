"""Keeps the outputs of finished rows in an SQLite file until the job's result is written.

A chunk is stored with the hash of its inputs. A resume therefore notices any change to a finished
row, while the user can still correct the other rows.
"""

from __future__ import annotations

import hashlib
import json
import sqlite3
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any

from coterie.errors import JobError
from coterie.serving.batch.messages import Part, pack, unpack

SCHEMA = """
PRAGMA locking_mode = EXCLUSIVE;
BEGIN EXCLUSIVE;
CREATE TABLE IF NOT EXISTS attempts (id INTEGER PRIMARY KEY, identity TEXT);
CREATE TABLE IF NOT EXISTS chunks (
    attempt INTEGER, start INTEGER, stop INTEGER, digest BLOB, device TEXT, outputs BLOB,
    UNIQUE (attempt, start));
COMMIT;
"""
START_AGAIN = "Undo that change, or remove --resume to start again."


def digest_of(packed_inputs: bytes) -> bytes:
    return hashlib.sha256(packed_inputs).digest()


class Store:
    """The finished rows of one attempt. A new attempt leaves those of earlier ones in place."""

    def __init__(self, database: sqlite3.Connection) -> None:
        self.is_needed = True  # whether the file stays after it is closed
        self.commit = database.commit
        self._run = database.execute
        self._attempt = 0
        self._last_earlier = self._run("SELECT max(rowid) FROM chunks").fetchone()[0] or 0

    @classmethod
    @contextmanager
    def open(cls, path: Path | None) -> Iterator[Store]:
        """Open and lock a store. Without a path, it is temporary."""
        is_needed = True
        try:
            with closing(sqlite3.connect(path or "", timeout=0)) as database:
                database.executescript(SCHEMA)
                store = cls(database)
                try:
                    yield store
                finally:
                    store.commit()
                    is_needed = store.is_needed and bool(store.attempts())
        except sqlite3.Error as error:
            remedies = {
                sqlite3.SQLITE_BUSY: "Wait for the other command that uses it, or change --out.",
                sqlite3.SQLITE_FULL: "Free some space, and repeat the command with --resume.",
                sqlite3.SQLITE_IOERR: "Check the disk, and repeat the command with --resume.",
            }
            code = getattr(error, "sqlite_errorcode", 0) & 0xFF
            remedy = remedies.get(code, "Choose another path with --out.")
            raise JobError(
                f"Cannot write {path or 'a temporary file'} ({error}). {remedy}"
            ) from None
        finally:
            if path and not is_needed:
                with suppress(OSError):
                    path.unlink()

    def attempts(self) -> list[tuple[int, str, int]]:
        """Return the ID, identity and number of rows of each attempt, the furthest one first."""
        return self._run(
            "SELECT id, identity, sum(stop - start) AS size FROM attempts JOIN chunks "
            "ON attempt = id GROUP BY id ORDER BY size DESC, id DESC"
        ).fetchall()

    def begin(self, identity: Mapping[str, Any], resumes: bool) -> None:
        """Continue an attempt with the same identity, or start a new one."""
        text = json.dumps(identity, default=str)
        if not (attempts := self.attempts() if resumes else []):
            query = "INSERT INTO attempts (identity) VALUES (?)"
            self._attempt = self._run(query, [text]).lastrowid or 0
        elif matching := [number for number, stored, _ in attempts if stored == text]:
            self._attempt = matching[0]
        else:
            old, new = json.loads(attempts[0][1]), json.loads(text)
            changed = " and ".join(name for name in new if new[name] != old.get(name))
            raise JobError(f"The finished rows differ from this job in {changed}. {START_AGAIN}")

    def add(self, start: int, part: Part, packed_inputs: bytes, device: str) -> None:
        values = start, start + part.num_rows, digest_of(packed_inputs), device, pack(part.outputs)
        self._run("INSERT INTO chunks VALUES (?, ?, ?, ?, ?, ?)", [self._attempt, *values])

    def drop_after(self, row: int) -> None:
        """Forget the few rows that have just overtaken a bad row, so that it can be removed."""
        self._run("DELETE FROM chunks WHERE start > ? AND rowid > ?", [row, self._last_earlier])

    def spans(self) -> Iterator[tuple[int, int, bytes]]:
        """Yield the start, the end and the hash of the inputs of each chunk, in order."""
        query = "SELECT start, stop, digest FROM chunks WHERE attempt = ? ORDER BY start"
        return self._run(query, [self._attempt])

    def parts(self) -> Iterator[tuple[int, Part]]:
        """Yield the start and the outputs of each chunk, in order."""
        query = "SELECT start, stop, outputs FROM chunks WHERE attempt = ? ORDER BY start"
        for start, stop, outputs in self._run(query, [self._attempt]):
            yield start, Part(stop - start, unpack(outputs))

    def rows_by_device(self) -> dict[str, int]:
        query = "SELECT device, sum(stop - start) FROM chunks WHERE attempt = ? GROUP BY device"
        return dict(self._run(query, [self._attempt]))
