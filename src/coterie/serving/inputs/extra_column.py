"""Reads samples together with a column that is not an input, such as an ID or a label."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import islice
from typing import TYPE_CHECKING

from coterie.data.files.data_file import DataFile
from coterie.data.files.pieces import Indivisible, pieces_of
from coterie.data.files.sources import Data, files_of
from coterie.data.files.table_folder import is_image_folder
from coterie.data.samples.sample_files import RECORD_FILES, Samples, note_file_order, reading, warn
from coterie.data.tables.csv_table import find_columns
from coterie.data.tables.records import read_all_columns
from coterie.errors import JobError
from coterie.serving.inputs.input_forms import Form, read_files, reader_for

if TYPE_CHECKING:
    from coterie.serving.models.torch_model import TorchModel

TABLE_FILES = (".csv", ".tsv", ".txt", ".xlsx")


def read_with_column(data: Data, model: TorchModel, column: str) -> tuple[Samples, list[str]]:
    """Return the samples of tables, and each sample's text in another column."""
    paths = files_of(data)
    for path in paths:
        check_table(path, column)
    model = replace(model, columns=model.columns or input_columns(model.inputs, paths[0], column))
    samples, files = read_files(paths, model)
    cells = []
    for path in paths:
        num_samples = files.count(str(path)) if files else len(next(iter(samples.values())))
        own = reader_for(model, model.inputs).cells(path, column)
        check_count(path, column, len(own), num_samples)
        cells += own
    return samples, cells


def check_table(path: DataFile, column: str) -> None:
    if path.suffix not in RECORD_FILES or is_image_folder(path.path):
        raise JobError(
            f"{path} has no column {column}, because it is not a table. Use a CSV, Parquet "
            "or JSON file. Predictions for images already name their file."
        )


def check_count(path: DataFile, column: str, num_cells: int, num_samples: int) -> None:
    """Raise JobError unless each sample has one cell of a column."""
    if num_cells != num_samples:
        raise JobError(
            f"{path} has {num_samples} samples, but {num_cells} values of {column}. Put "
            "each sample in one row, and remove rows of totals."
        )


def input_columns(form: Form, path: DataFile, column: str) -> tuple[str, ...]:
    """Return all column names except `column`, for a numeric model without named inputs."""
    if form[0].datatype == "BYTES" or path.suffix not in TABLE_FILES:
        return ()

    def others(names: Sequence[str]) -> list[str]:
        [place] = find_columns(names, [column])
        return [name for number, name in enumerate(names) if name and number != place]

    with reading(path):
        top = path
        with suppress(Indivisible):  # A later row may be bad, and the file may be large.
            for piece in islice(pieces_of(path, [column], are_texts=False), 1):
                top = replace(piece, rows=piece.rows[:1])
        names = read_all_columns(top, [column], others).names
        if not names:
            raise JobError(f"The table has only the column {column}. Add the model's inputs.")
    warn(path, [note_file_order(names)])
    return names
