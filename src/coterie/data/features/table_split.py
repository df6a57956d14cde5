"""Splits the labelled rows of a table as its job declares, and chooses the split of a new job.

Shape suffixes: S is the number of labelled rows.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import chain
from typing import Any

import numpy as np
from numpy.typing import NDArray

from coterie.config.task_section import SPLIT_VERSION
from coterie.data.features.column_cells import is_blank, locate
from coterie.data.features.column_dates import (
    fit_century,
    fit_date_format,
    fit_language,
    with_english_months,
)
from coterie.data.features.duplicates import (
    combine,
    count_chance_repeats,
    first_equal,
    hash_cells,
    hash_values,
)
from coterie.data.samples.held_out import Mask, Samples, hold_out, hold_out_latest, remember, unseen
from coterie.data.samples.split import (
    MIN_DISTINCT_ROWS,
    are_observations,
    checked_rows,
    checked_split,
    choose_groups,
    choose_held_out,
    choose_latest,
)
from coterie.data.samples.split_record import Hashes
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
    version: int | None = SPLIT_VERSION

    def job_keys(self) -> dict[str, Any]:
        """Return the keys for the `task` section."""
        keys = {
            "holdout": self.fraction,
            "split": self.kind,
            "split_version": self.version,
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
    # Each column's numbers, seconds or cells, for all rows of the table.
    values: Mapping[str, Any] = field(default_factory=dict)

    @cached_property
    def inputs_S(self) -> Hashes:
        """A hash of each row's inputs, whatever the order of the columns and their notation."""
        hashes = map(self._hash_column, sorted(self.inputs))
        return combine(chain([np.zeros(len(self.rows_S), np.uint64)], hashes))

    def _hash_column(self, name: str) -> Hashes:
        if isinstance(values := self.values.get(name), np.ndarray):
            return hash_values(values[self.rows_S])
        return hash_cells(self.table.cells(name), self.rows_S)

    @cached_property
    def first_S(self) -> NDArray[np.int64]:
        """For each row, the position of the first one that has the same inputs."""
        return first_equal(self.inputs_S)

    @property
    def is_repeat_S(self) -> NDArray[np.bool_]:
        """Whether an earlier row has the same inputs."""
        return np.not_equal(self.first_S, np.arange(len(self.rows_S)))

    def held_out(self, split: Split) -> NDArray[np.bool_]:
        """Return whether each row is held out."""
        if split.kind == "none":
            return np.zeros(len(self.rows_S), bool)
        samples = self._samples(split)
        if split.version != SPLIT_VERSION:
            return remember(samples, self._by_position(split), split.fraction)
        name = split.column or "the inputs"
        if split.kind == "time":
            times_S = self._times(name, split.date_order)
            return checked_split(hold_out_latest(samples, times_S, split.fraction, name), name)
        is_held_S = hold_out(samples, split.fraction)
        if split.kind == "random":
            return checked_rows(is_held_S, split.fraction)
        return checked_split(is_held_S, name)

    def scored(self, validation: LabelledRows, split: Split) -> Mask:
        """Return which rows of a validation file are scored, if these rows are trained on."""
        is_new_S = unseen(self._samples(split), Samples(validation.inputs_S, validation.inputs_S))
        return is_new_S | (split.kind == "random" or split.version != SPLIT_VERSION)

    def _samples(self, split: Split) -> Samples:
        """Identify the rows without their labels, which may be corrected later."""
        classes_S = self.targets_S if self.targets_S.dtype.kind == "i" else None
        keys_S = self.inputs_S.copy()
        repeated = np.flatnonzero(np.bincount(self.first_S)[self.first_S] > 1)
        if split.column:
            groups_S = hash_cells(self.table.cells(split.column), self.rows_S)
            if split.kind == "time":
                groups_S = (self._times(split.column, split.date_order) + 0.0).view(np.uint64)
            groups_S = combine([groups_S, np.ones(1, np.uint64)])  # It differs from any key.
            keys_S[repeated] = combine([keys_S[repeated], groups_S[repeated]])
            return Samples(keys_S, groups_S, classes_S)
        # Rows with equal inputs are numbered in the order of their labels. The first has no number.
        repeated = repeated[np.lexsort((self.targets_S.ravel()[repeated], keys_S[repeated]))]
        numbers = np.arange(len(repeated)) - keys_S[repeated].searchsorted(keys_S[repeated])
        later = repeated[numbers > 0]
        keys_S[later] = combine([keys_S[later], numbers[numbers > 0].astype(np.uint64)])
        return Samples(keys_S, keys_S if split.kind == "random" else self.inputs_S, classes_S)

    def _by_position(self, split: Split) -> Mask:
        """Choose the rows as `split_version` 1 does."""
        match split.kind, split.column:
            case "distinct", _:
                first_S = replace(self, values={}).first_S  # It compares cells as they are written.
                return choose_groups(first_S, self.targets_S, split.fraction, "the inputs")
            case "group", str(name):
                first_S = first_equal(hash_cells(self.table.cells(name), self.rows_S))
                return choose_groups(first_S, self.targets_S, split.fraction, name)
            case "time", str(name):
                return choose_latest(self._times(name, split.date_order), split.fraction, name)
        return choose_held_out(self.targets_S, split.fraction)

    def _times(self, name: str, order: str | None) -> NDArray[Any]:
        times_S: NDArray[Any]
        if not order and self.table.cells(name).is_number[self.rows_S].mean() > 0.5:
            times_S = self.table.select([name]).numbers(is_blank)[self.rows_S, 0]
        else:
            table = with_english_months(self.table, name, fit_language(self.table.cells(name)))
            order = order or (fit_date_format(table, name) or {}).get("order")
            times_S = fit_century(table, name, order, is_utc=True)[0][self.rows_S]
        if len(missing := self.rows_S[np.isnan(times_S)]):
            raise JobError(
                f"A split by time needs a time in every row, but the column {name} has "
                f"{locate(self.table, name, missing[0])}. Fill it in, or remove the row."
            )
        return np.asarray(times_S)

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
        is_seen = np.isin(self.first_S[is_held_S], self.first_S[~is_held_S])
        remedy = "set `split: distinct` in the job" if split.kind == "random" else "remove them"
        return [*notes, *_note_seen(is_seen, remedy)]

    def note_overlap(self, validation: LabelledRows) -> list[str]:
        """Warn about the rows of a validation file that are also among these."""
        return _note_seen(np.isin(validation.inputs_S, self.inputs_S), "remove them")


def _note_seen(is_seen: NDArray[Any], remedy: str) -> list[str]:
    note = (
        f"The inputs of {is_seen.sum():,} of {len(is_seen):,} held-out rows also occur in "
        f"training. If these are duplicates and not separate observations, {remedy}."
    )
    return [note] if is_seen.any() else []
