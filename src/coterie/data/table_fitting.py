"""Fits the encoding of a table's columns on its training rows, as keys of a job file.

Shape suffixes: S is the number of samples, and V the number of distinct values.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from coterie.data.csv_table import CsvTable, is_number, list_columns
from coterie.data.split import choose_held_out
from coterie.data.table_encoding import (
    UNKNOWN,
    category_indices,
    is_blank,
    lacks_label,
    numbers_with_gaps,
    spelling,
)
from coterie.errors import JobError
from coterie.runs.log.event_text import join_some

HOLDOUT = 0.2
MAX_BINS, ROWS_PER_BIN = 48, 100
MAX_CATEGORIES, MIN_CATEGORY_ROWS = 100, 2
MAX_FEATURES = 4000  # Wide tables get fewer bins and categories, to keep the job file small.
MAX_COLUMNS = 4000
MAX_CLASSES, MAX_NUMERIC_CLASSES = 1000, 20
MAX_CATEGORY_CHARS = 100
MAX_WRONG_SHARE = 0.1  # Up to this share of words among numbers are taken for mistakes.
OUTLIER_IQRS = 3  # An outlier lies this many interquartile ranges beyond the nearer quartile.
CONSTANT = "they are constant or empty"
_AMOUNT = re.compile(r"-?([$€£¥₹])?\s?-?\d[\d.,\s]*([%$€£¥₹°]|\s[^\W\d]{1,6})?")
_ID_NAME = re.compile(r"(?i:(.*[\W_])?(id|index)|__index_level_\d+__|unnamed: 0)|.*[a-z](Id|ID)")


@dataclass(frozen=True)
class FittedTable:
    """The fitted keys of a table task, and what the user should know about them."""

    keys: dict[str, Any]
    num_train: int
    num_test: int
    notes: list[str]


def fit_table(table: CsvTable, label: str, is_classification: bool | None = None) -> FittedTable:
    """Choose the type of each column, and fit its encoding without the held-out rows."""
    if len(table.names) > MAX_COLUMNS:
        raise JobError(
            f"The table has {len(table.names):,} columns, and the limit is {MAX_COLUMNS:,}. "
            "Remove some, or write your own dataset: coterie init"
        )
    notes: list[str] = []
    may_be_numeric = [name for name in table.names if name != label or not is_classification]
    numeric = [name for name in may_be_numeric if _is_numeric(table, name, name == label, notes)]
    if is_classification is False and label not in numeric:
        numbers_with_gaps(table, [label])  # This raises the error for the first word.
        raise JobError(f"The column {label} has no values, so it cannot be learned. Check --label.")
    numbers, _ = numbers_with_gaps(table, numeric)
    if is_classification is None:
        is_classification = label not in numbers or _are_classes(numbers[label])
    if is_classification:
        classes = _fit_classes(table.column(label), label, notes)
        targets_S = category_indices(table.column(label), classes, lacks_label)
        rows_S = np.flatnonzero(targets_S >= 0)
    else:
        targets_S = numbers[label]
        rows_S = np.flatnonzero(~np.isnan(targets_S))
    train_S = rows_S[~choose_held_out(targets_S[rows_S], HOLDOUT)]
    keys = {"classes": classes} if is_classification else _fit_label(targets_S[train_S], label)
    inputs = {name: numbers.get(name) for name in table.names if name != label}
    columns = _fit_columns(table, inputs, train_S, notes)
    keys = {"label": label, **keys, "columns": columns}
    return FittedTable(keys, len(train_S), len(rows_S) - len(train_S), notes)


def _is_numeric(table: CsvTable, name: str, is_label: bool, notes: list[str]) -> bool:
    """Check whether a column holds numbers, or raise JobError if it has a few words among many."""
    counts = Counter(table.column(name))
    is_absent = lacks_label if is_label and len(counts) <= MAX_NUMERIC_CLASSES else is_blank
    values = [cell for cell in counts if not is_absent(cell)]
    words = [cell for cell in values if not is_number(cell)]
    num_cells, num_words = (sum(counts[cell] for cell in each) for each in (values, words))
    if len(words) > MAX_NUMERIC_CLASSES and all(map(_has_unit, words)):
        problem = f"The column {name} has numbers with a unit, such as {words[0].strip()!r:.40}."
        if is_label:
            raise JobError(
                f"{problem} Save them without the unit, or pass --objective classification if "
                "they are classes."
            )
        notes.append(f"{problem} They are read as text, unless you save them without the unit.")
        return False
    if not words or 2 * num_words >= num_cells:
        return bool(values) and not words
    line = table.line_numbers[table.column(name).index(words[0])]
    found = f"{words[0].strip()!r:.60} in {table.row_word} {line}"
    has_many_numbers = len(values) - len(words) > MAX_NUMERIC_CLASSES
    if num_words == 1 or (has_many_numbers and num_words <= MAX_WRONG_SHARE * num_cells):
        raise JobError(
            f"The column {name} holds numbers, but has {found}. Correct the value or leave the "
            "cell empty" + ("." if is_label else ", or leave the column out with --ignore.")
        )
    notes.append(f"The column {name} is read as text, because it has values such as {found}.")
    return False


def _has_unit(cell: str) -> bool:
    """Check whether a cell is a number with a currency or another unit.

    >>> [_has_unit(cell) for cell in ("$1,200", "3.5 kg", "31.12.2020", "12B")]
    [True, True, False, False]
    """
    match = _AMOUNT.fullmatch(cell.strip())
    return bool(match and (match[1] or match[2]))


def _are_classes(values_S: NDArray[Any]) -> bool:
    """Check whether a numeric label has a few whole values that repeat."""
    values_S = values_S[~np.isnan(values_S)]
    num_distinct = len(np.unique(values_S))
    is_few = num_distinct <= min(MAX_NUMERIC_CLASSES, max(2, len(values_S) // 4))
    return is_few and bool((values_S == values_S.round()).all())


def _main_spellings(cells: Iterable[str], name: str, notes: list[str]) -> dict[str, str]:
    """Map each cell to the most frequent of the spellings that mean the same."""
    counts, main = Counter(cells), dict[str, str]()
    found = {
        cell: main.setdefault(spelling(cell), cell.strip()) for cell, _ in counts.most_common()
    }
    if len(main) == 1:  # The spelling is all that differs, as in the genotypes AA, Aa and aa.
        return {cell: cell.strip() for cell in counts}
    if merged := [cell for cell, other in found.items() if cell.strip() != other]:
        notes.append(
            f"Values of {name} that differ only in case or format count as one, such as "
            f"{merged[0].strip()!r:.40} and {found[merged[0]]!r:.40}. To keep them apart, "
            "list both in the job file."
        )
    return found


def _fit_classes(cells: Sequence[str], label: str, notes: list[str]) -> list[str]:
    labels = [cell for cell in cells if not lacks_label(cell)]
    main = _main_spellings(labels, label, notes)
    counts = Counter(main[cell] for cell in labels)
    classes = sorted(counts)
    if len(classes) < 2:
        found = f"only the value {classes[0]!r:.60}" if classes else "no values"
        raise JobError(f"The column {label} has {found}, so it cannot be learned. Check --label.")
    if len(classes) > min(MAX_CLASSES, max(MAX_NUMERIC_CLASSES, len(labels) // 2)):
        raise JobError(
            f"The column {label} has {len(classes):,} different values in {len(labels):,} rows, "
            f"such as {classes[0]!r:.40}, which is too many for classes. Check --label. To predict "
            "a number, save it without a unit."
        )
    if rare := [f"{name!r:.40}" for name in classes if counts[name] == 1]:
        notes.append(
            f"Check the spelling of classes that occur only once: {join_some(rare, ', ')}."
        )
    return sorted(classes, key=float) if all(map(str.isdecimal, classes)) else classes


def _fit_label(values_S: NDArray[Any], label: str) -> dict[str, Any]:
    from sklearn.preprocessing import StandardScaler

    if values_S.min() == values_S.max():
        raise JobError(f"The column {label} is constant, so it cannot be learned. Check --label.")
    scaler = StandardScaler().fit(values_S[:, None])
    mean, std = float(scaler.mean_[0]), float(scaler.scale_[0])
    return {"label_mean": _rounded(mean, std), "label_std": _rounded(std, std)}


def _rounded(value: float, scale: float) -> float:
    """Round a value to four significant digits of `scale`, so that the job file is readable."""
    rounded = round(float(value), 3 - int(np.floor(np.log10(scale))))
    return int(rounded) if rounded.is_integer() and abs(rounded) < 2**53 else rounded


def _fit_columns(
    table: CsvTable,
    inputs: dict[str, NDArray[Any] | None],
    train_S: NDArray[Any],
    notes: list[str],
) -> list[dict[str, Any]]:
    """Fit each input column. `inputs` has the values of those that hold numbers."""
    budget = max(2, MAX_FEATURES // max(1, len(inputs)))
    columns, left_out = [], dict[str, list[str]]()
    for name, values_S in inputs.items():
        if values_S is None:
            fitted = _fit_categories(table.column(name), name, train_S, budget, notes)
        elif _is_identifier(name, values_S):
            fitted = "they look like identifiers"
        else:
            fitted = _fit_bins(values_S[train_S], budget)
        if isinstance(fitted, str):
            left_out.setdefault(fitted, []).append(name)
        else:
            columns.append({"name": name, **fitted})
    reasons = [f"Columns left out because {r}: {list_columns(n)}." for r, n in left_out.items()]
    if not columns:
        raise JobError(" ".join(["The table has no usable input column. Add one.", *reasons]))
    notes += reasons
    return columns


def _is_identifier(name: str, values_S: NDArray[Any]) -> bool:
    """Check whether a column numbers the rows. In a sorted file, it would reveal the label."""
    values_V = np.unique(values_S)
    if len(values_V) < len(values_S) or not (values_V == values_V.round()).all():
        return False
    counts_rows = values_S[0] in (0, 1) and bool((np.diff(values_S) == 1).all())
    return counts_rows or bool(_ID_NAME.fullmatch(name))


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


def _fit_categories(
    cells: Sequence[str], name: str, train_S: NDArray[Any], budget: int, notes: list[str]
) -> dict[str, Any] | str:
    """Return the frequent values of a text column, or the reason to leave it out."""
    from sklearn.preprocessing import OneHotEncoder

    # Several markers, such as "None" and an empty cell, may mean different things.
    has_many_markers = len({spelling(cell) for cell in set(cells) if is_blank(cell)}) > 1
    is_absent: Callable[[str], bool] = (lambda c: not c.strip()) if has_many_markers else is_blank
    absent, merges = set(filter(is_absent, set(cells))), list[str]()
    present = [cell for row in train_S if (cell := cells[row]) not in absent]
    main = _main_spellings(present, name, merges)
    if len(set(main.values())) + (len(present) < len(train_S)) < 2:
        return CONSTANT
    encoder = OneHotEncoder(
        min_frequency=MIN_CATEGORY_ROWS, max_categories=min(MAX_CATEGORIES, budget) + 1
    ).fit(np.array([main[cell] for cell in present], object)[:, None])
    infrequent = encoder.infrequent_categories_[0]
    frequent = set(encoder.categories_[0]).difference(() if infrequent is None else infrequent)
    categories = sorted(value for value in frequent if len(value) <= MAX_CATEGORY_CHARS)
    if not categories or 2 * len(encoder.categories_[0]) > max(len(present), MAX_NUMERIC_CLASSES):
        return "their texts are mostly unique or long"
    notes += merges
    has_other = bool((category_indices(cells, categories) == UNKNOWN).any())
    return {"categories": categories, **({"other": True} if has_other else {})}
