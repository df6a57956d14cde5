"""Fits the encoding of a table's columns on its training rows, as keys of a job file.

Shape suffixes: S is the number of samples, and V the number of distinct values.
"""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from coterie.config.column_spec import ColumnSpec
from coterie.data.features.column_cells import (
    UNKNOWN,
    category_indices,
    count_cells,
    is_blank,
    lacks_label,
    sample_cells,
    spelling,
    without_marks,
)
from coterie.data.features.column_types import (
    CONSTANT,
    IDENTIFIER,
    TypedColumn,
    has_long_codes,
    ignored,
    infer_types,
    of_words,
)
from coterie.data.features.dates import DAY_S, YEARLESS, as_years, date_part
from coterie.data.features.id_columns import find_ids
from coterie.data.features.leaks import (
    are_unique_integers,
    follows_label,
    is_row_number,
    note_leaks,
)
from coterie.data.features.missing_marks import fit_marks, note_marks
from coterie.data.features.table_split import LabelledRows, Split
from coterie.data.features.tags import find_combination
from coterie.data.features.text_tokens import (
    MAX_TOKENS,
    hash_words,
    longest_texts,
    needs_subwords,
    note_width,
    split_words,
    text_width,
)
from coterie.data.tables.column import Column
from coterie.data.tables.csv_table import CsvTable, find_columns
from coterie.errors import JobError
from coterie.runs.log.event_text import join_some

MAX_BINS = 48
ROWS_PER_BIN = 100
MAX_CATEGORIES = 100
MAX_ID_BYTES = 300_000  # Rarer IDs are hashed, because the size of a job file is limited.
ID_INDENT_BYTES = 9
NUM_FACTORS = 16
MIN_CATEGORY_ROWS = 2
MAX_FEATURES = 4000  # Wide tables get fewer bins and categories, to keep the job file small.
MAX_COLUMNS = 4000
MAX_CLASSES = 20_000  # Evaluation holds a logit of each class for each held-out row.
MAX_NUMERIC_CLASSES = 20
MAX_CATEGORY_CHARS = 100
MIN_LONG_CODE = 1e7  # Ten digits may start with zeros.
OUTLIER_IQRS = 3  # An outlier lies this many interquartile ranges beyond the nearer quartile.
MIN_WORD_LIMIT = 512  # New texts may be much longer than those of the training data.
BUCKETS_PER_VALUE = 8
MIN_BUCKETS = 1 << 10
MAX_BUCKETS = 1 << 16
# A part of a date is used only if the training data covers its cycle.
MIN_SPAN_DAYS = {"month": 330, "day": 90, "weekday": 6, "hour": 0, "minute": 0}
MAX_MINUTES = 12  # More distinct minutes than in a timetable are noise.
_ID_NAME = re.compile(r"(?i:(.*[\W_])?(id|index)|__index_level_\d+__|unnamed: 0)|.*[a-z](Id|ID)")


@dataclass(frozen=True)
class SchemaOptions:
    """Options for parsing a table and choosing its columns' types and text encoder."""

    date_order: str | None = None
    model: str = ""
    encoding: str = ""
    missing: Sequence[str] = ()
    finds_ids: bool = True  # A federated job goes to its guests, so it must not list IDs.
    text: str = ""  # a column that is read as text, whatever it holds
    max_tokens: int | None = None
    categorical: Sequence[str] = ()  # columns that are never read as numbers or dates
    inherited: Sequence[ColumnSpec] = ()  # the inputs of the run from which the job starts

    @property
    def marks(self) -> list[str]:
        """The marks for missing values that are not blank."""
        return [mark for mark in self.missing if mark.strip()]

    def categorical_among(self, names: Sequence[str]) -> list[str]:
        """Return the columns of a table that are not searched for numbers or dates."""
        if self.inherited:
            parsed = {spelling(c.name) for c in self.inherited if c.bins or c.parts is not None}
            return [name for name in names if spelling(name) not in parsed]
        named = [*self.categorical, *filter(None, [self.text])]
        return [names[place] for place in find_columns(names, named)]


