"""Reads the cells of named columns as text, from CSV, Parquet or JSON."""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from coterie.config.installed import require_package
from coterie.config.text_encoding import parse_text
from coterie.data.csv_table import CsvTable, find_columns, parse_csv
from coterie.data.json_samples import JsonSamples, parse_json
from coterie.errors import JobError, quoted
from coterie.runs.log.event_text import join_some

PARQUET = ".parquet"
JSON_SUFFIXES = (".json", ".jsonl")


def read_records(
    path: Path, names: Sequence[str], known: Collection[str] = (), by_position: bool = False
) -> CsvTable:
    """Return the named columns of a file. A `known` value never marks its row as a total.

    With `by_position`, a CSV file that has exactly these columns needs no header.
    """
    if path.suffix.lower() == PARQUET:
        return replace(parquet_cells(read_parquet(path, names), names), decimal=".")
    if path.suffix.lower() in JSON_SUFFIXES:
        is_lines = path.suffix.lower() == ".jsonl"
        return parse_text(
            path.read_bytes(), "JSON", lambda text: json_cells(parse_json(text, is_lines), names)
        )

    def parse(text: str) -> CsvTable:
        table = parse_csv(text, names, classes=known)
        if by_position and not table.names and len(table.rows[0]) == len(names):
            note = f"There is no header, so the columns are read as {join_some(names, ', ')}."
            return replace(table, names=tuple(names), notes=(*table.notes, note))
        return table.select(names)

    return parse_text(path.read_bytes(), "a table", parse)


def read_all_columns(
    path: Path, needed: Sequence[str], choose: Callable[[Sequence[str]], Sequence[str]]
) -> CsvTable:
    """Return the columns that `choose` picks from a header that has the `needed` names."""
    if path.suffix.lower() == PARQUET:
        table = read_parquet(path, None)
        names = choose(table.column_names)
        chosen = table.select(find_columns(table.column_names, names))
        return replace(parquet_cells(chosen, names), decimal=".")
    if path.suffix.lower() in (*JSON_SUFFIXES, ".xlsx", ".xls", ".ods", ".gz", ".zip"):
        raise JobError("This type of file is not supported. Save the table as CSV or Parquet.")

    def parse(text: str) -> CsvTable:
        table = parse_csv(text, needed)
        return table.select(choose(table.names))

    return parse_text(path.read_bytes(), "a table", parse)


def read_parquet(path: Path, names: Sequence[str] | None) -> Any:
    """Return the named columns of a Parquet file as an Arrow table, or all columns for None."""
    require_package("pyarrow", "a Parquet file")
    from pyarrow import ArrowException, parquet

    try:
        own_names = parquet.read_schema(path).names
        if names is not None:
            own_names = [own_names[place] for place in find_columns(own_names, names)]
        table = parquet.read_table(path, columns=list(dict.fromkeys(own_names))).select(own_names)
    except ArrowException as error:
        raise JobError(f"The file is not valid Parquet ({quoted(error)}). Save it again.") from None
    if not table.num_rows:
        raise JobError("The table has no rows. Add the samples.")
    return table


def parquet_cells(table: Any, names: Sequence[str]) -> CsvTable:
    """Return the cells of an Arrow table under these column names."""
    columns = (["" if v is None else str(v) for v in each.to_pylist()] for each in table.columns)
    rows, numbers = tuple(zip(*columns, strict=True)), tuple(range(1, table.num_rows + 1))
    return CsvTable(tuple(names), rows, numbers, row_word="row")


def json_cells(samples: JsonSamples, names: Sequence[str]) -> CsvTable:
    """Return the named fields of JSON records. A null becomes an empty cell.

    >>> json_cells(JsonSamples([{"job": None, "Age": 39}, [50, "clerk"]]), ["age", "job"]).rows
    (('39', ''), ('50', 'clerk'))
    """
    rows, word = samples.rows(names), "line" if samples.lines else "record"
    numbers = samples.lines or tuple(range(1, len(rows) + 1))
    for number, row in zip(numbers, rows, strict=True):
        for name, value in zip(names, row, strict=True):
            if isinstance(value, list | dict):
                raise JobError(
                    f"The field {name} in {word} {number} holds {json.dumps(value):.60}. Give it "
                    "one number or text, or null for a missing value."
                )
    cells = tuple(tuple("" if value is None else str(value) for value in row) for row in rows)
    return CsvTable(tuple(names), cells, numbers, row_word=word, decimal=".")
