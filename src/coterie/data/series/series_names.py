"""Decides which spellings of a name belong to the same series.

Shape suffixes: R is the number of rows, and V of distinct names.
"""

from __future__ import annotations

import unicodedata
from collections import defaultdict
from collections.abc import Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from coterie.data.features.column_cells import spelling
from coterie.data.tables.column import Column


def merge_names(
    columns: Mapping[str, Column], steps_R: NDArray[Any]
) -> tuple[dict[str, Column], list[str]]:
    """Give each series its most frequent spelling, and return warnings.

    Spellings that share a date stay apart, because codes such as 1.1 and 1.10 may be different.
    """
    merged = dict(columns)
    notes = list[str]()
    for name in columns:
        others = [series_codes(cells) for other, cells in merged.items() if other != name]
        cells = columns[name].replaced(str.strip)
        names_V, codes_R = cells.distinct
        groups = defaultdict[str, list[int]](list)
        for code in np.argsort(-np.bincount(codes_R), kind="stable").tolist():
            groups[_plain(names_V[code])].append(code)
        usual = dict[str, str]()
        examples = dict[str, str]()
        for codes in (each for each in groups.values() if len(each) > 1):
            rows = np.flatnonzero(np.isin(codes_R, codes))
            keys = np.column_stack([each[rows] for each in (steps_R, *others)])
            verdict = "count as one series"
            if len(np.unique(keys, axis=0)) < len(rows):
                verdict = "are separate series, because they have rows for the same date"
            else:
                usual |= {names_V[code]: names_V[codes[0]] for code in codes}
            examples.setdefault(verdict, f"{names_V[codes[0]]!r:.40} and {names_V[codes[1]]!r:.40}")
        if usual:
            merged[name] = cells.replaced(lambda cell, usual=usual: usual.get(cell, cell))  # type: ignore[misc]
        notes += [
            f"Values of {name} such as {example} differ only in case or format. They {verdict}."
            for verdict, example in examples.items()
        ]
        if "" in names_V and len(names_V) > 1:
            notes.append(f"The rows in which {name} is empty form their own series. Fill it in.")
    return merged, notes


def series_codes(cells: Column) -> NDArray[Any]:
    """Number the names in the order of their appearance."""
    return cells.replaced(str.strip).distinct[1]


def _plain(name: str) -> str:
    return spelling("".join(char for char in name if unicodedata.category(char) != "Cf"))