@dataclass(frozen=True)
class FittedTable:
    """The fitted keys of a table task, and what the user should know about them."""

    keys: dict[str, Any]
    num_train: int
    num_test: int
    notes: list[str]
    reasons: dict[str, str]  # why each ignored column is ignored
    split: Split
    labelled: LabelledRows


def fit_table(
    table: CsvTable,
    label: str,
    is_classification: bool | None = None,
    split: Split | None = None,
    unused: str = "",
    schema: SchemaOptions = SchemaOptions(),
) -> FittedTable:
    """Choose the type of each column, and fit its encoding without the held-out rows.

    The column `unused` serves only to split the rows.
    """
    missing = schema.marks
    if len(table.names) > MAX_COLUMNS:
        raise JobError(
            f"The table has {len(table.names):,} columns, and the limit is {MAX_COLUMNS:,}. "
            "Remove some, or write your own dataset: coterie init"
        )
    table = without_marks(table, {name: missing for name in table.names if name != unused})
    categorical = schema.categorical_among(table.names)
    marks = _fit_marks(table, label, is_classification, unused)
    table = without_marks(table, marks)
    used = table.select([name for name in table.names if name != unused]) if unused else table
    inputs, notes = infer_types(used, label, is_classification, schema.date_order, categorical)
    target = inputs.pop(label)
    if schema.text:
        inputs[schema.text] = TypedColumn({"type": "text"}, table.cells(schema.text))
    notes += note_marks(marks)
    keys, targets_S, rows_S = _read_label(table, label, target, is_classification, notes)
    keys |= {"label_missing": marks[label]} if label in marks else {}
    keys |= {"missing": [*missing]} if missing else {}
    for name, column in inputs.items():
        is_plain = column.keys["type"] == "number" and "unit" not in column.keys
        if is_plain and _is_identifier(name, column.values):
            inputs[name] = ignored(IDENTIFIER)
        elif (
            is_plain
            and np.fmin.reduce(column.values) >= MIN_LONG_CODE
            and has_long_codes(table.cells(name))
            and not follows_label(column.values[rows_S], targets_S[rows_S])
        ):
            inputs[name] = of_words(table.cells(name))
        if name in marks:
            inputs[name] = replace(inputs[name], keys={**inputs[name].keys, "missing": marks[name]})
    labelled = LabelledRows(table, (), rows_S, targets_S[rows_S])
    fitted, is_held_S = _split_and_fit(inputs, labelled, split or Split())
    if schema.finds_ids and (ids := _type_ids(inputs, fitted, is_held_S, targets_S, notes)):
        inputs |= ids
        fitted, is_held_S = _split_and_fit(inputs, labelled, fitted.split)
    train_S = rows_S[~is_held_S]
    labelled = fitted.labelled
    if "classes" not in keys:
        keys |= fit_label(targets_S[train_S], label)
    notes += [*fitted.notes, *labelled.describe(fitted.split, is_held_S)]
    examined = _examined_rows(fitted, is_held_S)
    notes += note_leaks(
        {name: inputs[name] for name in labelled.inputs}, label, targets_S, examined
    )
    return replace(fitted, keys={"label": label, **keys, **fitted.keys}, notes=notes)


def _examined_rows(fitted: FittedTable, is_held_S: NDArray[Any]) -> NDArray[Any]:
    """Return the training rows without duplicates."""
    is_copy_S = fitted.split.kind != "random" and fitted.labelled.is_repeat_S
    return np.asarray(fitted.labelled.rows_S[~(is_held_S | is_copy_S)])


