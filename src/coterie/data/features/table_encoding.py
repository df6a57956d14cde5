"""Converts the cells of a table to a model's inputs and targets, as the job declares.

The encoding of a record depends only on that record and the job, which record-level privacy needs.

Shape suffixes: S is the number of samples, C of columns, F of features, and K of bins.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from coterie.config.column_spec import ColumnSpec, is_compact
from coterie.config.table_spec import TableSpec
from coterie.data.features.column_cells import (
    FEW_VALUES,
    MISSING,
    UNKNOWN,
    category_indices,
    is_blank,
    lacks_label,
    locate,
    without_marks,
)
from coterie.data.features.column_dates import (
    check_time_zones,
    note_missing_times,
    read_dates,
    read_times,
    with_english_months,
)
from coterie.data.features.column_numbers import Notation, numbers_with_gaps, read_numbers
from coterie.data.features.dates import as_years
from coterie.data.features.table_codes import encode_compact
from coterie.data.features.text_tokens import Tokenize
from coterie.data.samples.arrays import TensorSpec, as_objects
from coterie.data.tables.csv_table import ANY_SENTENCE, CsvTable, is_number, note_lines, readings
from coterie.errors import JobError
from coterie.runs.log.event_text import join_some

Columns = Mapping[str, Any]  # numbers with NaN for missing values, or cells
RECORD_INPUT = "cells"
EDGE_ROUNDING = 1e-3  # as a fraction of the narrowest bin
RANGE_MARGIN = 0.1  # New data often exceeds the range of the bins by less than this fraction of it.


def map_cells(cells: Sequence[str], mapping: Mapping[str, str | None]) -> list[str]:
    """Replace the cells that `mapping` lists. None stands for an empty cell.

    >>> map_cells(["m", "-999.0", "x"], {"M": "male", "-999": None})
    ['male', '', 'x']
    """
    values = [*mapping.values()]
    indices_S = category_indices(cells, [*mapping])
    return [c if n < 0 else values[n] or "" for c, n in zip(cells, indices_S, strict=True)]


def map_values(table: CsvTable, mappings: Mapping[str, Mapping[str, str | None]]) -> CsvTable:
    """Apply a mapping of values to each of these columns."""
    if not mappings:
        return table
    columns = (map_cells(table.column(name), mappings.get(name, {})) for name in table.names)
    return replace(table, rows=tuple(zip(*columns, strict=True)))


def input_specs(columns: Iterable[ColumnSpec]) -> tuple[TensorSpec, ...]:
    """Describe the raw inputs of a table's model, with one input for each column."""
    return tuple(
        TensorSpec(c.name, "FP64", (-1,)) if c.bins else TensorSpec(c.name, "BYTES", (-1,), "text")
        for c in columns
    )


def known_values(columns: Sequence[ColumnSpec], classes: Sequence[str] | None = None) -> list[str]:
    """Return the values that never mark a row as a total: categories, classes and sentences."""
    categories = [name for column in columns for name in column.categories or ()]
    has_text = any(column.kind == "text" for column in columns)
    return [*categories, *(classes or ()), *([ANY_SENTENCE] if has_text else [])]


def read_values(
    table: CsvTable, columns: Sequence[ColumnSpec], label: Mapping[str, Notation] | None = None
) -> tuple[dict[str, Any], list[str]]:
    """Return each column's numbers, seconds or cells, and warnings, or raise JobError."""
    notations = {c.name: Notation(c.unit, c.decimal) for c in columns if c.bins}
    numbers, notes = read_numbers(table, {**notations, **(label or {})})
    return {**numbers, **{c.name: _read_cells(table, c) for c in columns if not c.bins}}, notes


def _read_cells(table: CsvTable, column: ColumnSpec) -> Any:
    if column.kind == "date":
        table = with_english_months(table, column.name, column.language)
        return read_dates(
            table, column.name, column.order, bool(column.utc), column.first_year, column.period
        )
    return read_times(table, column.name) if column.kind == "time" else table.cells(column.name)


