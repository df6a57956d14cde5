"""Converts the cells of a table to a model's inputs and targets, as the job declares.

The encoding of a record depends only on that record and the job, which record-level privacy needs.

Shape suffixes: S is the number of samples, C of columns, F of features, and K of bins.
"""

from __future__ import annotations

import unicodedata
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import lru_cache
from typing import Any

import numpy as np
from numpy.typing import NDArray

from coterie.config.column_spec import ColumnSpec
from coterie.config.table_spec import TableSpec
from coterie.data.arrays import TensorSpec, as_objects
from coterie.data.csv_table import CsvTable, is_missing, is_number, note_lines, readings
from coterie.errors import JobError
from coterie.runs.log.event_text import join_some

Columns = Mapping[str, NDArray[Any]]  # numbers with NaN for missing values, or texts
MISSING, UNKNOWN = -1, -2  # in place of the index of a category
# These mark missing inputs, but as labels they are more often classes.
CLASS_WORDS = ("none", "-")
RECORD_INPUT = "cells"
RANGE_MARGIN = 0.1  # New data often exceeds the range of the bins by less than this fraction of it.


def spelling(name: str) -> str:
    """Return a form of a name that ignores case, spacing and the format of numbers.

    >>> spelling(" New  York"), spelling("7,0")
    ('new york', '7.0')
    """
    with suppress(ValueError):
        # Longer codes would collide, and so would 1_12 and 11_2, which Python reads as 112.
        if "_" not in name and abs(number := float(name.replace(",", "."))) < 2**53:
            return repr(number)
    return unicodedata.normalize("NFKC", " ".join(name.split()).casefold())


def is_blank(cell: str) -> bool:
    """Check whether a cell is empty or holds a marker for a missing value."""
    return not cell.strip() or (is_missing(cell) and "inf" not in cell.lower())


def lacks_label(cell: str) -> bool:
    """Check whether a cell that should hold a class is missing."""
    return is_blank(cell) and cell.strip().lower() not in CLASS_WORDS


@lru_cache(maxsize=4096)
def _index_of(categories: tuple[str, ...]) -> Callable[[str], int | None]:
    exact = {name: index for index, name in enumerate(categories)}
    counts = Counter(map(spelling, categories))
    similar = {key: n for name, n in exact.items() if counts[key := spelling(name)] == 1}
    return lambda cell: (
        exact[name] if (name := cell.strip()) in exact else similar.get(spelling(cell))
    )


def category_indices(
    cells: Sequence[str], categories: Sequence[str], is_absent: Callable[[str], bool] = is_blank
) -> NDArray[np.int64]:
    """Return the index of each cell's category, or else `MISSING` or `UNKNOWN`.

    >>> category_indices(["B", "?", "c", "None"], ["a", "b", "none"])
    array([ 1, -1, -2,  2])
    """
    index_of, indices = _index_of(tuple(categories)), {}
    for cell in set(cells):
        index = index_of(cell)
        indices[cell] = index if index is not None else MISSING if is_absent(cell) else UNKNOWN
    return np.array([indices[cell] for cell in cells], np.int64)


def map_cells(cells: Sequence[str], mapping: Mapping[str, str | None]) -> list[str]:
    """Replace the cells that `mapping` lists. None stands for an empty cell.

    >>> map_cells(["m", "-999.0", "x"], {"M": "male", "-999": None})
    ['male', '', 'x']
    """
    values, indices_S = [*mapping.values()], category_indices(cells, [*mapping])
    return [c if n < 0 else values[n] or "" for c, n in zip(cells, indices_S, strict=True)]


def map_values(table: CsvTable, mappings: Mapping[str, Mapping[str, str | None]]) -> CsvTable:
    """Apply a mapping of values to each of these columns."""
    if not mappings:
        return table
    columns = (map_cells(table.column(name), mappings.get(name, {})) for name in table.names)
    return replace(table, rows=tuple(zip(*columns, strict=True)))


def numbers_with_gaps(table: CsvTable, names: Sequence[str]) -> tuple[Columns, list[str]]:
    """Return the named columns as numbers with NaN for missing values, and warnings."""
    if not names:
        return {}, []
    table = table.select(names)
    blanks = set(filter(is_blank, {cell for row in table.rows for cell in row}))
    is_gap_SC = np.array([[cell in blanks for cell in row] for row in table.rows])
    if blanks:
        rows = tuple(tuple(["0" if cell in blanks else cell for cell in r]) for r in table.rows)
        table = replace(table, rows=rows)
    numbers_SC = np.where(is_gap_SC, np.nan, table.numbers())
    return dict(zip(names, numbers_SC.T, strict=True)), table.number_notes()


def input_specs(columns: Iterable[ColumnSpec]) -> tuple[TensorSpec, ...]:
    """Describe the raw inputs of a table's model, with one input for each column."""
    return tuple(
        TensorSpec(c.name, "FP64", (-1,)) if c.bins else TensorSpec(c.name, "BYTES", (-1,), "text")
        for c in columns
    )


def known_values(columns: Iterable[ColumnSpec], classes: Sequence[str] | None = None) -> list[str]:
    """Return all declared categories and classes."""
    return [*(name for column in columns for name in column.categories or ()), *(classes or ())]