def _type_ids(
    inputs: dict[str, TypedColumn],
    fitted: FittedTable,
    is_held_S: NDArray[Any],
    targets_S: NDArray[Any],
    notes: list[str],
) -> dict[str, TypedColumn]:
    """Make ID columns categorical, and use matrix factorisation if there are several."""
    rows = fitted.labelled
    used = {name: inputs[name] for name in rows.inputs}
    train = _examined_rows(fitted, is_held_S)
    ids, decisions = find_ids(used, targets_S, train, rows.rows_S[is_held_S])
    notes += decisions
    keys: dict[str, Any] = {"type": "category"}
    # Texts would overfit at the learning rate that factors need.
    if len(ids) > 1 and all(column.keys["type"] != "text" for column in used.values()):
        keys["factors"] = NUM_FACTORS
    marks = {name: {k: v for k, v in used[name].keys.items() if k == "missing"} for name in ids}
    return {name: TypedColumn(keys | marks[name], rows.table.cells(name)) for name in ids}


def _fit_marks(
    table: CsvTable, label: str, is_classification: bool | None, unused: str
) -> dict[str, list[str]]:
    """Return the marks for missing values that the data shows. In a label, a word is no mark."""
    skipped = {unused}
    if is_classification or len(table.cells(label).distinct[0]) <= MAX_NUMERIC_CLASSES:
        skipped.add(label)
    return fit_marks(table, [name for name in table.names if name not in skipped], label)


def _split_and_fit(
    inputs: dict[str, TypedColumn], labelled: LabelledRows, wanted: Split
) -> tuple[FittedTable, NDArray[np.bool_]]:
    """Fit the columns on the training rows, and return which rows are held out."""
    values = {name: each.values for name, each in inputs.items() if not each.reason}
    labelled = replace(labelled, inputs=[*values], values=values)
    split = labelled.fit_split(wanted, any(each.keys["type"] == "text" for each in inputs.values()))
    is_held_S = labelled.held_out(split)
    notes = list[str]()
    columns, reasons = fit_columns(inputs, labelled.rows_S[~is_held_S], notes)
    if reasons.keys() & labelled.inputs:  # Without these columns, more rows may be duplicates.
        labelled = replace(labelled, inputs=[name for name in inputs if name not in reasons])
        if (labelled.held_out(split) != is_held_S).any():
            return _split_and_fit(
                inputs | {n: ignored(r) for n, r in reasons.items()}, labelled, wanted
            )
    sizes = int((~is_held_S).sum()), int(is_held_S.sum())
    return FittedTable({"columns": columns}, *sizes, notes, reasons, split, labelled), is_held_S


def _read_label(
    table: CsvTable,
    label: str,
    target: TypedColumn,
    is_classification: bool | None,
    notes: list[str],
) -> tuple[dict[str, Any], NDArray[Any], NDArray[Any]]:
    """Return the label's job keys, each row's target, and the indices of the labelled rows."""
    if target.keys["type"] != "number":
        notes += _check_tags(table.cells(label), label, is_allowed=bool(is_classification))
    if is_classification is None:
        is_classification = target.keys["type"] != "number" or _are_classes(target.values)
    if is_classification:
        classes = _fit_classes(table.cells(label), label, notes)
        targets_S = category_indices(table.cells(label), classes, lacks_label)
        return {"classes": classes}, targets_S, np.flatnonzero(targets_S >= 0)
    if not len(rows_S := np.flatnonzero(~np.isnan(target.values))):
        raise JobError(f"The column {label} has no values, so it cannot be learned. Check --label.")
    keys = {f"label_{key}": value for key, value in target.keys.items() if key != "type"}
    return keys, target.values, rows_S


def _check_tags(cells: Column, label: str, is_allowed: bool) -> list[str]:
    values = sorted({cell.strip() for cell in cells.distinct[0][:MAX_CLASSES]})
    if (example := find_combination(values)) is None:
        return []
    problem = f"The column {label} lists several labels in a cell, such as {example!r:.60}"
    if is_allowed:
        return [f"{problem}. Each combination is one class."]
    raise JobError(
        f"{problem}, but a table's model predicts one class for each row. Train one model for "
        "each label on a column of yes and no, or pass --objective classification to make each "
        "combination a class."
    )