def read_columns(
    table: CsvTable, columns: Sequence[ColumnSpec]
) -> tuple[dict[str, NDArray[Any]], list[str]]:
    """Return the inputs that `input_specs` describes, and warnings, or raise JobError."""
    table = as_new_data(table, columns)
    values, notes = read_values(table, columns)
    values |= {c.name: as_objects(table.column(c.name)) for c in columns if not c.bins}
    return {name: values[name] for name in table.names if name in values}, notes


def request_table(
    inputs: Columns, columns: Sequence[ColumnSpec], as_text: Callable[[Any], str]
) -> CsvTable:
    """Return the inputs of a request that are not numbers as a table."""
    names = tuple(column.name for column in columns if not column.bins)
    rows = tuple(zip(*(map(as_text, inputs[name]) for name in names), strict=True))
    table = CsvTable(names, rows, range(1, len(inputs[columns[0].name]) + 1), row_word="record")
    return as_new_data(table, columns)


def as_new_data(table: CsvTable, columns: Sequence[ColumnSpec]) -> CsvTable:
    """Return new data without its marks for missing values, or raise JobError for its times."""
    table = without_marks(table, {column.name: column.missing for column in columns})
    for column in (each for each in columns if each.kind in ("date", "time")):
        check_time_zones(table, column)
    return table


def request_values(table: CsvTable, raw: Columns, columns: Sequence[ColumnSpec]) -> Columns:
    """Return the numbers of `raw`, with the seconds and cells of the other columns of `table`."""
    return {c.name: _unmarked(raw[c.name], c) if c.bins else _read_cells(table, c) for c in columns}


def _unmarked(values_S: NDArray[Any], column: ColumnSpec) -> NDArray[Any]:
    """Replace marks such as -999, which a request may send as numbers, with NaN."""
    marks = [value for mark in column.missing or () if (value := readings(mark)[0]) is not None]
    return np.where(np.isin(values_S, marks), np.nan, values_S) if marks else values_S


def unknown_categories(table: CsvTable, columns: Iterable[ColumnSpec]) -> list[str]:
    """Describe the undeclared values of each column that does not expect any."""
    found = []
    for column in (c for c in columns if c.categories and not c.other and not c.buckets):
        cells = table.cells(column.name)
        categories = column.categories or ()
        if len(rows := np.flatnonzero(category_indices(cells, categories) == UNKNOWN)):
            found.append(_not_listed(table, column.name, rows, "categories", categories))
    return found


def unfamiliar_values(table: CsvTable, raw: Columns, columns: Sequence[ColumnSpec]) -> list[str]:
    """Warn about the categories of `table` and the numbers of `raw` that the encoding loses."""
    unknown = unknown_categories(table, columns)
    notes = [f"{text} The model reads other values as none of these." for text in unknown]
    return [*notes, *_note_values(table, request_values(table, raw, columns), columns)]


def columns_beyond_bins(raw: Columns, columns: Iterable[ColumnSpec]) -> list[str]:
    """Name the columns whose numbers differ, but all count as the same edge of their bins."""
    names = []
    for name, bins in ((each.name, each.bins) for each in columns if each.bins):
        low, high = np.fmin.reduce(raw[name]), np.fmax.reduce(raw[name])
        if low < high and (high <= bins[0] or low >= bins[-1]):
            names.append(name)
    return names


def _lists_ids(column: ColumnSpec) -> bool:
    names = column.categories or ()
    are_numbers = column.other and len(names) > FEW_VALUES and all(map(str.isdecimal, names))
    return bool(column.factors or are_numbers) and not column.num_buckets


def note_unknown_ids(name: str, num_unknown: int, num_rows: int, example: str) -> str:
    """Return the warning about users or items that have no vector of their own."""
    return (
        f"The model was not trained on the {name} of {num_unknown:,} of {num_rows:,} rows, such "
        f"as {example}. It predicts them as for an average {name}."
    )


