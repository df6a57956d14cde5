"""Splits the labelled rows of a table as its job declares, and chooses the split of a new job.

Shape suffixes: S is the number of labelled rows.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

import numpy as np
from numpy.typing import NDArray

from coterie.data.features.column_cells import is_blank, locate
from coterie.data.features.column_dates import fit_century, fit_date_format
from coterie.data.features.duplicates import combine, count_chance_repeats, first_equal, hash_cells
from coterie.data.samples.split import (
    MIN_DISTINCT_ROWS,
    are_observations,
    choose_groups,
    choose_held_out,
    choose_latest,
)
from coterie.data.tables.csv_table import CsvTable
from coterie.errors import JobError

HOLDOUT = 0.2


@dataclass(frozen=True)
class Split:
    """The keys of a job that choose the held-out rows. The kind "none" holds out nothing."""

    kind: str = "distinct"
    column: str | None = None
    date_order: str | None = None
    fraction: float = HOLDOUT

    def job_keys(self) -> dict[str, Any]:
        """Return the keys for the `task` section."""
        keys = {
            "holdout": self.fraction,
            "split": self.kind,
            "split_column": self.column,
            "split_date_order": self.date_order,
        }
        return {key: value for key, value in keys.items() if value}


@dataclass(frozen=True)
class LabelledRows:
    """The rows of a table that have a label, and the names of the model's input columns."""

    table: CsvTable
    inputs: Sequence[str]
    rows_S: NDArray[Any]
    targets_S: NDArray[Any]

    @cached_property
    def first_S(self) -> NDArray[np.int64]:
        """For each row, the position of the first one that has the same inputs."""
        return first_equal([*map(self.table.cells, self.inputs)], self.rows_S)

    @property
    def is_repeat_S(self) -> NDArray[np.bool_]:
        """Whether an earlier row has the same inputs."""
        return np.not_equal(self.first_S, np.arange(len(self.rows_S)))

    def held_out(self, split: Split) -> NDArray[np.bool_]:
        """Return whether each row is held out."""
        match split.kind, split.column:
            case "none", _:
                return np.zeros(len(self.rows_S), bool)
            case "distinct", _:
                return choose_groups(self.first_S, self.targets_S, split.fraction, "the inputs")
            case "group", str(name):
                first_S = first_equal([self.table.cells(name)], self.rows_S)
                return choose_groups(first_S, self.targets_S, split.fraction, name)
            case "time", str(name):
                return choose_latest(self._times(name, split.date_order), split.fraction, name)
        return choose_held_out(self.targets_S, split.fraction)

    def _times(self, name: str, order: str | None) -> NDArray[Any]:
        times_S: NDArray[Any]
        if not order and self.table.cells(name).is_number[self.rows_S].mean() > 0.5:
            times_S = self.table.select([name]).numbers(is_blank)[self.rows_S, 0]
        else:
            order = order or (fit_date_format(self.table, name) or {}).get("order")
            times_S = fit_century(self.table, name, order, is_utc=True)[0][self.rows_S]
        if len(missing := self.rows_S[np.isnan(times_S)]):
            raise JobError(
                f"A split by time needs a time in every row, but the column {name} has "
                f"{locate(self.table, name, missing[0])}. Fill it in, or remove the row."
            )
        return times_S

    def fit_split(self, wanted: Split, has_text: bool) -> Split:
        """Split at random if equal inputs are separate observations, as with a few categories."""
        if wanted.kind != "distinct":
            return wanted
        if len(self.rows_S) - self.is_repeat_S.sum() < MIN_DISTINCT_ROWS:
            return replace(wanted, kind="random")
        columns = [*map(self.table.cells, self.inputs)]
        is_natural = not has_text and are_observations(
            self.first_S, self.targets_S, lambda: count_chance_repeats(columns, self.rows_S)
        )
        return replace(wanted, kind="random") if is_natural else wanted

    def describe(self, split: Split, is_held_S: NDArray[Any]) -> list[str]:
        """Say which rows are held out, and what their score depends on."""
        notes = []
        name = split.column or ""
        if split.kind == "time":
            row = self.rows_S[is_held_S][self._times(name, split.date_order)[is_held_S].argmin()]
            notes.append(
                f"The rows from {name} {self.table.cells(name)[row].strip()} on are held out."
            )
        elif split.kind == "group":
            notes.append(
                f"Rows with the same {name} stay on one side of the split. It is not an input."
            )
        elif split.kind == "distinct" and len(repeats := self.rows_S[self.is_repeat_S]):
            notes.append(
                f"Duplicates stay on one side of the split. The inputs repeat in {len(repeats):,} "
                f"of {len(self.rows_S):,} rows, first in {self.table.row_word} "
                f"{self.table.line_numbers[repeats[0]]}."
            )
        is_seen = np.isin(self.first_S[is_held_S], self.first_S[~is_held_S])
        remedy = "set `split: distinct` in the job" if split.kind == "random" else "remove them"
        return [*notes, *_note_seen(is_seen, remedy)]

    def note_overlap(self, validation: CsvTable, rows: NDArray[Any]) -> list[str]:
        """Warn about the rows of a validation file that are also among these."""
        seen, new = (
            combine(hash_cells(table.cells(name), chosen) for name in self.inputs)
            for table, chosen in ((self.table, self.rows_S), (validation, rows))
        )
        return _note_seen(np.isin(new, seen), "remove them")


def _note_seen(is_seen: NDArray[Any], remedy: str) -> list[str]:
    note = (
        f"The inputs of {is_seen.sum():,} of {len(is_seen):,} held-out rows also occur in "
        f"training. If these are duplicates and not separate observations, {remedy}."
    )
    return [note] if is_seen.any() else []