def read_columns(
    table: CsvTable, columns: Sequence[ColumnSpec], numeric_label: str = ""
) -> tuple[dict[str, NDArray[Any]], list[str]]:
    """Return the raw input for each column and warnings, or raise JobError for a wrong number."""
    numeric = [*(column.name for column in columns if column.bins), *filter(None, [numeric_label])]
    numbers, notes = numbers_with_gaps(table, numeric)
    texts = {c.name: as_objects(table.column(c.name)) for c in columns if c.categories}
    found = {**numbers, **texts}
    return {name: found[name] for name in table.names if name in found}, notes


def unknown_categories(table: CsvTable, columns: Iterable[ColumnSpec]) -> list[str]:
    """Describe the undeclared values of each column that does not expect any."""
    found = []
    for column in (each for each in columns if each.categories and not each.other):
        cells, categories = table.column(column.name), column.categories or ()
        if len(rows := np.flatnonzero(category_indices(cells, categories) == UNKNOWN)):
            found.append(_not_listed(table, column.name, rows, "categories", categories))
    return found


def unfamiliar_values(table: CsvTable, raw: Columns, columns: Sequence[ColumnSpec]) -> list[str]:
    """Warn about the categories of `table` and the numbers of `raw` that the encoding loses."""
    unknown = unknown_categories(table, columns)
    notes = [f"{text} The model reads other values as none of these." for text in unknown]
    return [*notes, *_clipped_numbers(table, raw, columns)]


def _clipped_numbers(table: CsvTable, raw: Columns, columns: Sequence[ColumnSpec]) -> list[str]:
    notes = []
    for name, (low, *_, high) in ((each.name, each.bins) for each in columns if each.bins):
        values_S, margin = raw[name], RANGE_MARGIN * (high - low)
        if len(rows := np.flatnonzero((values_S < low - margin) | (values_S > high + margin))):
            notes.append(
                f"The column {name} has {values_S[rows[0]]:.12g} in {table.row_word} "
                f"{table.line_numbers[rows[0]]}, but its bins range from {low:.12g} to "
                f"{high:.12g}. The model reads numbers outside this range as its nearest edge."
            )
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


def encode(raw: Columns, columns: Iterable[ColumnSpec]) -> NDArray[np.float32]:
    """Return the model's inputs. The last feature of each column marks a missing value.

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
            indices_S = category_indices([*raw[column.name]], column.categories or ())
            is_missing_S = indices_S == MISSING
            features_SK = indices_S[:, None] == np.arange(column.num_features - 1)
        parts += [features_SK.astype(np.float32), is_missing_S[:, None]]
    return np.concatenate(parts, axis=1, dtype=np.float32)


def encode_labelled(
    table: CsvTable, spec: TableSpec, remedy: str, checks_range: bool = False
) -> tuple[NDArray[np.float32], NDArray[Any], list[str]]:
    """Return the inputs and targets of the rows that have a label, and warnings.

    `remedy` ends the error for a label that is not one of the classes. With `checks_range`, there
    is a warning for numbers far outside the bins.
    """
    raw, notes = read_columns(table, spec.columns, "" if spec.classes else spec.label)
    if checks_range:
        notes += _clipped_numbers(table, raw, spec.columns)
    targets_S: NDArray[Any]
    if spec.classes:
        targets_S = category_indices(table.column(spec.label), spec.classes, lacks_label)
        if len(rows := np.flatnonzero(targets_S == UNKNOWN)):
            problem = _not_listed(table, spec.label, rows, "classes", spec.classes)
            raise JobError(f"{problem} {remedy}")
        has_label_S = targets_S != MISSING
    else:
        targets_S = raw[spec.label].astype(np.float32)[:, None]
        has_label_S = ~np.isnan(raw[spec.label])
    if not has_label_S.any():
        raise JobError(f"The column {spec.label} is missing in every row. Add the labels.")
    skipped = [table.line_numbers[row] for row in np.flatnonzero(~has_label_S)]
    text = f"Skipped {len(skipped):,} of {len(table.rows):,} rows because {spec.label} is missing"
    notes += note_lines(text, skipped, table.row_word)
    return encode(raw, spec.columns)[has_label_S], targets_S[has_label_S], notes


def record_cells(table: CsvTable, needs_text: bool = False) -> tuple[NDArray[Any], list[str]]:
    """Return the cells for a user's transform, with one decimal mark, and warnings.

    With `needs_text`, raise JobError unless some column has text and no numbers.
    """
    columns = {name: [cell.strip() for cell in table.column(name)] for name in table.names}
    kinds = {
        n: {is_number(c) for c in set(cells) if not is_blank(c)} for n, cells in columns.items()
    }
    if needs_text and {False} not in kinds.values():
        raise JobError("The table has no column of text.")
    numbers, notes = numbers_with_gaps(table, [name for name in columns if kinds[name] == {True}])
    for name, values_S in numbers.items():
        pairs = zip(columns[name], values_S.tolist(), strict=True)
        columns[name] = [c if c.isalnum() or np.isnan(v) else repr(v) for c, v in pairs]
    return np.array([*zip(*columns.values(), strict=True)], object), notes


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
