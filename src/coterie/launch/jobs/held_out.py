"""Turns the options that choose a table's held-out rows into the keys of a new job."""

from __future__ import annotations

from dataclasses import dataclass, replace

from coterie.config.table_spec import TableSpec
from coterie.data.features.column_cells import without_marks
from coterie.data.features.column_dates import fit_date_format
from coterie.data.features.dates import YEARLESS
from coterie.data.features.table_encoding import known_values, labelled_rows, read_values
from coterie.data.features.table_fitting import FittedTable
from coterie.data.features.table_split import LabelledRows, Split
from coterie.data.files.sources import DataSource, reading
from coterie.data.samples.held_out import note_left_out
from coterie.data.tables.csv_table import CsvTable, find_columns
from coterie.data.tables.records import read_records
from coterie.errors import JobError


@dataclass(frozen=True)
class HeldOutOptions:
    """A validation file, or the column with each row's time or group."""

    validation: str = ""
    time: str = ""
    group: str = ""
    fraction: float | None = None

    def __post_init__(self) -> None:
        if sum(map(bool, (self.validation, self.time, self.group))) > 1:
            raise JobError(
                "--validation, --split-by-time and --split-by-group cannot be combined. Use one."
            )

    @property
    def column(self) -> str:
        return self.time or self.group

    def test_data(self, train: DataSource) -> DataSource | None:
        """Return the validation file, or else the validation split of a dataset on the Hub."""
        if self.validation:
            return DataSource.of(self.validation)
        return None if self.column or self.fraction else train.held_out_split()

    def split(self, table: CsvTable, date_order: str | None) -> Split:
        """Return the split of a table whose last column is the label."""
        if not self.column:
            return Split(fraction=self.fraction) if self.fraction else Split()
        name = table.names[find_columns(table.names, [self.column])[0]]
        if name == table.names[-1]:
            raise JobError(f"The rows cannot be split by their label {name}. Name another column.")
        if self.group:
            return Split("group", name)
        order = (fit_date_format(table, name, date_order) or {}).get("order")
        if order == YEARLESS:
            raise JobError(f"The dates in {name} have no year, so their order is unknown. Add it.")
        return Split("time", name, order)


def with_validation(fitted: FittedTable, test: DataSource) -> FittedTable:
    """Count the rows of a validation file, and report those that are trained on."""
    spec = TableSpec(train="", **fitted.keys)
    with reading(test):
        known = known_values(spec.inputs, spec.classes)
        table = read_records(test, [*spec.column_names, spec.label], known)
        table = without_marks(table, spec.missing_marks)
        values, _ = read_values(table, spec.inputs)
        rows = labelled_rows(table, spec)
    train = fitted.labelled
    validation = LabelledRows(table, train.inputs, rows, rows, values)
    is_scored = train.scored(validation, train.fit_split(Split(), spec.has_text))
    notes = note_left_out(is_scored, "rows") or train.note_overlap(validation)
    return replace(fitted, num_test=int(is_scored.sum()), notes=[*fitted.notes, *notes])
