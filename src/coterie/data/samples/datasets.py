"""Reads labelled datasets from CSV files, Parquet files and folders of images.

Shape suffixes: S is the number of samples, and C the number of columns.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.utils.data import TensorDataset

from coterie.data.features.column_cells import spelling
from coterie.data.files.data_file import EXCEL, DataFile
from coterie.data.files.sources import Data, DataSource, choose_encoding, files_of
from coterie.data.samples.arrays import convert_numbers
from coterie.data.samples.images import convert_image, decode_image, list_images
from coterie.data.samples.sample_files import reading, warn
from coterie.data.tables.csv_table import CsvTable, parse_csv
from coterie.data.tables.records import PARQUET, parquet_cells, read_parquet
from coterie.errors import JobError, quoted
from coterie.machine.dependencies.torch_internals import view_base
from coterie.runs.log.event_text import join_some


def read_table(
    path: str | Path,
    columns: Sequence[str],
    label: str | None = None,
    classes: Sequence[str] = (),
    *,
    dtype: torch.dtype = torch.float32,
    encoding: str | None = None,
) -> TensorDataset:
    """Read a CSV, Excel or Parquet file as a dataset of inputs and labels.

    Columns that are not named are ignored. Skipped rows are reported on standard error.

    Args:
        path: The file, which may be compressed. It is read as CSV unless its name ends in
            `.parquet` or `.xlsx`.
        columns: The names of the input columns, in the order that the model reads them.
        label: The name of the label column. Without it, the dataset has only inputs.
        classes: The class names. A label becomes its index in this list. If the list is empty,
            labels are read as numbers.
        dtype: The dtype of the inputs.
        encoding: The encoding of a CSV file that is not in Unicode. By default, it is detected,
            and a file whose encoding is unclear is refused.

    Returns:
        A dataset of the inputs and, if `label` is given, the labels.

    Raises:
        JobError: If the file cannot be read, a column is missing, or a cell is invalid. The message
            names the line and column of the first invalid cell.
    """
    source = DataSource.of(path)
    source = source.read_as(choose_encoding([source], encoding)[0])
    return read_adjusted_table(source, columns, label, classes, dtype, lambda table: table)


def read_adjusted_table(
    path: Data,
    columns: Sequence[str],
    label: str | None,
    classes: Sequence[str],
    dtype: torch.dtype,
    adjust: Callable[[CsvTable], CsvTable],
) -> TensorDataset:
    """Read a table as `read_table` does, but pass its text cells through `adjust` first."""
    wanted = [*columns, *filter(None, [label])]
    # Numbers are parsed in one call, since only together do they show the decimal mark.
    numeric = columns if classes else wanted

    def as_tensors(numbers_SC: NDArray[Any], table: CsvTable) -> list[Tensor]:
        tensors = [_convert(numbers_SC[:, : len(columns)], dtype, columns, table)]
        if label and classes:
            tensors.append(_classes_in(table.select([label]), classes))
        elif label:
            tensors.append(_convert(numbers_SC[:, -1:], torch.float32, [label], table)[:, 0])
        return tensors

    def parse(text: str) -> CsvTable:
        whole = parse_csv(text, wanted, classes=classes, is_sheet=file.suffix == EXCEL)
        return whole.select(wanted)

    with reading(path):
        file = _only_file(path)
        if file.suffix == PARQUET:
            numbers_SC, texts = _read_parquet(file, numeric, wanted[len(numeric) :], adjust)
            tensors = as_tensors(numbers_SC, texts)
        else:
            table = adjust(file.parse("a table", parse))
            warn(path, table.notes)
            numbers_SC = table.select(numeric).numbers()
            tensors = as_tensors(numbers_SC, table)
    dataset = TensorDataset(*tensors)
    vars(dataset).update(columns=tuple(columns), classes=tuple(classes))  # for the signature
    mark_raw(tensors[0])
    return dataset


def _only_file(path: Data) -> DataFile:
    file, *others = files_of(path)
    if others:
        raise JobError("This task reads its table from one file. Name a single file.")
    return file


def _convert(
    numbers_SC: NDArray[Any], dtype: torch.dtype, names: Sequence[str], table: CsvTable
) -> Tensor:
    def locate(index: tuple[int, ...]) -> str:
        return f"{table.row_word} {table.line_numbers[index[0]]}, column {names[index[1]]}"

    like = torch.empty(0, dtype=torch.float32 if dtype == torch.bfloat16 else dtype)
    converted_SC = convert_numbers(numbers_SC, like.numpy().dtype, locate)
    return torch.from_numpy(np.ascontiguousarray(converted_SC)).to(dtype)


def _read_parquet(
    file: DataFile,
    numeric: Sequence[str],
    texts: Sequence[str],
    adjust: Callable[[CsvTable], CsvTable],
) -> tuple[NDArray[Any], CsvTable]:
    """Return the numeric columns as an array, and the others as a table."""
    table = read_parquet(file, [*numeric, *texts])

    def numbers(place: int) -> Any:
        values_S = table[place].to_numpy()
        if values_S.dtype.kind in "biuf" and np.isfinite(values_S).all():
            return values_S
        # This reads decimals and texts, or raises the error for a gap.
        cells = parquet_cells(table.select([place]), [table.column_names[place]])
        return (adjust(cells) if "string" in str(table[place].type) else cells).numbers()[:, 0]

    numbers_SC = np.stack([numbers(place) for place in range(len(numeric))], axis=1)
    labels = parquet_cells(table.select(range(len(numeric), table.num_columns)), texts)
    return numbers_SC, adjust(labels)


def _classes_in(labels: CsvTable, classes: Sequence[str]) -> Tensor:
    numbers: dict[str, int] = {}
    for line, (cell,) in zip(labels.line_numbers, labels.rows, strict=True):
        if cell not in numbers:
            place = f"{labels.row_word} {line}, column {labels.names[0]}"
            numbers[cell] = class_number(cell, classes, place)
    return torch.tensor([numbers[cell] for (cell,) in labels.rows])


def class_number(name: str, classes: Sequence[str], place: str) -> int:
    """Return the index of a class, ignoring case, spacing and the format of numbers.

    A numeric label is matched against the class names, and is never taken for an index.

    >>> class_number(" Dog", ["cat", "dog"], "line 2"), class_number("7,0", ["7", "9"], "line 3")
    (1, 0)
    """
    if name in classes:
        return classes.index(name)
    known = [spelling(each) for each in classes]
    if known.count(spelling(name)) != 1:
        raise JobError(
            f"The label {name!r:.60} in {place} is not one of the classes "
            f"{join_some(classes, ', ')}. Rename it, or leave it out."
        )
    return known.index(spelling(name))


@dataclass(frozen=True)
class ImageFiles:
    """A dataset that reads its images on demand, with their targets if there are any."""

    paths: Sequence[Path]
    targets: Tensor | None
    transform: Callable[[Any], Any]
    groups: Sequence[str] = ()  # a name for each image, which related images share

    def __len__(self) -> int:
        return len(self.paths)

    def __getitem__(self, index: int) -> Any:
        try:
            sample = self.transform(decode_image(self.paths[index].read_bytes()))
        except (JobError, OSError) as error:
            raise JobError(f"{self.paths[index]}: {quoted(error)}") from None
        return (sample,) if self.targets is None else (sample, self.targets[index])


def find_images(folder: Path) -> list[Path]:
    """Return the images below a folder, and warn about other files."""
    images, notes = list_images(folder)
    warn(folder, notes)
    return images


def pixels(image: Any, shape: Sequence[int]) -> Tensor:
    """Convert an image to a (channels, height, width) tensor with values from 0 to 1."""
    image = convert_image(image, "L" if shape[0] == 1 else "RGB")
    if min(shape) > 0:
        image = image.resize((shape[2], shape[1]))
    return torch.from_numpy(np.atleast_3d(np.array(image, np.float32)) / 255).permute(2, 0, 1)


def mark_raw(inputs: Tensor) -> None:
    """Mark a tensor as holding a file's rows before any transform."""
    vars(view_base(inputs))["raw_checksum"] = _checksum(view_base(inputs))


def is_raw(inputs: Tensor) -> bool:
    """Check whether a tensor, or the one that it is a view of, is unchanged since it was read."""
    whole = view_base(inputs)
    return "raw_checksum" in vars(whole) and vars(whole)["raw_checksum"] == _checksum(whole)


def _checksum(values: Tensor) -> int:
    return zlib.crc32(values.detach().contiguous().view(torch.uint8).numpy().data)
