"""Reads the cells of named columns as text, from CSV, Excel, Parquet or JSON."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from contextlib import nullcontext, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

from coterie.config.installed import require_package
from coterie.config.text_encoding import NAME_ENCODING, parse_text
from coterie.data.files.data_file import EXCEL, DataFile
from coterie.data.files.data_file import PARQUET as PARQUET
from coterie.data.files.sources import Data, files_of, reading
from coterie.data.samples.json_samples import JsonSamples, parse_json
from coterie.data.tables.arrow_csv import head_of, parse_large_csv
from coterie.data.tables.column import ArrowColumn, ColumnRows
from coterie.data.tables.csv_table import (
    CsvTable,
    choose_separator,
    find_columns,
    find_named_row,
    list_columns,
    parse_csv,
)
from coterie.data.tables.joined_tables import join_tables
from coterie.data.tables.kept_tables import kept_table
from coterie.data.tables.sum_rows import without_sums
from coterie.errors import JobError, quoted, quoted_json
from coterie.runs.log.event_text import join_some

JSON_SUFFIXES = (".json", ".jsonl")
REWRITE = "Write the whole table again with one schema."
Choose = Callable[[Sequence[str]], Sequence[str]]
UNNAMED = "has no name, so its values are not read. To use them, name it in the header."


def read_records(
    data: Data, names: Sequence[str], known: Collection[str] = (), by_position: bool = False
) -> CsvTable:
    """Return the named columns of all files. A `known` value never marks its row as a total.

    With `by_position`, a CSV file that has exactly these columns needs no header.
    """

    def select(table: CsvTable) -> CsvTable:
        if by_position and not table.names and len(table.rows[0]) == len(names):
            note = note_by_position(names)
            return replace(table, names=tuple(names), notes=(*table.notes, note))
        return table.select(names)

    def read(file: DataFile) -> CsvTable:
        if file.suffix == PARQUET:
            return replace(parquet_cells(read_parquet(file, names), names), decimal=".")
        if file.suffix in JSON_SUFFIXES:
            return _read_json(file, lambda _: names)
        return _parse_table(file, file.read_unicode(), names, known, select)

    return kept_table(data, names, known) or _read_each(data, read)


def note_by_position(names: Sequence[str]) -> str:
    """Return the warning for a table without a header."""
    return f"There is no header, so the columns are read as {join_some(names, ', ')}."


def read_all_columns(data: Data, needed: Sequence[str], choose: Choose) -> CsvTable:
    """Return the columns that `choose` picks from a header that has the `needed` names."""
    first_names: list[str] = []

    def read(file: DataFile) -> CsvTable:
        table = _read_chosen(file, needed, choose)
        first_names[:] = first_names or table.names
        places = find_columns(table.names, first_names)
        if extra := [name for place, name in enumerate(table.names) if place not in places]:
            raise JobError(
                f"The first file lacks the columns {list_columns(extra)}. Give all files the same "
                "columns."
            )
        return table.select(first_names)

    return _read_each(data, read)


def _read_each(data: Data, read: Callable[[DataFile], CsvTable]) -> CsvTable:
    tables = {}
    for file in files_of(data):
        with reading(file):
            tables[file.name] = read(file)
    return join_tables(tables)


def _read_chosen(file: DataFile, needed: Sequence[str], choose: Choose) -> CsvTable:
    if file.suffix == PARQUET:
        table = read_parquet(file, None)
        names = choose(table.column_names)
        chosen = table.select(find_columns(table.column_names, names))
        return replace(parquet_cells(chosen, names), decimal=".")
    if file.suffix in JSON_SUFFIXES:
        return _read_json(file, choose)
    content = file.read_unicode()
    if names := _header_without(content, needed):
        choose(names)  # This reports a mistyped name before the rest of the file is parsed.

    def select(table: CsvTable) -> CsvTable:
        notes = (*table.notes, *_note_unnamed(table))
        return replace(table.select(choose(table.names)), notes=notes)

    return _parse_table(file, content, needed, (), select)


def _note_unnamed(table: CsvTable) -> list[str]:
    """Report the values below empty cells of the header, except for the index of pandas or R."""
    notes = []
    for place in (place for place, name in enumerate(table.names) if not name):
        values, _ = table.columns[place].distinct
        is_index = place == 0 and len(values) == len(table.rows)
        if not is_index and any(map(str.strip, values)):
            notes.append(f"Column {place + 1} {UNNAMED}")
    return notes


def _header_without(content: bytes, needed: Sequence[str]) -> Sequence[str]:
    """Return the header of a large file, if no row at its top has the needed names."""
    head = head_of(content, needed)
    if head and find_named_row(choose_separator(head, needed).preview(), needed) is None:
        with suppress(JobError):
            return parse_csv(head, needed).names
    return ()


def _parse_table(
    file: DataFile,
    content: bytes,
    wanted: Sequence[str],
    known: Collection[str],
    select: Callable[[CsvTable], CsvTable],
) -> CsvTable:
    is_sheet = file.suffix == EXCEL
    if not is_sheet and (table := parse_large_csv(content, wanted, known)):
        return select(without_sums(table, known, file.skips_sums))

    def parse(text: str) -> CsvTable:
        table = parse_csv(text, wanted, (), known, is_sheet)
        return select(without_sums(table, known, file.skips_sums))

    return parse_text(content, "a table", parse, NAME_ENCODING)


def _read_json(file: DataFile, choose: Choose) -> CsvTable:
    def parse(text: str) -> CsvTable:
        samples = parse_json(text, is_lines=file.suffix == ".jsonl")
        records = samples.content if isinstance(samples.content, list) else [samples.content]
        names = dict.fromkeys(name for each in records if isinstance(each, dict) for name in each)
        return json_cells(samples, choose([*names]))

    return file.parse("JSON", parse)


def read_parquet(file: Path | DataFile, names: Sequence[str] | None) -> Any:
    """Return the named columns of a Parquet file as an Arrow table, or all columns for None."""
    require_package("pyarrow", "a Parquet file")
    from pyarrow import ArrowException, concat_tables

    file = file if isinstance(file, DataFile) else DataFile(file, str(file))
    tables = []
    for part in file.files():
        with nullcontext() if part is file else reading(part):
            tables.append(_read_parquet_part(part, names))
    if not (tables := [table for table in tables if table.num_rows]):
        raise JobError("The table has no rows. Add the samples.")
    own_names = [set(table.column_names) for table in tables]
    if lacking := sorted(set.union(*own_names) - set.intersection(*own_names)):
        raise JobError(f"Only some parts have the columns {list_columns(lacking)}. {REWRITE}")
    try:
        return concat_tables(tables, promote_options="permissive") if tables[1:] else tables[0]
    except ArrowException as error:
        raise JobError(f"The parts differ in their types ({quoted(error)}). {REWRITE}") from None


def _read_parquet_part(file: DataFile, names: Sequence[str] | None) -> Any:
    from pyarrow import ArrowException, BufferReader, parquet, repeat, scalar

    source = BufferReader(file.read_bytes()) if file.is_compressed else file.path
    try:
        stored = parquet.read_schema(source).names
        added = {key: value for key, value in file.partition if key not in stored}
        own_names = [*stored, *added]
        if names is not None:
            own_names = [own_names[place] for place in find_columns(own_names, names)]
        columns = [name for name in dict.fromkeys(own_names) if name not in added]
        # In nanoseconds, Spark's timestamps would overflow after the year 2262.
        table = parquet.read_table(
            source, columns=columns, partitioning=None, coerce_int96_timestamp_unit="us"
        )
    except ArrowException as error:
        raise JobError(f"The file is not valid Parquet ({quoted(error)}). Save it again.") from None
    for key, value in added.items():
        table = table.append_column(key, repeat(scalar(value, "string"), table.num_rows))
    return table.select(own_names)


def as_records(table: Any) -> list[dict[str, Any]]:
    """Convert the rows of an Arrow table to dictionaries."""
    names = table.column_names
    rows = zip(*map(as_python, table.columns), strict=True)
    return [dict(zip(names, row, strict=True)) for row in rows]


def as_python(column: Any) -> list[Any]:
    """Convert an Arrow column to a list, or raise JobError for a damaged text."""
    try:
        return list(column.to_pylist())
    except UnicodeDecodeError as error:
        near = error.object[max(0, error.start - 20) : error.end].decode(errors="replace")
        raise JobError(f"A text is not valid UTF-8 at the end of {near!r}. Correct it.") from None
    except ValueError:
        if getattr(column.type, "unit", "") != "ns":
            raise
        return list(column.cast("string").to_pylist())  # Only pandas has a type for nanoseconds.


def parquet_cells(table: Any, names: Sequence[str]) -> CsvTable:
    """Return the cells of an Arrow table under these column names."""
    from pyarrow import chunked_array

    columns = [ArrowColumn(chunked_array([*map(_as_text, c.chunks)])) for c in table.columns]
    rows = ColumnRows(columns, table.num_rows)
    return CsvTable(tuple(names), rows, range(1, len(rows) + 1), row_word="row")


def _as_text(array: Any) -> Any:
    """Write each value of an Arrow array as Python's `str` does, and a null as an empty cell."""
    import pyarrow
    from pyarrow import compute

    def in_python(values: Any) -> Any:
        cells = ["" if value is None else str(value) for value in values.to_pylist()]
        return pyarrow.array(cells, "large_string")

    if pyarrow.types.is_integer(array.type) or array.type in ("string", "large_string"):
        return array.cast("large_string").fill_null("")
    if array.type not in ("float", "double"):
        return in_python(array)
    array = array.cast("double")
    sizes = np.nan_to_num(np.abs(array.to_numpy(zero_copy_only=False)))
    # Arrow writes whole numbers and exponents differently.
    differs = (sizes < 1e-4) | (sizes >= 1e9) | (sizes == np.floor(sizes))
    others = array.filter(differs).dictionary_encode(null_encoding="encode")
    written = in_python(others.dictionary).take(others.indices)
    return compute.replace_with_mask(array.cast("large_string"), differs, written)


def json_cells(samples: JsonSamples, names: Sequence[str]) -> CsvTable:
    """Return the named fields of JSON records. A null becomes an empty cell.

    >>> json_cells(JsonSamples([{"job": None, "Age": 39}, [50, "clerk"]]), ["age", "job"]).rows
    (('39', ''), ('50', 'clerk'))
    """
    rows = samples.rows(names)
    word = "line" if samples.lines else "record"
    numbers = samples.lines or tuple(range(1, len(rows) + 1))
    for number, row in zip(numbers, rows, strict=True):
        for name, value in zip(names, row, strict=True):
            if isinstance(value, list | dict):
                raise JobError(
                    f"The field {name} in {word} {number} holds {quoted_json(value)}. Give it "
                    "one number or text, or null for a missing value."
                )
    cells = tuple(tuple("" if value is None else str(value) for value in row) for row in rows)
    return CsvTable(tuple(names), cells, numbers, row_word=word, decimal=".")