def _is_out_of_range(values_S: NDArray[Any], column: ColumnSpec) -> NDArray[Any]:
    edges = column.bins or column.years
    assert edges
    low, high = edges[0], edges[-1]
    below = above = RANGE_MARGIN * (high - low)
    if column.years:  # New data is usually later, so a trend that ends there matters at once.
        values_S = as_years(values_S)
        below, above = high - low, EDGE_ROUNDING * np.diff(column.years).min()
    is_out_S: NDArray[Any] = (values_S < low - below) | (values_S > high + above)
    return is_out_S


def _note_values(table: CsvTable, raw: Columns, columns: Sequence[ColumnSpec]) -> list[str]:
    notes = []
    for column in (each for each in columns if each.bins or each.years):
        if len(rows := np.flatnonzero(_is_out_of_range(raw[column.name], column))):
            value = "a date" if column.years else f"{raw[column.name][rows[0]]:.12g}"
            found = f"{value} in {table.row_word} {table.line_numbers[int(rows[0])]}"
            remedy = " For a time series, train with --forecast." if column.years else ""
            notes.append(
                f"The column {column.name} has {found}, which is outside the range of the "
                f"training data. The model does not extrapolate.{remedy}"
            )
    for column in filter(_lists_ids, columns):
        indices_S = category_indices(raw[column.name], column.categories or ())
        if len(rows := np.flatnonzero(indices_S == UNKNOWN)):
            example = locate(table, column.name, rows[0])
            notes.append(note_unknown_ids(column.name, len(rows), len(indices_S), example))
    for column in (each for each in columns if each.kind in ("date", "time")):
        notes += note_missing_times(table, column)
    return notes


def _not_listed(
    table: CsvTable, name: str, rows: NDArray[Any], what: str, listed: Sequence[str]
) -> str:
    cells = table.column(name)
    values = [f"{value!r:.40}" for value in dict.fromkeys(cells[row].strip() for row in rows)]
    return (
        f"The column {name} has {join_some(values, ', ')}, first in {table.row_word} "
        f"{table.line_numbers[rows[0]]}, but its {what} are {join_some(listed, ', ')}."
    )


def encode(
    values: Columns, columns: Sequence[ColumnSpec], tokenize: Tokenize | None = None
) -> NDArray[np.float32]:
    """Return the model's inputs for the result of `read_values`."""
    if is_compact(columns):
        return encode_compact(values, columns, tokenize)
    return _encode_untyped(values, columns)


def _encode_untyped(raw: Columns, columns: Iterable[ColumnSpec]) -> NDArray[np.float32]:
    """Return the features of a job without types. Each column's last one marks a missing value.

    Numbers get the piecewise linear encoding of Gorishniy et al. 2022, On Embeddings for Numerical
    Features in Tabular Deep Learning. Categories are one-hot, and an unknown one is all zeros.

    >>> age = ColumnSpec(name="age", bins=[0, 20, 60])
    >>> job = ColumnSpec(name="job", categories=["a"])
    >>> encode({"age": np.array([30, np.nan]), "job": np.array(["a", ""])}, [age, job]).tolist()
    [[1.0, 0.25, 0.0, 1.0, 0.0], [1.0, 0.25, 1.0, 0.0, 1.0]]
    """
    parts = []
    for column in columns:
        if column.bins:
            edges, values_S = np.array(column.bins), np.asarray(raw[column.name], np.float64)
            is_missing_S = np.isnan(values_S)
            fill = (edges[0] + edges[-1]) / 2 if column.fill is None else column.fill
            values_S = np.where(is_missing_S, fill, values_S).clip(edges[0], edges[-1])
            features_SK = ((values_S[:, None] - edges[:-1]) / np.diff(edges)).clip(0, 1)
        else:
            indices_S = category_indices(raw[column.name], column.categories or ())
            is_missing_S = indices_S == MISSING
            features_SK = indices_S[:, None] == np.arange(len(column.categories or ()))
        parts += [features_SK.astype(np.float32), is_missing_S[:, None]]
    return np.concatenate(parts, axis=1, dtype=np.float32)


