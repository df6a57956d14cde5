"""Labelled samples from CSV files, Parquet files and folders of images.

Legend: S samples, C columns.
"""

from __future__ import annotations

import unicodedata
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import TensorDataset

from coterie.config.installed import require_package
from coterie.config.text_encoding import parse_text
from coterie.errors import JobError, quoted
from coterie.federation.raw_tables import mark_raw
from coterie.runs.event_text import join_some
from coterie.serving.csv_table import CsvTable, parse_csv
from coterie.serving.input_files import IMAGES
from coterie.serving.preprocessing import read_image


def read_table(
    path: str | Path, columns: Sequence[str], label: str | None = None, classes: Sequence[str] = ()
) -> TensorDataset:
    """Columns of numbers as inputs, and a label: one of `classes`, or else a number.

    Other columns are ignored. Raises JobError with the line of the first wrong cell.
    """
    path, wanted = Path(path), [*columns, *filter(None, [label])]
    # In one call, since only all numbers together show whether 1,234 has a decimal comma.
    numeric = columns if classes else wanted
    try:
        read = _read_parquet if path.suffix.lower() == ".parquet" else _read_csv
        numbers_SC, labels = read(path, numeric, wanted[len(numeric) :])
        tensors = [numbers_SC[:, : len(columns)].contiguous()]
        if label:
            tensors.append(_classes_in(labels, classes) if classes else numbers_SC[:, -1].clone())
    except JobError as error:
        raise JobError(f"{path}: {error}") from None
    except OSError as error:
        raise JobError(f"expected to read {path}, found {quoted(error)}; check it") from None
    dataset = TensorDataset(*tensors)
    vars(dataset).update(columns=tuple(columns), classes=tuple(classes))  # for the signature
    mark_raw(tensors[0])
    return dataset


def _read_csv(path: Path, numeric: Sequence[str], texts: Sequence[str]) -> tuple[Tensor, CsvTable]:
    wanted = [*numeric, *texts]
    table = parse_text(path.read_bytes(), "a table", lambda t: parse_csv(t, wanted).select(wanted))
    _check_not_empty(len(table.rows))
    return torch.from_numpy(table.select(numeric).numbers()).float(), table.select(texts)


def _read_parquet(
    path: Path, numeric: Sequence[str], texts: Sequence[str]
) -> tuple[Tensor, CsvTable]:
    require_package("pyarrow", "a Parquet file")
    from pyarrow import ArrowException, parquet

    try:
        names = tuple(parquet.read_schema(path).names)
        (own_names,) = CsvTable(names, (names,), (0,)).select([*numeric, *texts]).rows
        table = parquet.read_table(path, columns=list(own_names))
    except ArrowException as error:
        raise JobError(f"expected a Parquet file, found {quoted(error)}; save it again") from None
    _check_not_empty(table.num_rows)

    def cells(names: Sequence[str]) -> CsvTable:
        columns = (["" if v is None else str(v) for v in table[n].to_pylist()] for n in names)
        rows = tuple(zip(*columns, strict=True))
        return CsvTable(tuple(names), rows, tuple(range(1, len(rows) + 1)))

    def numbers(name: str) -> Any:
        values_S = table[name].to_numpy()
        if values_S.dtype.kind in "biuf" and np.isfinite(values_S).all():
            return values_S
        return cells([name]).numbers()[:, 0]  # decimals and texts, or the error for a gap

    numbers_SC = np.stack([numbers(n) for n in own_names[: len(numeric)]], 1, dtype=np.float32)
    return torch.from_numpy(numbers_SC), cells(own_names[len(numeric) :])


def _check_not_empty(num_rows: int) -> None:
    if not num_rows:
        raise JobError("expected samples below the header, found none; add some")


def _classes_in(labels: CsvTable, classes: Sequence[str]) -> Tensor:
    numbers: dict[str, int] = {}
    for line, (cell,) in zip(labels.line_numbers, labels.rows, strict=True):
        if cell not in numbers:
            numbers[cell] = class_number(cell, classes, f"line {line}, column {labels.names[0]}")
    return torch.tensor([numbers[cell] for (cell,) in labels.rows])


def class_number(name: str, classes: Sequence[str], place: str) -> int:
    """The position of a class, however it is spelled. A number is never taken for a position.

    >>> class_number(" Dog", ["cat", "dog"], "line 2"), class_number("7,0", ["7", "9"], "line 3")
    (1, 0)
    """
    if name in classes:
        return classes.index(name)
    known = [_spelling(each) for each in classes]
    if known.count(_spelling(name)) != 1:
        raise JobError(
            f"expected one of the classes {join_some(classes, ', ')}, found {name!r:.60} in "
            f"{place}; rename it, or leave it out"
        )
    return known.index(_spelling(name))


def _spelling(name: str) -> str:
    with suppress(ValueError):
        return repr(float(name.replace(",", ".")))
    return unicodedata.normalize("NFC", " ".join(name.split()).casefold())


@dataclass(frozen=True)
class ImageFiles:
    """Images that are read when they are needed, each with its target if there are any."""

    paths: Sequence[Path]
    targets: Tensor | None
    transform: Callable[[Any], Any]

    def __len__(self) -> int:
        return len(self.paths)

    def __getitem__(self, index: int) -> Any:
        try:
            sample = self.transform(read_image(self.paths[index].read_bytes()))
        except (JobError, OSError) as error:
            raise JobError(f"{self.paths[index]}: {quoted(error)}") from None
        return (sample,) if self.targets is None else (sample, self.targets[index])


def find_images(folder: Path) -> list[Path]:
    """The images below a folder, without what operating systems and archives add."""

    def is_image(path: Path) -> bool:
        is_hidden = any(p.startswith((".", "__MACOSX")) for p in path.relative_to(folder).parts)
        return path.suffix.lower() in IMAGES and not is_hidden

    paths = sorted(p for top in folder.iterdir() for p in (top, *top.rglob("*")) if is_image(p))
    if not paths:
        raise JobError(f"expected images in the folder {folder}, found none; check the path")
    return paths


def pixels(image: Any, shape: Sequence[int]) -> Tensor:
    """An image in values of 0..1, as (channels, height, width), with one channel or three."""
    from PIL import ImageOps

    image = ImageOps.exif_transpose(image).convert("L" if shape[0] == 1 else "RGB")
    if min(shape) > 0:
        image = image.resize((shape[2], shape[1]))
    return torch.from_numpy(np.atleast_3d(np.array(image, np.float32)) / 255).permute(2, 0, 1)
