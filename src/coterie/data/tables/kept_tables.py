"""Keeps the table that a command has parsed, so that training need not parse it again.

The table is kept in a private temporary folder, so no copy of the data outlives the command.
"""

from __future__ import annotations

import hashlib
import importlib.util
import json
import os
import tempfile
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

import numpy as np

from coterie.data.files.data_file import stored_files
from coterie.data.files.sources import Data, files_of
from coterie.data.tables.column import ArrowColumn, Column, ColumnRows, as_arrow
from coterie.data.tables.csv_table import (
    ANY_SENTENCE,
    READ_AS_SAMPLE,
    SKIPPED_AS_TOTAL,
    CsvTable,
    names_total,
)
from coterie.data.tables.joined_tables import FileLines

FOLDER_VARIABLE = "COTERIE_KEPT_TABLES"
MIN_CELLS = 50_000  # A smaller table is read again faster than Arrow is imported.
MIN_CHARS = 20_000_000
INDEX_FILE = "table.json"


@contextmanager
def keeping_tables() -> Iterator[None]:
    """Enable `keep_table` for this process and its children."""
    with tempfile.TemporaryDirectory(
        prefix="coterie-tables-", ignore_cleanup_errors=True
    ) as folder:
        os.environ[FOLDER_VARIABLE] = folder
        try:
            yield
        finally:
            os.environ.pop(FOLDER_VARIABLE, None)


def keep_table(data: Data, table: CsvTable, label: str) -> None:
    """Save a table whose header was found by its `label`, with the numbers parsed so far."""
    is_small = len(table.rows) * len(table.names) < MIN_CELLS
    is_small = is_small and sum(len(cell) for each in table.columns for cell in each) < MIN_CHARS
    if is_small or not importlib.util.find_spec("pyarrow"):
        return
    lines = table.line_numbers
    files = lines.files if isinstance(lines, FileLines) else [("", lines)]
    keys = ("names", "notes", "separator", "row_word", "decimal")
    index = {"label": label, "files": [name for name, _ in files]}
    with suppress(OSError):  # On a full disk, the data is read again.
        if folder := _folder(data):
            folder.mkdir()
            for place, column in enumerate(table.columns):
                _save_column(column, folder / str(place))
            for place, (_, numbers) in enumerate(files):
                np.save(folder / f"lines-{place}.npy", np.asarray(numbers, np.int64))
            text = json.dumps(index | {key: getattr(table, key) for key in keys})
            (folder / INDEX_FILE).write_text(text, encoding="utf-8")


def kept_table(data: Data, names: Sequence[str], known: Collection[str]) -> CsvTable | None:
    """Return the named columns if they were kept, and the files have not changed since."""
    try:
        if not (folder := _folder(data)):
            return None
        index = json.loads((folder / INDEX_FILE).read_bytes())
        own_names, files = index.pop("names"), enumerate(index.pop("files"))
        if not {index.pop("label")} <= set(names) <= set(own_names):
            return None
        columns = [_load_column(folder / str(own_names.index(name))) for name in names]
        by_file = {name: np.load(folder / f"lines-{place}.npy").data for place, name in files}
    except OSError, ValueError:
        return None
    lines = by_file.get("") or FileLines(by_file)
    notes = tuple(index.pop("notes"))
    has_totals = any(note.endswith((SKIPPED_AS_TOTAL, READ_AS_SAMPLE)) for note in notes)
    if has_totals and any(v == ANY_SENTENCE or names_total(v.strip(), ()) for v in known):
        return None  # The job's categories may change which rows are totals.
    return CsvTable(tuple(names), ColumnRows(columns, len(lines)), lines, notes, **index)


def _folder(data: Data) -> Path | None:
    if not (parent := os.environ.get(FOLDER_VARIABLE)):
        return None
    states = ((file, file.path.stat()) for file in stored_files(files_of(data)))
    key = [
        (str(f.path.resolve()), f.part, f.encoding, f.skips_sums, s.st_size, s.st_mtime_ns)
        for f, s in states
    ]
    return Path(parent, hashlib.sha256(json.dumps(key).encode()).hexdigest())


def _save_column(column: Column, path: Path) -> None:
    import pyarrow

    table = pyarrow.table({"cells": as_arrow(column)})
    with pyarrow.ipc.new_file(str(path), table.schema) as writer:
        writer.write_table(table)
    if "readings" in vars(column):
        np.save(path.with_suffix(".npy"), column.readings)


def _load_column(path: Path) -> Column:
    import pyarrow

    column = ArrowColumn(pyarrow.ipc.open_file(pyarrow.memory_map(str(path))).read_all()[0])
    if (numbers := path.with_suffix(".npy")).exists():
        vars(column)["readings"] = tuple(np.asarray(np.load(numbers, mmap_mode="c")))
    return column