def encode_labelled(
    table: CsvTable,
    spec: TableSpec,
    remedy: str,
    checks_range: bool = False,
    tokenize: Tokenize | None = None,
) -> tuple[NDArray[np.float32], NDArray[Any], list[str]]:
    """Return the inputs and targets of the rows that have a label, and warnings.

    `remedy` ends the error for a label that is not one of the classes. With `checks_range`, there
    is a warning for numbers far outside the bins.
    """
    label = {} if spec.classes else {spec.label: Notation(spec.label_unit, spec.label_decimal)}
    raw, notes = read_values(table, spec.inputs, label)
    if checks_range:
        notes += _note_values(table, raw, spec.inputs)
    targets_S: NDArray[Any]
    if spec.classes:
        targets_S = category_indices(table.cells(spec.label), spec.classes, lacks_label)
        if len(rows := np.flatnonzero(targets_S == UNKNOWN)):
            problem = _not_listed(table, spec.label, rows, "classes", spec.classes)
            raise JobError(f"{problem} {remedy}")
        has_label_S = targets_S != MISSING
    else:
        targets_S = raw[spec.label].astype(np.float32)[:, None]
        has_label_S = ~np.isnan(raw[spec.label])
    if not has_label_S.any():
        raise JobError(f"The column {spec.label} is missing in every row. Add the labels.")
    skipped = [table.line_numbers[row] for row in np.flatnonzero(~has_label_S).tolist()]
    text = f"Skipped {len(skipped):,} of {len(table.rows):,} rows because {spec.label} is missing"
    notes += note_lines(text, skipped, table.row_word)
    inputs_SF = encode(raw, spec.inputs, tokenize)
    return inputs_SF[has_label_S] if skipped else inputs_SF, targets_S[has_label_S], notes


def labelled_rows(table: CsvTable, spec: TableSpec) -> NDArray[np.int64]:
    """Return the rows that `encode_labelled` keeps."""
    if spec.classes:
        indices_S = category_indices(table.cells(spec.label), spec.classes, lacks_label)
        return np.flatnonzero(indices_S != MISSING)
    raw, _ = read_values(table, [], {spec.label: Notation(spec.label_unit, spec.label_decimal)})
    return np.flatnonzero(~np.isnan(raw[spec.label]))


def record_cells(table: CsvTable, needs_text: bool = False) -> NDArray[Any]:
    """Return the cells for a user's transform, with one decimal mark.

    With `needs_text`, raise JobError unless some column has text and no numbers.
    """
    columns = {name: [cell.strip() for cell in table.column(name)] for name in table.names}
    kinds = {
        n: {is_number(c) for c in set(cells) if not is_blank(c)} for n, cells in columns.items()
    }
    if needs_text and {False} not in kinds.values():
        raise JobError("The table has no column of text.")
    numbers = numbers_with_gaps(table, [name for name in columns if kinds[name] == {True}])
    for name, values_S in numbers.items():
        pairs = zip(columns[name], values_S.tolist(), strict=True)
        columns[name] = [c if c.isalnum() or np.isnan(v) else repr(v) for c, v in pairs]
    return np.array([*zip(*columns.values(), strict=True)], object)


def as_record(cells: Iterable[str], names: Sequence[str]) -> dict[str, float | str | None]:
    """Return what a transform receives for a row. A code with leading zeros stays text.

    >>> as_record(["39", "clerk", "", "007"], ["age", "job", "hours", "code"])
    {'age': 39.0, 'job': 'clerk', 'hours': None, 'code': '007'}
    """

    def value(cell: str) -> float | str | None:
        is_text = "," in cell or (cell.isdecimal() and len(cell) > 1 and cell.startswith("0"))
        number = None if is_text else readings(cell)[0]
        return cell or None if number is None else number

    return {name: value(cell.strip()) for name, cell in zip(names, cells, strict=True)}