def _are_classes(values_S: NDArray[Any]) -> bool:
    """Check whether a numeric label has a few whole values that repeat."""
    values_S = values_S[~np.isnan(values_S)]
    num_distinct = len(np.unique(values_S))
    is_few = num_distinct <= min(MAX_NUMERIC_CLASSES, max(2, len(values_S) // 4))
    return is_few and bool((values_S == values_S.round()).all())


def _merge_spellings(counts: Counter[str], name: str, notes: list[str]) -> Counter[str]:
    """Count each cell under the most frequent of the spellings that mean the same."""
    main = dict[str, str]()
    totals = Counter[str]()
    found = {
        cell: main.setdefault(spelling(cell), cell.strip()) for cell, _ in counts.most_common()
    }
    if len(main) == 1:  # The spelling is all that differs, as in the genotypes AA, Aa and aa.
        found = {cell: cell.strip() for cell in counts}
    if merged := [cell for cell, other in found.items() if cell.strip() != other]:
        notes.append(
            f"Values of {name} that differ only in case or format count as one, such as "
            f"{merged[0].strip()!r:.40} and {found[merged[0]]!r:.40}. To keep them apart, "
            "list both in the job file."
        )
    for cell, num in counts.items():
        totals[found[cell]] += num
    return totals


def _fit_classes(cells: Column, label: str, notes: list[str]) -> list[str]:
    present = Counter({cell: n for cell, n in count_cells(cells).items() if not lacks_label(cell)})
    counts = _merge_spellings(present, label, notes)
    classes = sorted(counts)
    if len(classes) < 2:
        found = f"only the value {classes[0]!r:.60}" if classes else "no values"
        raise JobError(f"The column {label} has {found}, so it cannot be learned. Check --label.")
    if len(classes) > max(MAX_NUMERIC_CLASSES, counts.total() // 2):
        raise JobError(
            f"The column {label} has {len(classes):,} different values in {counts.total():,} "
            f"rows, such as {classes[0]!r:.40}, which is too many for classes: they need two "
            "rows each on average. Check --label, or add rows."
        )
    if len(classes) > MAX_CLASSES:
        raise JobError(
            f"The column {label} has {len(classes):,} classes, and the limit is {MAX_CLASSES:,}. "
            "Merge the rare ones, or write your own task: coterie init"
        )
    if rare := [f"{name!r:.40}" for name in classes if counts[name] == 1]:
        notes.append(
            f"Check the spelling of classes that occur only once: {join_some(rare, ', ')}."
        )
    return sorted(classes, key=float) if all(map(str.isdecimal, classes)) else classes


def fit_label(values_S: NDArray[Any], label: str) -> dict[str, Any]:
    """Return the keys that standardise a numeric label."""
    if values_S.min() == values_S.max():
        raise JobError(f"The column {label} is constant, so it cannot be learned. Check --label.")
    mean, std = float(values_S.mean()), float(values_S.std())
    return {"label_mean": _rounded(mean, std), "label_std": _rounded(std, std)}


def _rounded(value: float, scale: float) -> float:
    """Round a value to four significant digits of `scale`, so that the job file is readable."""
    rounded = round(float(value), 3 - int(np.floor(np.log10(scale))))
    return int(rounded) if rounded.is_integer() and abs(rounded) < 2**53 else rounded


def fit_columns(
    inputs: dict[str, TypedColumn], train_S: NDArray[Any], notes: list[str]
) -> tuple[list[dict[str, Any]], dict[str, str]]:
    """Return the keys of each column, and the reason for each one that is ignored."""
    budget = max(2, MAX_FEATURES // max(1, len(inputs)))
    num_texts = sum(len(each.values) for each in inputs.values() if each.keys["type"] == "text")
    columns = []
    reasons = {}
    for name, column in inputs.items():
        match column.keys["type"]:
            case "number":
                fitted = _fit_bins(column.values[train_S], budget)
            case "category" if "factors" in column.keys:
                limit_bytes = MAX_ID_BYTES // sum("factors" in c.keys for c in inputs.values())
                fitted = _fit_ids(column.values, name, train_S, limit_bytes, notes)
            case "category":
                fitted = _fit_categories(column.values, name, train_S, budget, notes)
            case "date" | "time" as kind:
                has_year = column.keys.get("order") != YEARLESS
                fitted = _fit_dates(column.values[train_S], kind == "date", has_year, budget)
            case "text":
                fitted = _fit_text(column.values.take(train_S), name, num_texts, notes)
            case _:
                fitted = column.reason
        if isinstance(fitted, str):
            reasons[name] = fitted
        keys = {"type": "ignored"} if isinstance(fitted, str) else column.keys | fitted
        columns.append({"name": name, **keys})
    if len(reasons) == len(columns):
        found = join_some([f"{n} is ignored because {r}" for n, r in reasons.items()], "; ")
        raise JobError(f"The table has no usable input column{found and ': '}{found}. Add one.")
    return columns, reasons


def _fit_dates(
    seconds_S: NDArray[Any], has_trend: bool, has_year: bool, budget: int
) -> dict[str, Any] | str:
    """Return the parts of a date that vary and the bins of its trend, or why it is ignored."""
    seconds_V = np.unique(seconds_S[~np.isnan(seconds_S)])
    if len(seconds_V) < 2:
        is_optional = len(seconds_V) and np.isnan(seconds_S).any()  # Its presence may matter.
        return {"parts": ["hour"]} if is_optional else CONSTANT
    covered = [part for part, days in MIN_SPAN_DAYS.items() if np.ptp(seconds_V) >= days * DAY_S]
    sizes = {part: np.count_nonzero(np.bincount(date_part(seconds_V, part))) for part in covered}
    if sizes["minute"] > MAX_MINUTES and sizes["hour"] > 2:
        del sizes["minute"]
    parts = [part for part, size in sizes.items() if size > 1 and (has_year or part != "weekday")]
    if has_trend and isinstance(trend := _fit_bins(as_years(seconds_S), budget), dict):
        return {"parts": parts, "years": trend["bins"]}
    return {"parts": parts} if parts else CONSTANT


def _fit_text(cells: Column, name: str, num_texts: int, notes: list[str]) -> dict[str, Any] | str:
    """Return the sizes of a text's encoding, estimated from a sample, or why it is ignored."""
    if not (sample := sample_cells(cells)):
        return CONSTANT
    subwords = needs_subwords(sample)
    texts = [split_words(cell, subwords) for cell in sample]
    lengths = [len(words) for words in texts]
    longest = max(len(hash_words(each, 1, MAX_TOKENS, subwords)) for each in longest_texts(cells))
    limit = _power_of_two(max(longest, *lengths), MIN_WORD_LIMIT, MAX_TOKENS)
    width = text_width(lengths, num_texts, limit)
    notes += note_width(name, width, limit)
    # By Heaps' law, a vocabulary grows with about the square root of the amount of text.
    num_words = len({word for words in texts for word in words}) * (len(cells) / len(texts)) ** 0.5
    return {
        "buckets": _power_of_two(BUCKETS_PER_VALUE * num_words, MIN_BUCKETS, MAX_BUCKETS),
        "max_tokens": width,
        **({"subwords": True} if subwords else {}),
    }


def _power_of_two(wanted: float, low: int, high: int) -> int:
    return min(high, max(low, 1 << int(wanted).bit_length()))


def _is_identifier(name: str, values_S: NDArray[Any]) -> bool:
    """Check whether a column numbers the rows. In a sorted file, it would reveal the label."""
    return are_unique_integers(values_S) if _ID_NAME.fullmatch(name) else is_row_number(values_S)


def _fit_bins(values_S: NDArray[Any], budget: int) -> dict[str, Any] | str:
    """Return the bins of a numeric column, or the reason to leave it out."""
    present_S = values_S[~np.isnan(values_S)]
    values_V, counts_V = np.unique(present_S, return_counts=True)
    if len(values_V) == 1 and len(present_S) < len(values_S):  # Its presence may still matter.
        return {"bins": sorted([float(values_V[0]), float(-values_V[0]) or 1.0])}
    if len(values_V) < 2:
        return CONSTANT
    num_bins = max(1, min(MAX_BINS, budget - 1, len(present_S) // ROWS_PER_BIN))
    # With plain quantiles, a dominant value such as 0 would take up nearly all edges.
    weights_V = np.sqrt(counts_V).cumsum()
    places = np.searchsorted(weights_V, np.linspace(0, weights_V[-1], num_bins + 1)[1:-1])
    edges = values_V[np.unique([0, *places, len(values_V) - 1])]
    if len(edges) + 2 <= budget:
        edges = _separate_outliers(edges, values_V)
    scale = float(np.diff(edges).min())
    bins = [_rounded(edge, scale) for edge in edges]
    return {"bins": bins, "fill": _rounded(np.median(present_S), scale)}


def _separate_outliers(edges: NDArray[Any], values_V: NDArray[Any]) -> NDArray[Any]:
    """Give outliers their own bins, since the other values of their bin would look all alike.

    >>> _separate_outliers(np.array([1, 999]), np.array([1, 2, 3, 4, 5, 999])).tolist()
    [1, 5, 999]
    """
    low, high = np.quantile(values_V, [0.25, 0.75])
    reach = OUTLIER_IQRS * (high - low)
    usual = values_V[(values_V >= low - reach) & (values_V <= high + reach)]
    return np.union1d(edges, usual[[0, -1]])


def _fit_ids(
    cells: Column, name: str, train_S: NDArray[Any], limit_bytes: int, notes: list[str]
) -> dict[str, Any]:
    present = Counter({c: n for c, n in count_cells(cells, train_S).items() if not is_blank(c)})
    counts = _merge_spellings(present, name, notes)
    ids = [value for value, _ in counts.most_common()]
    ends_bytes = np.cumsum([len(json.dumps(value)) + ID_INDENT_BYTES for value in ids])
    listed = sorted(ids[: ends_bytes.searchsorted(limit_bytes)])
    keys: dict[str, Any] = {"other": True}
    if num_hashed := len(ids) - len(listed):
        keys = {"buckets": _power_of_two(2 * num_hashed, 64, 4 * MAX_BUCKETS)}
    return keys | {"categories": listed}


def _fit_categories(
    cells: Column, name: str, train_S: NDArray[Any], budget: int, notes: list[str]
) -> dict[str, Any] | str:
    """Return a column's frequent values and buckets for the others, or why it is ignored."""
    # Several markers, such as "None" and an empty cell, may mean different things.
    has_many_markers = len({spelling(cell) for cell in cells.distinct[0] if is_blank(cell)}) > 1
    is_absent: Callable[[str], bool] = (lambda c: not c.strip()) if has_many_markers else is_blank
    present = Counter({c: n for c, n in count_cells(cells, train_S).items() if not is_absent(c)})
    counts = _merge_spellings(present, name, notes)
    if len(counts) + (counts.total() < len(train_S)) < 2:
        return CONSTANT
    repeated = [value for value, num in counts.most_common() if num >= MIN_CATEGORY_ROWS]
    short = [value for value in repeated if len(value) <= MAX_CATEGORY_CHARS]
    categories = sorted(short[: min(MAX_CATEGORIES, budget)])
    keys: dict[str, Any] = {"categories": categories} if categories else {}
    if len(categories) < len(repeated) or not categories:
        num_buckets = _power_of_two(BUCKETS_PER_VALUE * len(counts), 64, 4 * MAX_BUCKETS)
        return {"buckets": num_buckets, **keys}
    has_other = UNKNOWN in category_indices(cells.distinct[0], categories)
    return {**keys, "other": True} if has_other else keys
