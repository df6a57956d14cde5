"""Reads named columns of records, for training and evaluating a Hub model's task."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from coterie.data.files.sources import DataSource, reading
from coterie.data.samples.sample_files import warn
from coterie.data.tables.csv_table import find_columns, note_skipped
from coterie.data.tables.records import read_all_columns
from coterie.errors import JobError
from coterie.llm.training_data.chat_forms import field_name, is_filled
from coterie.llm.training_data.chat_records import read_records
from coterie.llm.training_data.chat_tokens import naming_place

NESTED_FILES = (".json", ".jsonl", ".ndjson", ".parquet")


def column_names(data: DataSource, expected: Sequence[str]) -> list[str]:
    """Return the columns of the first file. The `expected` ones help to find a table's header."""
    with reading(file := data.files()[0]):
        if file.suffix not in NESTED_FILES:
            return [*read_all_columns(file, expected, lambda names: [*filter(None, names)]).names]
        records = read_records(file, [tuple(expected)] if expected else [])[0]
        return [*dict.fromkeys(name for _, record in records for name in _cells(record))]


def read_labelled(
    data: DataSource, names: Sequence[str], parse: Callable[..., Any]
) -> list[tuple[Any, Any, str]]:
    """Return the input, the label and the place of each record.

    `parse` turns a file's folder and a record's cells into an input and a label. It returns None
    to skip a record that lacks a text.
    """
    rows = []
    for file in data.files():
        with reading(file):
            if file.suffix not in NESTED_FILES:  # This reader names a missing column.
                read_all_columns(file, names, lambda _: names)
            records, notes = read_records(file, [tuple(map(field_name, names))])
            skipped = []
            for place, record in records:
                with naming_place(place):
                    cells = _cells(record)
                    chosen = ([*cells.values()][n] for n in find_columns([*cells], names))
                    if pair := parse(file.path.parent, *chosen):
                        rows.append((pair[0], pair[1], f"{file}, {place}"))
                    else:
                        skipped.append(place)
        warn(file, [*notes, *note_skipped("a text", skipped)])
    if not rows:
        raise JobError(f"{data} has no complete records. Add some.")
    return rows


def text_pair(folder: object, *cells: Any) -> list[str] | None:
    """Parse a text and its label for `read_labelled`."""
    is_complete = all(is_filled(each) and str(each).strip() for each in cells)
    return [*map(cell_text, cells)] if is_complete else None


def cell_text(cell: Any) -> str:
    if not isinstance(cell, str | int | float) or not str(cell).strip():
        raise JobError(f"A text is expected instead of {cell!r:.60}. Add it, or remove the record.")
    return str(cell)


def _cells(record: Any) -> dict[str, Any]:
    """Return a record's fields. Datasets on the Hub keep their languages under `translation`."""
    cells = dict(record) if isinstance(record, dict) else {}
    return (
        {**cells.pop("translation"), **cells}
        if isinstance(cells.get("translation"), dict)
        else cells
    )
